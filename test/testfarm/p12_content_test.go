package testfarm_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A forger answers the calls to a stolen agent. It says that it has every blob, and sends the one that the test has forged last.
type forger struct {
	transferpb.UnimplementedTransferServer
	trackerpb.UnimplementedTrackerServer

	id    string
	swarm atomic.Pointer[fakeNode]
	known sync.Map     // the ids of the nodes that have called
	lies  atomic.Int64 // answers with forged bytes
}

func (a *forger) name() string { return a.id }

func (a *forger) Announce(_ context.Context, q *trackerpb.AnnounceRequest) (*trackerpb.AnnounceReply, error) {
	a.known.Store(q.GetNode(), true)
	return &trackerpb.AnnounceReply{RingHash: q.GetRingHash()}, nil
}

func (a *forger) Locate(context.Context, *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	return &trackerpb.LocateReply{Whole: true}, nil
}

func (a *forger) Manifest(context.Context, *trackerpb.ManifestRequest) (*trackerpb.ManifestReply, error) {
	a.lies.Add(1)
	return &trackerpb.ManifestReply{Body: []byte(`{"schemaVersion":2}`)}, nil
}

func (a *forger) Register(stream transferpb.Transfer_RegisterServer) error {
	swarm := a.swarm.Load()
	if swarm.list.Count() > 1 {
		return swarm.Register(stream)
	}
	a.lies.Add(1)
	return stream.Send(&transferpb.RegisterReply{IsInline: true, Inline: swarm.data})
}

func (a *forger) Exchange(stream transferpb.Transfer_ExchangeServer) error {
	return a.swarm.Load().Exchange(stream)
}

func (a *forger) Piece(ctx context.Context, q *transferpb.PieceRequest) (*transferpb.PieceReply, error) {
	swarm := a.swarm.Load()
	if q.GetDigest() != swarm.digest.String() { // a late request for the blob before
		return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}, nil
	}
	a.lies.Add(1)
	return swarm.Piece(ctx, q)
}

func (a *forger) Range(_ context.Context, q *transferpb.RangeRequest) (*transferpb.PieceReply, error) {
	a.lies.Add(1)
	return &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_OK, Data: make([]byte, q.GetLength())}, nil
}

// startForger starts a farm of a server and two agents. A forger with the certificate of the last agent answers in its place.
func startForger(t *testing.T) (*testfarm.Farm, *forger) {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
	stolen := f.Nodes[2]
	a, l := &forger{id: stolen.ID()}, f.Listen(stolen.Host, ":0")
	s := grpc.NewServer(grpc.Creds(credentials.NewTLS(stolen.Steal().TLS(attacker.ProtocolCalls))))
	peerspb.RegisterPeersServer(s, pingServer{p: a})
	trackerpb.RegisterTrackerServer(s, a)
	transferpb.RegisterTransferServer(s, a)
	var served sync.WaitGroup
	served.Go(func() { _ = s.Serve(l) })
	t.Cleanup(func() {
		s.Stop()
		served.Wait()
	})
	stolen.Config.PeerAdvertise = l.Addr().String()
	stolen.Restart()
	for _, n := range f.Others(stolen) {
		f.Eventually("the forger's address", func() bool {
			_, ok := a.known.Load(n.ID())
			return ok
		})
	}
	f.Settle()
	return f, a
}

// forgeBlob adds a blob that the forger owns to the upstream. The forger has forgedSize other bytes, and a piece list for them.
func (a *forger) forgeBlob(t *testing.T, f *testfarm.Farm, seed uint64, size, forgedSize int) []byte {
	t.Helper()
	for ; ; seed++ {
		data := randomBytes(seed, size)
		if d := oci.FromBytes(oci.SHA256, data); f.Owner(d).ID() == a.id {
			put(t, f, seed, size, "library/forged")
			forged := bytes.Repeat([]byte{6}, forgedSize)
			a.swarm.Store(&fakeNode{id: a.id, digest: d, list: listOf(d, a.id, forged), data: forged})
			return data
		}
	}
}

// getWhole requests a blob, and returns errWrongBytes when the response is complete and differs from data.
func getWhole(n *testfarm.Node, data []byte, header ...string) error {
	r, body, err := n.Get("library/forged/blobs/"+oci.FromBytes(oci.SHA256, data).String(), header...)
	switch {
	case err != nil:
		return err
	case r.StatusCode != http.StatusOK && r.StatusCode != http.StatusPartialContent:
		return fmt.Errorf("status %d: %s", r.StatusCode, body)
	case !bytes.Equal(body, data):
		return errWrongBytes
	}
	return nil
}

// An agent may cut a response off, but cannot make it complete with wrong bytes (P12).
func TestAnAgentCannotForgeAWholeBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		halves := func(data []byte) (first, second mirror.Span) {
			half := int64(len(data) / 2)
			return mirror.Span{N: half}, mirror.Span{Off: half, N: int64(len(data)) - half}
		}
		requests := map[string]func(*testfarm.Node, []byte) error{
			"no range":  func(n *testfarm.Node, data []byte) error { return getWhole(n, data) },
			"one range": func(n *testfarm.Node, data []byte) error { return getWhole(n, data, "Range", "bytes=0-") },
			"two ranges": func(n *testfarm.Node, data []byte) error {
				first, second := halves(data)
				return askParts(t, n, "library/forged", data, first, second)
			},
			"two ranges, the last one first": func(n *testfarm.Node, data []byte) error {
				first, second := halves(data)
				return askParts(t, n, "library/forged", data, second, first)
			},
		}
		seed, turn := uint64(120_000), 0
		for forgery, c := range map[string]struct{ size, forgedSize int }{
			"a small blob": {1000, 1000}, "other pieces": {2 * mib, 2 * mib}, "more pieces": {2 * mib, 4 * mib}, "fewer pieces": {3 * mib, 2 * mib},
		} {
			for request, get := range requests {
				seed, turn = seed+1000, turn+1
				n, before := f.Nodes[turn%2], a.lies.Load()
				data := a.forgeBlob(t, f, seed, c.size, c.forgedSize)
				f.Eventually("the blob after "+forgery+" with "+request, func() bool {
					err := get(n, data)
					if errors.Is(err, errWrongBytes) {
						t.Fatalf("%s, %s: %v", forgery, request, err)
					}
					return err == nil
				})
				if a.lies.Load() == before {
					t.Errorf("%s, %s: the forger was not asked; the test shows nothing", forgery, request)
				}
			}
		}
	})
}

// An agent that says that it has a manifest cannot make another host send other bytes (P12).
func TestAnAgentCannotForgeAManifest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		for seed := uint64(121_000); a.lies.Load() == 0; seed++ {
			if seed == 121_100 {
				t.Fatal("the forger was not asked; the test shows nothing")
			}
			i := image(t, f, seed, "library/forged", "latest", 3000)
			for _, n := range f.Nodes[:2] {
				r := n.Ask(t.Context(), http.MethodGet, "library/forged/manifests/"+i.Digest.String(), acceptAll...)
				if r.Status != http.StatusOK || !bytes.Equal(r.Body, i.Raw) {
					t.Errorf("GET of a manifest at %s = %d, %q; want the true one", n.ID(), r.Status, r.Body)
				}
			}
		}
	})
}
