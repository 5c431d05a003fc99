package catalog

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// certified is the certificate of who calls, or a stream with one.
type certified struct {
	net.Conn
	id string
}

func (certified) AuthType() string { return "tls" }

func (c certified) PeerID() string { return c.id }

func calledBy(ctx context.Context, id string) context.Context {
	return peer.NewContext(ctx, &peer.Peer{AuthInfo: certified{id: id}})
}

func TestAStreamInAnothersNameIsRefused(t *testing.T) {
	for id, refused := range map[string]bool{"a": false, "mallory": true, "": true} {
		synctest.Test(t, func(t *testing.T) {
			l := newStreamLayer("c", "rb", Config{Node: "b"}, Parts{Disk: unwatchedDisk{}})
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
				done <- receive(t.Context(), certified{there, id}, time.Second, func() *streamLayer { return l })
			}()
			preface := &catalogpb.Preface{
				Protocol: 1,
				Catalog:  "c",
				FromNode: "a",
				FromRaft: "ra",
				ToNode:   "b",
				ToRaft:   "rb",
			}
			reply := &catalogpb.PrefaceReply{}
			if err := writeFrame(here, preface); err != nil {
				t.Fatal(err)
			}
			if err := readFrame(here, reply); err != nil {
				t.Fatal(err)
			}
			if err := <-done; (err != nil) != refused || (reply.GetRefusal() != "") != refused {
				t.Errorf("the stream of %q in the name of a: %v, refusal %q; want it refused: %t",
					id, err, reply.GetRefusal(), refused)
			}
		})
	}
}

func TestAStreamToAnotherNodeThanWasMeantIsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		here, there := net.Pipe()
		defer there.Close()
		dial := func(context.Context, string) (net.Conn, error) { return certified{here, "mallory"}, nil }
		l := newStreamLayer("c", "ra", Config{Node: "a"}, Parts{Disk: unwatchedDisk{}, Dial: dial, Farm: oneMember{}})
		defer l.Close()
		if c, err := l.Dial(replicaAddress("rb", "b"), time.Second); err == nil {
			_ = c.Close()
			t.Error("Dial = a stream to mallory; want none")
		}
		if _, err := there.Read(make([]byte, 1)); err == nil {
			t.Error("mallory was told something")
		}
	})
}

// oneMember is a farm in which every node is at one address.
type oneMember struct{ Farm }

func (oneMember) Member(node string) (member.Member, bool) {
	return member.Member{ID: node, PeerAddr: "b"}, true
}
