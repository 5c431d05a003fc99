package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// Private layers that were prefetched but never requested must stay private, even if a client asks for them through
// another upstream that returns 200 for every blob (P6).
func TestPrefetchKeepsLayersPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{
			Users:   map[string]string{"alice": "a-pass"},
			Private: map[string][]string{testfarm.SecretRepo: {"alice"}},
		})
		broken := mirror.DefaultUpstream("broken.example")
		broken.Client.URL = f.Serve(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", testfarm.OctetStream)
			fmt.Fprint(w, "ok")
		})
		f.Start(testfarm.Options{
			Servers: 1,
			Agents:  1,
			Change:  func(_ int, c *node.Config) { c.Mirror.Upstreams["broken.example"] = broken },
		})

		m := testfarm.MirrorFarm{Farm: f, T: t}
		agent := f.Agents()[0]
		r := putRelease(t, f, testfarm.SecretRepo, []byte("first"),
			testfarm.BytesOwnedBy(f, agent, 1, 3*kB), testfarm.BytesOwnedBy(f, agent, 2, 300*kB))

		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, agent)
		m.Want(http.StatusOK, "alice", "blobs/"+r.blobs[1].Digest.String(), agent)
		time.Sleep(time.Second)

		for _, layer := range r.blobs[2:] {
			if got := testfarm.UpstreamBytes(f, layer.Digest); got != layer.Size {
				t.Errorf("prefetched %d bytes of a layer; want %d", got, layer.Size)
			}

			for _, n := range f.Nodes {
				got := n.Request(t.Context(), http.MethodGet, "broken.example/x/blobs/"+layer.Digest.String())
				if got.Status < http.StatusBadRequest {
					t.Errorf("anonymous GET at %s = %d, %v; want an error status", n.Name(), got.Status, got.Err)
				}
			}
		}
	})
}

func TestPrefetchSkipsBlockedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		image := testfarm.PutImage(t, f, 1, testfarm.AppRepo, "1", 3*kB, 3*kB, 300*kB, 3*kB)
		for _, layer := range image.Layers[1:3] {
			testfarm.BlockImage(t, f, layer.Digest.String())
		}

		testfarm.WantManifest(t, f.Nodes[0], testfarm.AppRepo, image)
		testfarm.PullAt(t, testfarm.AppRepo, image.Layers[0].Digest, f.Nodes[0])
		time.Sleep(time.Second)

		if got := startedLayers(f, image); got != 2 {
			t.Errorf("the upstream sent %d layers; want only the 2 that are not blocked", got)
		}
	})
}
