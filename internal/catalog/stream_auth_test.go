package catalog

import (
	"context"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// authenticatedPeer carries a verified peer ID. It can be used as gRPC authentication info or as a connection.
type authenticatedPeer struct {
	net.Conn
	id string
}

func (authenticatedPeer) AuthType() string { return "tls" }

func (c authenticatedPeer) PeerID() string { return c.id }

func withCaller(ctx context.Context, id string) context.Context {
	return peer.NewContext(ctx, &peer.Peer{AuthInfo: authenticatedPeer{id: id}})
}

func TestStreamRejectsSpoofedSender(t *testing.T) {
	for id, wantRejected := range map[string]bool{"a": false, "mallory": true, "": true} {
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
				done <- receive(t.Context(), authenticatedPeer{there, id}, time.Second, func() *streamLayer {
					return l
				})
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

			if err := <-done; (err != nil) != wantRejected || (reply.GetRefusal() != "") != wantRejected {
				t.Errorf("handshake from peer %q claiming to be node a: error = %v, reason = %q; want rejected = %t",
					id, err, reply.GetRefusal(), wantRejected)
			}
		})
	}
}

func TestStreamDialRejectsWrongPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		here, there := net.Pipe()
		defer there.Close()
		dial := func(context.Context, string) (net.Conn, error) { return authenticatedPeer{here, "mallory"}, nil }
		l := newStreamLayer("c", "ra", Config{Node: "a"},
			Deps{Disk: unwatchedDisk{}, Dial: dial, Farm: singleAddressFarm{}})
		defer l.Close()

		if c, err := l.Dial(replicaAddress("rb", "b"), time.Second); err == nil {
			_ = c.Close()
			t.Error("Dial() to node b succeeded although the peer is mallory; want an error")
		} else if want := "used by a different node"; !strings.Contains(err.Error(), want) {
			t.Errorf("Dial() = %v; want an error containing %q", err, want)
		}
		if _, err := there.Read(make([]byte, 1)); err == nil {
			t.Error("the wrong peer received data; want the connection closed before the handshake")
		}
	})
}

// singleAddressFarm is a Farm that reports the same address for every node.
type singleAddressFarm struct{ Farm }

func (singleAddressFarm) Member(node string) (member.Member, bool) {
	return member.Member{ID: node, PeerAddr: "b"}, true
}
