package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestUploadSurvivesNodeRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		h := testfarm.HostedAt(t, f.Nodes[1], "restarted/app")
		data := testfarm.RandomBytes(5000, 3*mib+100)
		d := testfarm.Sum256(data)
		const part = 2*mib + 77
		location := h.Want(http.StatusAccepted, http.MethodPatch, h.Start(),
			bytes.NewReader(data[:part])).Header.Get("Location")

		h.Node.Restart()
		f.Settle()
		f.SettleCatalog(f.Nodes...)
		r := h.Want(http.StatusNoContent, http.MethodGet, location, nil)
		if want := fmt.Sprintf("0-%d", part-1); r.Header.Get("Range") != want || r.Header.Get("Location") == "" {
			t.Fatalf("GET upload after restart: headers = %v; want Range %s and a Location", r.Header, want)
		}

		wantRejected(h, http.StatusRequestedRangeNotSatisfiable, "BLOB_UPLOAD_INVALID", http.MethodPatch, location,
			bytes.NewReader(data[part+1:]),
			"Content-Range", fmt.Sprintf("%d-%d", part+1, len(data)-1))
		h.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d),
			bytes.NewReader(data[part:]),
			"Content-Range", fmt.Sprintf("%d-%d", part, len(data)-1))
		testfarm.PullAt(t, h.Name, d, f.Nodes...)
	})
}

// Behind rotating DNS or a load balancer, each request of an upload can reach a different server.
func TestUploadContinuesOnOtherServers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		owner, second, third := f.Servers()[0], f.Servers()[1], f.Servers()[2]
		h := testfarm.HostedAt(t, owner, "rotated/app")
		data := testfarm.RandomBytes(5200, 4000)
		d := testfarm.Sum256(data)

		location := h.Start()
		for i, n := range []*testfarm.Node{second, owner, f.Agents()[0]} {
			chunk := bytes.NewReader(data[1000*i:][:1000])
			location = h.At(n).Want(http.StatusAccepted, http.MethodPatch, location, chunk).Header.Get("Location")
		}
		for _, n := range f.Nodes {
			r := h.At(n).Want(http.StatusNoContent, http.MethodGet, location, nil)
			if r.Header.Get("Range") != "0-2999" || r.Header.Get("Location") != location {
				t.Errorf("GET upload on %s: headers = %v; want Range 0-2999 and Location %s",
					n.ID(), r.Header, location)
			}
		}
		h.At(third).Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(location, d),
			bytes.NewReader(data[3000:]))
		testfarm.PullAt(t, h.Name, d, f.Nodes...)

		cancelled := h.Start()
		h.At(second).Want(http.StatusNoContent, http.MethodDelete, cancelled, nil)
		h.Want(http.StatusNotFound, http.MethodGet, cancelled, nil)

		// Each malformed ID would lead to the open upload if a node removed one server ID and relayed the rest.
		open := h.Start()
		dir, id := path.Split(open)
		upload := strings.TrimPrefix(id, owner.ID()+"_")
		for _, bad := range []string{
			"_" + upload, owner.ID() + "_", "unknown_" + upload, owner.ID() + "_" + id, second.ID() + "_" + id,
		} {
			for _, n := range f.Nodes {
				wantRejected(h.At(n), http.StatusNotFound, "BLOB_UPLOAD_UNKNOWN", http.MethodPatch, dir+bad, nil)
				wantRejected(h.At(n), http.StatusNotFound, "BLOB_UPLOAD_UNKNOWN", http.MethodGet, dir+bad, nil)
			}
		}
		h.Want(http.StatusNoContent, http.MethodGet, dir+upload, nil) // as issued by the previous release

		owner.Stop()
		f.Eventually("the stopped server's upload to return 404", func() bool {
			return h.At(second).Do(http.MethodPatch, open, nil).Status == http.StatusNotFound
		})
	})
}

// If committing an upload fails with 503 because servers are down, the client can retry the commit once they are back,
// without uploading the data again.
func TestUploadCommitCanBeRetried(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name          string
		minCopies     int
		blobsMayExist bool
	}{
		{"too few replicas", 2, false},
		{"no quorum", 1, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
					c.Replicas.MinCopies = tt.minCopies
				}})
				h := testfarm.HostedAt(t, f.Nodes[0], "again/app")
				config := h.Blob([]byte(`{"architecture":"amd64","os":"linux"}`))

				one, two := testfarm.RandomBytes(5100, 2*mib), testfarm.RandomBytes(5101, 300<<10)
				begun, open := h.Start(), h.Start()
				sent := h.Want(http.StatusAccepted, http.MethodPatch, begun,
					bytes.NewReader(one)).Header.Get("Location")
				manifest := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest,
					map[string]any{"config": config, "layers": []oci.Descriptor{}})

				testfarm.Concurrently(t, func() error { f.Nodes[1].Stop(); return nil }, func() error {
					f.Nodes[2].Stop()
					return nil
				})

				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)), nil)
				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(open, testfarm.Sum256(two)),
					bytes.NewReader(two))
				wantUnavailable(h, http.MethodPut, "/manifests/1", bytes.NewReader(manifest.Raw), "Content-Type",
					manifest.MediaType)
				// Retrying while the servers are still down must not invalidate the upload.
				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)), nil)

				f.Nodes[1].Start()
				f.Nodes[2].Start()
				f.Settle()
				f.SettleCatalog(f.Nodes...)

				for _, n := range f.Nodes {
					for _, d := range []oci.Digest{testfarm.Sum256(one), testfarm.Sum256(two)} {
						if tt.blobsMayExist {
							continue // the leader may have accepted the blob before it detected the loss of quorum
						}
						h.At(n).Want(http.StatusNotFound, http.MethodHead, "/blobs/"+d.String(), nil)
					}
					h.At(n).Want(http.StatusNotFound, http.MethodHead, "/manifests/1", nil, testfarm.AcceptAll...)
				}

				r := h.Want(http.StatusNoContent, http.MethodGet, sent, nil)
				if want := fmt.Sprintf("0-%d", len(one)-1); r.Header.Get("Range") != want {
					t.Errorf("GET upload: Range = %q; want %q", r.Header.Get("Range"), want)
				}

				wantRejected(h, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
					testfarm.WithDigest(open, testfarm.Sum256(one)), nil)
				h.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)), nil)
				testfarm.PullAt(t, h.Name, testfarm.Sum256(one), f.Nodes...)

				h.Put(manifest, "1")
				for _, n := range f.Nodes {
					if err := h.At(n).Pull("1"); err != nil {
						t.Error(err)
					}
				}
			})
		})
	}
}

// An oversized push frees its space on all servers immediately, and an abandoned push frees it after a minute.
func TestFailedUploadFreesItsSpace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Store.MaxHosted = 4 * mib
		}})
		h := testfarm.HostedAt(t, f.Nodes[0], "full/app")
		h.PushImage("before", 12810, mib)

		h.Want(http.StatusInsufficientStorage, http.MethodPatch, h.Start(), bytes.NewReader(make([]byte, 4*mib)))
		h.PushImage("after-oversized", 12811, mib)

		h.Want(http.StatusAccepted, http.MethodPatch, h.Start(), bytes.NewReader(make([]byte, 3*mib/2)))
		time.Sleep(61 * time.Second)
		h.PushImage("after-abandoned", 12812, mib)

		for _, tag := range []string{"before", "after-oversized", "after-abandoned"} {
			if err := h.At(f.Nodes[1]).Pull(tag); err != nil {
				t.Error(err)
			}
		}
	})
}
