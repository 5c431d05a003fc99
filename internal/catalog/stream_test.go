package catalog

import (
	"bytes"
	"errors"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

func TestStreamRejectsMismatchedHandshake(t *testing.T) {
	valid := &catalogpb.Preface{Protocol: 1, Catalog: "c", FromNode: "a", FromRaft: "ra", ToNode: "b", ToRaft: "rb"}
	for name, row := range map[string]struct {
		change func(p *catalogpb.Preface)
		want   string
	}{
		"valid":            {func(*catalogpb.Preface) {}, ""},
		"newer protocol":   {func(p *catalogpb.Preface) { p.Protocol = 2 }, "protocol 2"},
		"wrong catalog":    {func(p *catalogpb.Preface) { p.Catalog = "d" }, "another catalog"},
		"wrong node":       {func(p *catalogpb.Preface) { p.ToNode = "c" }, "has been replaced"},
		"replaced replica": {func(p *catalogpb.Preface) { p.ToRaft = "older" }, "has been replaced"},
		"empty preface":    {func(p *catalogpb.Preface) { p.Reset() }, "protocol 0"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newStreamLayer("c", "rb", Config{Node: "b"}, Deps{Disk: unwatchedDisk{}})
				defer l.Close()
				here, there := net.Pipe()
				defer here.Close()

				go func() {
					if c, err := l.Accept(); err == nil {
						_ = c.Close()
					}
				}()
				done := make(chan error, 1)
				go func() {
					done <- receive(t.Context(), there, time.Second, func() *streamLayer { return l })
				}()

				preface := proto.Clone(valid).(*catalogpb.Preface)
				row.change(preface)
				if err := writeFrame(here, preface); err != nil {
					t.Fatal(err)
				}
				reply := &catalogpb.PrefaceReply{}
				if err := readFrame(here, reply); err != nil {
					t.Fatal(err)
				}

				err := <-done
				if got := reply.GetRefusal(); (row.want == "") != (got == "") ||
					!strings.Contains(got, row.want) || (err != nil) != (row.want != "") {
					t.Errorf("handshake rejection reason = %q (error: %v); want reason %q", got, err, row.want)
				}
			})
		})
	}
}

func TestStreamTimesOutWithoutHandshake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		here, there := net.Pipe()
		defer here.Close()

		start := time.Now()
		err := receive(t.Context(), there, time.Second, func() *streamLayer { return nil })
		if took := time.Since(start); !errors.Is(err, os.ErrDeadlineExceeded) || took != time.Second {
			t.Errorf("accepting a stream that sends nothing returned %v after %v; want a timeout after 1s", err, took)
		}
	})
}

func FuzzPreface(f *testing.F) {
	var valid bytes.Buffer
	if err := writeFrame(&valid, &catalogpb.Preface{Protocol: 1, Catalog: "c", ToNode: "n"}); err != nil {
		f.Fatal(err)
	}
	f.Add(valid.Bytes())
	f.Add([]byte{0xff, 0xff, 1})

	f.Fuzz(func(t *testing.T, raw []byte) {
		p := &catalogpb.Preface{}
		if readFrame(bytes.NewReader(raw), p) != nil {
			return
		}

		var again bytes.Buffer
		if err := writeFrame(&again, p); err != nil {
			t.Skip("unknown fields made the re-encoded preface too long")
		}

		q := &catalogpb.Preface{}
		if err := readFrame(&again, q); err != nil || !proto.Equal(p, q) {
			t.Errorf("round trip of %v = %v, %v; want the same preface", p, q, err)
		}
	})
}
