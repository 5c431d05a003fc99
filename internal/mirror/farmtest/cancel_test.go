package farmtest

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// cancelAfter requests the layers of AppRepo concurrently, and disconnects after the given time.
func cancelAfter(t *testing.T, n *testfarm.Node, after time.Duration, layers ...images.Blob) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), after)
	defer cancel()

	var pulls []func() error
	for _, layer := range layers {
		pulls = append(pulls, func() error {
			if err := n.Pull(ctx, testfarm.AppRepo, layer.Digest); err == nil || ctx.Err() == nil {
				t.Errorf("pull of a layer = %v before it was cancelled; want it to be still running", err)
			}
			return nil
		})
	}
	testfarm.Concurrently(t, pulls...)
}

// trafficTime returns how long the upstream continues to send blobs.
func trafficTime(f *testfarm.Farm) (last time.Duration) {
	for start := time.Now(); time.Since(start) < last+10*time.Second; {
		before := f.Hub.Stats().BlobBytes
		time.Sleep(time.Second)
		if f.Hub.Stats().BlobBytes > before {
			last = time.Since(start)
		}
	}
	return last
}

// After a client cancels its pull, the farm soon stops downloading the layers that it was prefetching (P17).
func TestCancelledPullStopsPrefetches(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 5, Hub: hub.Config{Rate: 4 * testfarm.Mbit}})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", slices.Repeat([]int64{12 * mib}, 8)...)
		n := f.Nodes[1]
		testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")

		cancelAfter(t, n, 10*time.Second, i.Layers[0])
		if got := startedLayers(f, i); got < 2 {
			t.Fatalf("the upstream started sending %d layers; want prefetches in addition to the first layer", got)
		}

		took := trafficTime(f)
		t.Log("upstream traffic continued for", took)
		testfarm.WantWithin(t, "the remaining upstream traffic", took, 65*time.Second)
	})
}

// startSlowLayers starts a node whose upstream sends the first piece of each layer quickly, and then pauses for 50
// seconds in total. The pauses are shorter than the stall timeout.
func startSlowLayers(t *testing.T) (*testfarm.Farm, *testfarm.Node, *images.Image) {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 1})
	i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 2*mib, 2*mib, 2*mib)
	for n := range int64(5) {
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.HangAt, At: mib + (n+1)*100*kB, Wait: 10 * time.Second})
	}

	testfarm.GetManifest(t, f.Nodes[0], testfarm.AppRepo+"/manifests/1")
	return f, f.Nodes[0], i
}

// wantPrefetched checks that the upstream has sent the whole layer in one response, so its prefetch was never stopped.
func wantPrefetched(t *testing.T, f *testfarm.Farm, layer images.Blob) {
	t.Helper()
	if got := f.Hub.Stats().Blobs[layer.Digest.String()]; got.Bytes != layer.Size || got.Gets != 1 {
		t.Errorf("the upstream sent %d bytes of the last layer in %d responses; want %d bytes in 1 response",
			got.Bytes, got.Gets, layer.Size)
	}
}

// A cancelled pull must not slow down another pull from the same repository on the same host (P16).
func TestCancelledPullKeepsPrefetchesOfOtherClient(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, n, i := startSlowLayers(t)

		wait := testfarm.StartPulls(t, testfarm.BlobPull(t, i.Layers[0].Digest), n)
		cancelAfter(t, n, time.Second, i.Layers[1])
		wait()

		time.Sleep(time.Second)
		wantPrefetched(t, f, i.Layers[2])
	})
}

func TestCancelledPullPrefetchesAgainOnRetry(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, n, i := startSlowLayers(t)

		cancelAfter(t, n, time.Second, i.Layers[0])
		time.Sleep(5 * time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, i.Layers[0].Digest, n)

		time.Sleep(time.Second)
		wantPrefetched(t, f, i.Layers[2])
	})
}

// A client that leaves while it waits for a slow first piece still shows that the link is too slow for prefetching.
func TestCancelledPullRecordsSlowUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", mib, mib, mib)
		testfarm.SlowDown(f, oci.MustDigest(i.Layers[0].Digest.String()), 100*kB)
		n := f.Nodes[0]
		testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")

		cancelAfter(t, n, 5*time.Second, i.Layers[0])
		time.Sleep(time.Second)
		testfarm.PullAt(t, testfarm.AppRepo, i.Layers[1].Digest, n)
		wantStartedAtMost(t, f, i, 2)
	})
}

// If a client leaves before the first piece arrives, the node prefetches nothing (P17).
func TestCancelledPullStartsNoPrefetch(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		i := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", mib, mib, 3*kB)
		testfarm.SlowDown(f, oci.MustDigest(i.Layers[0].Digest.String()), 500*kB)
		n := f.Nodes[0]
		testfarm.GetManifest(t, n, testfarm.AppRepo+"/manifests/1")

		cancelAfter(t, n, time.Second, i.Layers[0])
		wantStartedAtMost(t, f, i, 1)
	})
}
