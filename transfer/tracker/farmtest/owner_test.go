package farmtest

import (
	"context"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// trackerLocate asks a node what it knows of a blob.
func trackerLocate(t *testing.T, by *attacker.Attacker, at *attacker.Target, d oci.Digest) *trackerpb.LocateReply {
	t.Helper()
	reply, err := at.Tracker.Locate(t.Context(), &trackerpb.LocateRequest{Digest: d.String(), Node: by.ID()})
	testfarm.NoError(t, err)
	return reply
}

// A question to the silent host would cost a timeout (P14).
func TestASettledOwnerAsksNobodyAboutANewBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server := f.Nodes[0]
		var d oci.Digest
		for seed := uint64(0); d.IsZero() || f.Owner(d) != server; seed++ {
			d = testfarm.PutBlob(t, f, seed, 3000, testfarm.OpenRepo)
		}
		time.Sleep(time.Minute)
		f.Nodes[1].Host.Disconnect()
		r := server.Request(t.Context(), http.MethodGet, testfarm.OpenRepo+"/blobs/"+d.String())
		if r.Status != http.StatusOK || r.Took > 200*time.Millisecond {
			t.Errorf("GET at the owner = %d after %v; want 200 at once", r.Status, r.Took)
		}
	})
}

// A large farm depends on this, because its owners cannot ask all members (P1).
func TestARestartedOwnerAndTheSuccessorOfALostOneLearnTheHolders(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		d, thief := testfarm.PutBlob(t, f, 1, mib, testfarm.OpenRepo), f.Attacker()
		owner, holder := f.Owner(d), f.LastOwner(d)
		awaitHolderAt := func(n *testfarm.Node) {
			at := n.DialAs(thief)
			f.Eventually("the announcement to "+n.Name(), func() bool {
				return slices.Contains(trackerLocate(t, thief, at, d).GetHolders(), holder.ID())
			})
		}
		testfarm.PullAt(t, testfarm.OpenRepo, d, holder)
		awaitHolderAt(owner)
		owner.Restart()
		awaitHolderAt(owner)
		f.Kill(owner)
		awaitHolderAt(f.Others(owner, holder)[0])
	})
}

// A node reads a blob that it does not own when only its client's password opens the repository (P1).
func TestAnOwnerJoinsANodeThatHasBegunToRead(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3 * mib
		m := testfarm.StartMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Basic: true}})
		d := testfarm.PutBlob(t, m.Farm, 1, size, testfarm.SecretRepo)
		testfarm.SlowDown(m.Farm, d, mib)
		time.Sleep(time.Minute) // the owner is settled
		owner, blob := m.Owner(d), "blobs/"+d.String()
		var first sync.WaitGroup
		first.Go(func() { m.Want(http.StatusOK, "alice", blob, m.Others(owner)...) })
		m.Eventually("the first bytes", func() bool { return testfarm.UpstreamBytes(m.Farm, d) > 0 })
		m.Want(http.StatusOK, "alice", blob, owner)
		first.Wait()
		if got := testfarm.UpstreamBytes(m.Farm, d); got != size {
			t.Errorf("the upstream sent %d bytes; want %d", got, size)
		}
	})
}

// No member answers or refuses, and gossip has not noticed that yet (P3).
func TestANodeThatIsCutOffFromAllMembersPullsFromTheUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		alone := f.Nodes[3]
		testfarm.PutImage(t, f, 1, testfarm.OpenRepo, "latest", mib, 3000, 3000, 3000)
		for _, n := range f.Others(alone) {
			f.Network.Partition(alone.Host, n.Host)
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), alone, testfarm.OpenRepo, "latest"))
	})
}

// A trackerForger answers every question with a false manifest.
type trackerForger struct {
	trackerpb.UnimplementedTrackerServer
	asked atomic.Bool
}

func (a *trackerForger) Document(_ context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	a.asked.Store(true)
	return &trackerpb.DocumentReply{
		Digest:    q.GetReference(),
		MediaType: oci.MediaTypeOCIManifest,
		Body:      []byte(`{"schemaVersion":2}`),
	}, nil
}

// P2.
func TestAFalseManifestOfAServerIsRefused(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		stolen, forger := f.Nodes[0], &trackerForger{}
		l := f.Listen(stolen.Host, ":0")
		s := grpc.NewServer(grpc.Creds(credentials.NewTLS(stolen.Steal().TLS(attacker.ProtocolGRPC))))
		trackerpb.RegisterTrackerServer(s, forger)
		go func() { _ = s.Serve(l) }()
		defer s.Stop()
		stolen.Config.PeerAdvertise = l.Addr().String()
		stolen.Restart()
		seed := uint64(0)
		f.Eventually("a question to the forger", func() bool {
			seed++
			testfarm.ManifestAt(t, f.Nodes[1], testfarm.OpenRepo,
				testfarm.PutImage(t, f, seed, testfarm.OpenRepo, "latest", 3000))
			return forger.asked.Load()
		})
	})
}
