package farmtest

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// startGCFarm starts a farm with the given number of servers and garbage collection grace period.
func startGCFarm(t *testing.T, nodes int, grace time.Duration) *testfarm.Farm {
	return testfarm.Start(t, testfarm.Options{Servers: nodes, Change: func(_ int, c *node.Config) {
		c.Hosted.Grace = grace
		c.Hosted.UndoPeriod = grace
	}})
}

func collect(t *testing.T, n *testfarm.Node, dryRun bool) adminapi.GarbageReport {
	t.Helper()
	c, err := n.Admin().CollectGarbage(t.Context(), dryRun)
	if err != nil {
		t.Fatalf("CollectGarbage on %s: %v", n.ID(), err)
	}

	for _, part := range c.Nodes {
		if part.Error != "" {
			t.Errorf("CollectGarbage on %s: node %s reported an error: %s", n.ID(), part.ID, part.Error)
		}
	}
	return c
}

func TestGCRemovesOnlyUnreferencedBlobs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startGCFarm(t, 3, 0)
		kept := testfarm.HostedAt(t, f.Nodes[0], "gc/kept").PushImage("1", 7000, mib, 5000)
		h := testfarm.HostedAt(t, f.Nodes[1], "gc/app")
		gone := h.PushImage("1", 7001, 2*mib, 6000)

		mounted := testfarm.HostedAt(t, f.Nodes[2], "gc/mounted")
		shared := gone.Layers[1]
		mounted.Want(http.StatusCreated, http.MethodPost,
			"/blobs/uploads/?mount="+shared.Digest.String()+"&from="+h.Name, nil)
		config := mounted.Blob([]byte(`{"architecture":"amd64","os":"linux"}`))
		m := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
			"config": config,
			"layers": []oci.Descriptor{
				{MediaType: testfarm.OctetStream, Digest: oci.MustDigest(shared.Digest.String()), Size: shared.Size},
			},
		})
		mounted.Put(m, "1")

		cached := testfarm.PutBlob(t, f, 7002, 600<<10, "library/cached")
		testfarm.PullAt(t, "library/cached", cached, f.Nodes...)

		if c := collect(t, f.Nodes[0], false); c.UnusedLinks != 0 || c.Blobs != 0 {
			t.Errorf("CollectGarbage() with all blobs referenced = %+v; want nothing removed", c)
		}

		h.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+gone.Digest.String(), nil)
		// The deleted manifest, its config and its first layer are now unreferenced, like the blob of an abandoned
		// push. Another repository still uses the second layer.
		abandoned := h.Blob([]byte("abandoned"))
		repoLinks := []string{abandoned.Digest.String()}
		wantBytes := 3 * (gone.Config.Size + gone.Layers[0].Size + int64(len(gone.Raw)) + abandoned.Size)
		checkReport := func(c adminapi.GarbageReport, dryRun bool) {
			t.Helper()
			var unlinked []string
			for _, l := range c.RepoLinks {
				if l.Repository != h.Name || l.Bytes == 0 {
					t.Errorf("CollectGarbage removed link %+v; want repository %s and a nonzero size", l, h.Name)
				}
				unlinked = append(unlinked, l.Digest)
			}

			slices.Sort(unlinked)
			slices.Sort(repoLinks)
			if c.DryRun != dryRun || c.UnusedLinks != 1 ||
				!slices.Equal(unlinked, repoLinks) || c.Blobs != 12 || c.Bytes != wantBytes || len(c.Nodes) != 3 {
				t.Errorf("CollectGarbage(dryRun=%v) = %+v; want 1 link, 3 nodes and 12 blobs totaling %d bytes",
					dryRun, c, wantBytes)
			}
		}

		f.Eventually("a dry run to report 12 blobs", func() bool { return collect(t, f.Nodes[0], true).Blobs == 12 })
		before := testfarm.HostedOf(t, f.Nodes[0]).Blobs
		for _, n := range f.Nodes {
			checkReport(collect(t, n, true), true)
		}
		if got := testfarm.HostedOf(t, f.Nodes[0]).Blobs; got != before {
			t.Errorf("blob count after dry run = %d; want %d (unchanged)", got, before)
		}
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+abandoned.Digest.String(), nil)

		checkReport(collect(t, f.Nodes[2], false), false)
		for _, n := range f.Nodes {
			f.Eventually("the node to remove 4 blobs", func() bool { return testfarm.HostedOf(t, n).Blobs == before-4 })
			for _, d := range repoLinks {
				h.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+d, nil)
			}
			for _, i := range []struct{ repo, ref string }{
				{"farm.internal/gc/kept", "1"},
				{"farm.internal/gc/kept", kept.Digest.String()},
				{"farm.internal/gc/mounted", "1"},
			} {
				if err := testfarm.PullImage(t.Context(), n, i.repo, i.ref); err != nil {
					t.Errorf("pull after garbage collection: %v", err)
				}
			}
		}

		testfarm.PullAt(t, "library/cached", cached, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, cached); got != 600<<10 {
			t.Errorf("upstream sent %d bytes for the cached blob; want 600 KiB (one download)", got)
		}

		if c := collect(t, f.Nodes[1], false); c.UnusedLinks != 0 || c.Blobs != 0 {
			t.Errorf("second CollectGarbage() = %+v; want nothing removed", c)
		}
	})
}

// Every successfully pushed image must be complete, even while garbage collection runs continuously (P5). Clients push
// each manifest just as the grace period for its blobs expires, and upload any deleted blobs again.
func TestGCDuringPushKeepsImagesComplete(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const grace = 4 * time.Second
		const pushers = 12
		f := startGCFarm(t, 4, grace)

		ctx, stop := context.WithCancel(t.Context())
		var collections sync.WaitGroup
		var removed atomic.Int64
		for i := range 2 {
			collections.Go(func() {
				for ctx.Err() == nil {
					// Ignore errors, because the catalog may briefly have no quorum.
					if c, err := f.Nodes[2*i].Admin().CollectGarbage(t.Context(), false); err == nil {
						removed.Add(int64(c.UnusedLinks))
					}
					time.Sleep(10 * time.Millisecond)
				}
			})
		}

		images := make([]testfarm.Document, pushers)
		var pushes []func() error
		for i := range images {
			h := testfarm.HostedAt(t, f.Nodes[i%4], fmt.Sprintf("race/app%d", i))
			pushes = append(pushes, func() (err error) {
				images[i], err = pushOldBlobs(h, i, grace)
				return err
			})
		}
		testfarm.Concurrently(t, pushes...)

		f.Eventually("garbage collection to remove a link", func() bool { return removed.Load() > 0 })
		stop()
		collections.Wait()

		time.Sleep(grace) // let the grace period expire for all blobs
		f.Eventually("garbage collection to run on all nodes", func() bool {
			c, err := f.Nodes[1].Admin().CollectGarbage(t.Context(), false)
			return err == nil && len(c.Nodes) == 4
		})

		for i, m := range images {
			for _, n := range f.Nodes {
				err := testfarm.PullImage(t.Context(), n, fmt.Sprintf("farm.internal/race/app%d", i), m.Digest.String())
				if m.Raw != nil && err != nil {
					t.Errorf("pulling a successfully pushed image: %v", err)
				}
			}
		}
	})
}

// pushOldBlobs uploads blobs, waits for about one grace period, and then pushes a manifest that references them. It
// retries if the manifest is rejected because a blob is missing.
func pushOldBlobs(h testfarm.HostedRepository, i int, grace time.Duration) (testfarm.Document, error) {
	var listed []oci.Descriptor
	blobs := [][]byte{
		fmt.Appendf(nil, `{"os":"linux","of":%d}`, i),
		testfarm.RandomBytes(7100+uint64(i), 3000+i%3*300_000),
	}
	source := h
	if i%3 == 0 {
		source.Name += "/source"
	}

	for _, data := range blobs {
		d := oci.FromBytes(oci.SHA256, data)
		if err := sendBlob(source, d, data); err != nil {
			return testfarm.Document{}, err
		}
		listed = append(listed, oci.Descriptor{MediaType: testfarm.OctetStream, Digest: d, Size: int64(len(data))})
	}

	time.Sleep(grace - 150*time.Millisecond + time.Duration(i)*25*time.Millisecond)
	m := testfarm.ManifestOf(h.T, oci.MediaTypeOCIManifest, map[string]any{"config": listed[0], "layers": listed[1:]})
	for {
		for j, data := range blobs {
			if err := ensureBlob(h, i, source.Name, listed[j].Digest, data); err != nil {
				return testfarm.Document{}, err
			}
		}

		r := h.Do(http.MethodPut, "/manifests/1", bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
		if r.Status == http.StatusCreated {
			return m, nil
		}
		if r.Status != http.StatusNotFound || !bytes.Contains(r.Body, []byte("MANIFEST_BLOB_UNKNOWN")) {
			return testfarm.Document{},
				fmt.Errorf("PUT manifest to %s = %d %s; want 201 or MANIFEST_BLOB_UNKNOWN",
					h.Node.ID(), r.Status, r.Body)
		}
	}
}

// ensureBlob ensures that the repository contains a blob. Depending on strategy, it first tries a mount, first checks
// with a HEAD request, or uploads the blob unconditionally.
func ensureBlob(h testfarm.HostedRepository, strategy int, source string, d oci.Digest, data []byte) error {
	switch strategy % 3 {
	case 0:
		r := h.Do(http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+source, nil)
		if r.Status == http.StatusCreated {
			return nil
		}
	case 1:
		if h.Do(http.MethodHead, "/blobs/"+d.String(), nil).Status == http.StatusOK {
			return nil
		}
	}
	return sendBlob(h, d, data)
}

// sendBlob pushes a blob with one request.
func sendBlob(h testfarm.HostedRepository, d oci.Digest, data []byte) error {
	r := h.Do(http.MethodPost, "/blobs/uploads/?digest="+d.String(), bytes.NewReader(data))
	if r.Status != http.StatusCreated {
		return fmt.Errorf("POST blob to %s = %d %s; want 201", h.Node.ID(), r.Status, r.Body)
	}
	return nil
}
