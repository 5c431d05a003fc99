//go:build system

package e2e

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// skopeo must get the same result through the farm as it gets directly from a faulty registry, even if the farm has
// already cached a version of the image (P16).
func TestSkopeoGetsSameResultWithAndWithoutFarm(t *testing.T) {
	systemtest.OnlyLong(t, "a virtual-time test compares farm pulls with direct pulls")
	t.Parallel()
	w := newWorld(t, "podman", "skopeo")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts[:2], "")
	withFarm := w.skopeo(t, hosts[1], mirrors)
	withoutFarm := w.skopeo(t, hosts[2], "")

	const limit, policy = http.StatusTooManyRequests, http.StatusPreconditionFailed
	for i, c := range []struct {
		name            string
		fault           hub.Fault
		moveTag, wantOK bool
	}{
		{"policy", hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: policy}, false, false},
		{"quota", hub.Fault{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.Status, Status: limit}, true, false},
		{"banned-host", hub.Fault{From: hosts[0].Addr().String(), Do: hub.Status, Status: 403}, true, true},
		{"plain-storage", hub.Fault{Kind: hub.Redirect, Do: hub.Elsewhere}, true, true},
	} {
		repo := fmt.Sprint("team/app", i)
		seed := uint64(5800 + 2*i)
		push := func(seed uint64) *images.Image {
			return w.image(t, w.hub, repo, "1", images.Spec{Layers: images.RandomLayers(seed, mib, mib, mib, mib)})
		}
		current := push(seed)
		w.checkPull(t, withFarm, "docker.io/"+repo+":1", current)

		if c.moveTag {
			current = push(seed + 1)
		}
		if c.fault.Do == hub.Elsewhere {
			layer := current.Layers[0]
			c.fault.Ref = layer.Digest.String()
			c.fault.URL = w.serveFile(t, hosts[2], layer.Path)
		}
		fault := w.hub.MustFault(c.fault)
		time.Sleep(2 * time.Second) // wait for tag_ttl to expire

		got, err := withFarm.pull(w.ctx, "docker.io/"+repo+":1")
		want, wantErr := withoutFarm.pull(w.ctx, "docker.io/"+repo+":1")
		if got != want || (wantErr == nil) != c.wantOK {
			t.Errorf("fault %s: pull through the farm = %q, %v; direct pull = %q, %v; want equal results (success: %t)",
				c.name, got, err, want, wantErr, c.wantOK)
		}

		if err := w.hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
	}
}

// serveFile starts an HTTP server on h that responds to every request with the file at path. It returns the server URL.
func (w *world) serveFile(t *testing.T, h *netfarm.Host, path string) string {
	t.Helper()
	listener, err := h.Listen(w.ctx, "tcp", h.Addr().String()+":0")
	if err != nil {
		t.Fatal(err)
	}

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.ServeFile(w, r, path)
	})}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
	return "http://" + listener.Addr().String()
}
