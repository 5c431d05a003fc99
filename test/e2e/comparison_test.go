//go:build system

package e2e

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Skopeo copies an image with the farm and without it, after the farm has cached its first version (P16).
func TestSkopeoGetsFromTheFarmWhatTheRegistryGives(t *testing.T) {
	systemtest.OnlyLong(t, "a test in virtual time compares many more pulls")
	t.Parallel()
	w := newWorld(t, "podman", "skopeo")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts[:2], "")
	withFarm, withoutFarm := w.skopeo(t, hosts[1], mirrors), w.skopeo(t, hosts[2], "")

	const limit, policy = http.StatusTooManyRequests, http.StatusPreconditionFailed
	for i, c := range []struct {
		name          string
		fault         hub.Fault
		moves, passes bool
	}{
		{"policy", hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: policy}, false, false},
		{"quota", hub.Fault{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.Status, Status: limit}, true, false},
		{"banned-host", hub.Fault{From: hosts[0].Addr().String(), Do: hub.Status, Status: 403}, true, true},
		{"plain-storage", hub.Fault{Kind: hub.Redirect, Do: hub.Elsewhere}, true, true},
	} {
		repo, seed := "team/"+c.name, uint64(5800+2*i)
		push := func(seed uint64) *images.Image {
			return w.image(t, w.hub, repo, "1", images.Spec{Layers: images.RandomLayers(seed, mib, mib, mib, mib)})
		}
		current := push(seed)
		w.pulls(t, withFarm, "docker.io/"+repo+":1", current)
		if c.moves {
			current = push(seed + 1)
		}
		if c.fault.Do == hub.Elsewhere {
			layer := current.Layers[0]
			c.fault.Ref, c.fault.URL = layer.Digest.String(), w.serveFile(t, hosts[2], layer.Path)
		}
		fault := w.hub.MustFault(c.fault)
		time.Sleep(2 * time.Second) // outlasts tag_ttl

		got, err := withFarm.pull(w.ctx, "docker.io/"+repo+":1")
		want, wantErr := withoutFarm.pull(w.ctx, "docker.io/"+repo+":1")
		if got != want || (wantErr == nil) != c.passes {
			t.Errorf("%s: with the farm %q, %v; without it %q, %v; want the same, and success: %t",
				c.name, got, err, want, wantErr, c.passes)
		}
		if err := w.hub.ClearFault(fault); err != nil {
			t.Fatal(err)
		}
	}
}

// serveFile answers every request to a port of h with a file, without TLS, and returns the URL.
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
