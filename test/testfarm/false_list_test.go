package testfarm_test

import (
	"bytes"
	"context"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A redirectingOwner sends all nodes to another owner.
type redirectingOwner struct {
	fakeNode
	to string
}

func (s *redirectingOwner) Register(stream transferpb.Transfer_RegisterServer) error {
	if _, err := stream.Recv(); err != nil {
		return err
	}
	s.registered.Add(1)
	return stream.Send(&transferpb.RegisterReply{Redirect: s.to})
}

func TestANodeThatIsSentAroundGoesToTheUpstreamInTheEnd(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		lab := newLab(t)
		data, d := dataOwnedBy(t, "here", "honest", 3*mib)
		here, there := &redirectingOwner{fakeNode{id: "here", digest: d}, "there"}, &redirectingOwner{fakeNode{id: "there", digest: d}, "here"}
		up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
		node := lab.startNode("honest", up,
			member.Member{ID: "here", BootID: "boot", PeerAddr: lab.serveFake(here)}, member.Member{ID: "there", BootID: "boot", PeerAddr: lab.serveFake(there)})
		got, err := node.get(t.Context(), d)
		if err != nil || !bytes.Equal(got, data) {
			t.Errorf("get = %d bytes, %v; want the blob from the upstream", len(got), err)
		}
		if up.sent.Load() != int64(len(data)) || here.registered.Load()+there.registered.Load() == 0 {
			t.Errorf("the upstream sent %d bytes, and %d and %d registrations came; want the blob, and some", up.sent.Load(), here.registered.Load(), there.registered.Load())
		}
	})
}

// A fakeServer is a node whose responses the test defines. It also implements the gRPC server of transfer or tracker.
type fakeServer interface{ name() string }

// serveFake serves the calls to a fake node, and returns its address.
func (lab *lab) serveFake(p fakeServer) string {
	t := lab.t
	t.Helper()
	listener, err := lab.host.Listen(t.Context(), "tcp", "127.0.0.1:0", nil)
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	peerspb.RegisterPeersServer(s, pingServer{p: p})
	if server, ok := p.(transferpb.TransferServer); ok {
		transferpb.RegisterTransferServer(s, server)
	}
	if server, ok := p.(trackerpb.TrackerServer); ok {
		trackerpb.RegisterTrackerServer(s, server)
	}
	var served sync.WaitGroup
	served.Go(func() { _ = s.Serve(listener) })
	t.Cleanup(func() {
		s.Stop()
		served.Wait()
	})
	return listener.Addr().String()
}

// A pingServer answers Ping for a fake node.
type pingServer struct {
	peerspb.UnimplementedPeersServer
	p fakeServer
}

func (p pingServer) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: p.p.name()}, nil
}

// A retractingOwner sends a piece list, and then says that the list is false.
type retractingOwner struct{ fakeNode }

func (s *retractingOwner) Register(stream transferpb.Transfer_RegisterServer) error {
	if _, err := stream.Recv(); err != nil {
		return err
	}
	s.registered.Add(1)
	if err := stream.Send(&transferpb.RegisterReply{List: s.header()}); err != nil {
		return err
	}
	if err := stream.Send(&transferpb.RegisterReply{MidstatesFrom: 1, Midstates: s.list.Midstates(1)}); err != nil {
		return err
	}
	return stream.Send(&transferpb.RegisterReply{Error: &peerspb.Error{Code: peerspb.Error_CODE_MISMATCH, Text: "false list"}})
}

func TestAListThatItsMeetingPointCallsFalseCostsNoPull(t *testing.T) {
	t.Parallel()
	for name, issuer := range map[string]string{"its own": "owner", "another's": "somebody"} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				lab := newLab(t)
				data, d := dataOwnedBy(t, "owner", "honest", 4*mib)
				forged := randomBytes(811, len(data))
				owner := &retractingOwner{fakeNode{id: "owner", digest: d, list: listOf(d, issuer, forged), data: forged}}
				up := &memoryUpstream{blobs: map[oci.Digest][]byte{d: data}}
				node := lab.startNode("honest", up, member.Member{ID: "owner", BootID: "boot", PeerAddr: lab.serveFake(owner)})
				got, err := node.get(t.Context(), d)
				if err != nil || !bytes.Equal(got, data) {
					t.Errorf("get = %d bytes, %v; want the blob, read by another issuer", len(got), err)
				}
				if n := owner.registered.Load(); n < 1 || n > 3 {
					t.Errorf("the owner was asked %d times; want it passed over in the end", n)
				}
				if s := node.Stats(); s.FalseLists != 0 {
					t.Errorf("%d lists were found false on the word of a node; want none", s.FalseLists)
				}
			})
		})
	}
}
