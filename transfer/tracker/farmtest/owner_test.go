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

// trackerLocate sends a Locate RPC for a blob to the target node and returns the reply.
func trackerLocate(t *testing.T, from *attacker.Attacker, to *attacker.Target, d oci.Digest) *trackerpb.LocateReply {
	t.Helper()
	reply, err := to.Tracker.Locate(t.Context(), &trackerpb.LocateRequest{Digest: d.String(), Node: from.ID()})
	testfarm.NoError(t, err)
	return reply
}

// Once the hash ring is stable, a blob's owner downloads a new blob without first asking its peers for it (P14). The
// test disconnects the only peer, so that any such query would delay the response.
func TestOwnerSkipsPeerQueriesOnStableRing(t *testing.T) {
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
			t.Errorf("GET blob on the owner = %d after %v; want 200 within 200ms", r.Status, r.Took)
		}
	})
}

// A node announces its blobs again when their owner restarts or fails over. Large farms rely on these announcements,
// because an owner cannot query every member (P1).
func TestBlobsAreReannouncedAfterOwnerRestartOrFailover(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		d := testfarm.PutBlob(t, f, 1, mib, testfarm.OpenRepo)
		caller := f.Attacker()
		owner, holder := f.Owner(d), f.LastOwner(d)
		awaitHolderAt := func(n *testfarm.Node) {
			target := n.DialAs(caller)
			f.Eventually(n.Name()+" to learn which node holds the blob", func() bool {
				return slices.Contains(trackerLocate(t, caller, target, d).GetHolders(), holder.ID())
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

// A blob's owner must join a download that another node has started instead of starting its own (P1). This happens when
// a repository requires the client's password, because the client's node then downloads the blob itself.
func TestOwnerJoinsPeerDownloadInProgress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 3 * mib
		m := testfarm.StartMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Basic: true}})
		d := testfarm.PutBlob(t, m.Farm, 1, size, testfarm.SecretRepo)
		testfarm.SlowDown(m.Farm, d, mib)
		time.Sleep(time.Minute) // wait until the owner considers the ring stable

		owner := m.Owner(d)
		blob := "blobs/" + d.String()
		var first sync.WaitGroup
		first.Go(func() { m.Want(http.StatusOK, "alice", blob, m.Others(owner)...) })
		m.Eventually("the upstream download to start", func() bool { return testfarm.UpstreamBytes(m.Farm, d) > 0 })
		m.Want(http.StatusOK, "alice", blob, owner)
		first.Wait()

		if got := testfarm.UpstreamBytes(m.Farm, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

// A node that is partitioned from all its peers pulls from the upstream, even before gossip detects the partition (P3).
func TestPartitionedNodePullsFromUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		isolated := f.Nodes[3]
		testfarm.PutImage(t, f, 1, testfarm.OpenRepo, "latest", mib, 3000, 3000, 3000)

		for _, n := range f.Others(isolated) {
			f.Network.Partition(isolated.Host, n.Host)
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), isolated, testfarm.OpenRepo, "latest"))
	})
}

// A trackerForger is a tracker server that responds to every Document RPC with a forged manifest.
type trackerForger struct {
	trackerpb.UnimplementedTrackerServer
	called atomic.Bool
}

func (a *trackerForger) Document(_ context.Context, q *trackerpb.DocumentRequest) (*trackerpb.DocumentReply, error) {
	a.called.Store(true)
	return &trackerpb.DocumentReply{
		Digest:    q.GetReference(),
		MediaType: oci.MediaTypeOCIManifest,
		Body:      []byte(`{"schemaVersion":2}`),
	}, nil
}

// If a compromised server returns a manifest that does not match the requested digest, the agent rejects it and serves
// the genuine manifest (P2).
func TestForgedManifestFromServerIsRejected(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		compromised := f.Nodes[0]
		forger := &trackerForger{}
		l := f.Listen(compromised.Host, ":0")
		s := grpc.NewServer(grpc.Creds(credentials.NewTLS(compromised.Steal().TLS(attacker.ProtocolGRPC))))
		trackerpb.RegisterTrackerServer(s, forger)
		go func() { _ = s.Serve(l) }()
		defer s.Stop()

		compromised.Config.PeerAdvertise = l.Addr().String()
		compromised.Restart()

		seed := uint64(0)
		f.Eventually("the compromised server to receive a manifest request", func() bool {
			seed++
			testfarm.WantManifest(t, f.Nodes[1], testfarm.OpenRepo,
				testfarm.PutImage(t, f, seed, testfarm.OpenRepo, "latest", 3000))
			return forger.called.Load()
		})
	})
}
