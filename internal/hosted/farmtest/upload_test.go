package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestAHostedUploadSurvivesTheRestartOfItsNode(t *testing.T) {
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
			t.Fatalf("GET of an upload after the restart of its node: %v; want Range %s and a Location", r.Header, want)
		}
		wantRefused(h, http.StatusRequestedRangeNotSatisfiable, "BLOB_UPLOAD_INVALID", http.MethodPatch, location,
			bytes.NewReader(data[part+1:]),
			"Content-Range", fmt.Sprintf("%d-%d", part+1, len(data)-1))
		h.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d),
			bytes.NewReader(data[part:]),
			"Content-Range", fmt.Sprintf("%d-%d", part, len(data)-1))
		testfarm.PullAt(t, h.Name, d, f.Nodes...)
	})
}

// The farm cannot store the pushed content, first for lack of copies and then for lack of a quorum. Clients repeat the
// last request, without sending the blobs again.
func TestAHostedPushThatWasRefusedIsAskedForAgain(t *testing.T) {
	t.Parallel()
	for name, least := range map[string]int{"copies": 2, "quorum": 1} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
					c.Replicas.MinCopies = least
				}})
				h := testfarm.HostedAt(t, f.Nodes[0], "again/app")
				config := h.Blob([]byte(`{"architecture":"amd64","os":"linux"}`))
				one, two := testfarm.RandomBytes(5100, 2*mib), testfarm.RandomBytes(5101, 300<<10)
				begun, open := h.Start(), h.Start()
				sent := h.Want(http.StatusAccepted, http.MethodPatch, begun,
					bytes.NewReader(one)).Header.Get("Location")
				ready := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest,
					map[string]any{"config": config, "layers": []oci.Descriptor{}})
				testfarm.Concurrently(t, func() error { f.Nodes[1].Stop(); return nil }, func() error {
					f.Nodes[2].Stop()
					return nil
				})

				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)), nil)
				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(open, testfarm.Sum256(two)),
					bytes.NewReader(two))
				wantUnavailable(h, http.MethodPut, "/manifests/1", bytes.NewReader(ready.Raw), "Content-Type",
					ready.MediaType)
				wantUnavailable(h, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)),
					nil) // asking too early does no harm

				f.Nodes[1].Start()
				f.Nodes[2].Start()
				f.Settle()
				f.SettleCatalog(f.Nodes...)
				for _, n := range f.Nodes {
					for _, d := range []oci.Digest{testfarm.Sum256(one), testfarm.Sum256(two)} {
						if name == "quorum" {
							continue // a leader that had not noticed yet may have taken it
						}
						h.At(n).Want(http.StatusNotFound, http.MethodHead, "/blobs/"+d.String(), nil)
					}
					h.At(n).Want(http.StatusNotFound, http.MethodHead, "/manifests/1", nil, testfarm.AcceptAll...)
				}
				r := h.Want(http.StatusNoContent, http.MethodGet, sent, nil)
				if want := fmt.Sprintf("0-%d", len(one)-1); r.Header.Get("Range") != want {
					t.Errorf("GET of the upload: Range %q; want %q", r.Header.Get("Range"), want)
				}
				wantRefused(h, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
					testfarm.WithDigest(open, testfarm.Sum256(one)), nil)
				h.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(sent, testfarm.Sum256(one)), nil)
				testfarm.PullAt(t, h.Name, testfarm.Sum256(one), f.Nodes...)
				h.Put(ready, "1")
				for _, n := range f.Nodes {
					if err := h.At(n).Pull("1"); err != nil {
						t.Error(err)
					}
				}
			})
		})
	}
}
