//go:build system

package faststart

import (
	"encoding/json"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"testing"

	"github.com/pullonce/pullonce/test/images"
)

// testFirstPull checks that the first pull of a new layer does not wait for the server to unpack it. The first host
// therefore mounts only the base layer, while a host that pulls later mounts both layers.
func (f *farm) testFirstPull(t *testing.T) {
	for _, hosts := range [][2]*host{{f.docker, f.cri}, {f.cri, f.docker}} {
		first, second := hosts[0], hosts[1]
		name := "docker.io/team/first:" + first.Name()
		layer := f.textLayer(t, name)
		f.put(t, name, layer)

		first.pullAndRun(t, name)
		first.checkText(t, name)
		first.checkMounted(t, 1)

		f.awaitUnpacked(t, layer)
		second.pullAndRun(t, name)
		second.checkText(t, name)
		second.checkMounted(t, 2)
		f.checkPulls(t, second, name, layer)
	}
}

// checkPulls checks that "p2pctl pulls" reports layer as the only layer mounted by the latest pull of the named image.
func (f *farm) checkPulls(t *testing.T, h *host, name string, layer images.Blob) {
	t.Helper()
	var list struct {
		Pulls []struct {
			ID      string
			Mounted int
			Layers  []struct {
				Digest  string
				Mounted bool
			}
		}
	}

	must(t, json.Unmarshal([]byte(f.p2pctl(t, h.Host, "pulls", name, "-o", "json")), &list))
	if len(list.Pulls) == 0 || list.Pulls[0].Mounted != 1 {
		t.Fatalf("p2pctl pulls %s on %s = %+v; want 1 mounted layer in the latest pull", name, h.Name(), list.Pulls)
	}

	must(t, json.Unmarshal([]byte(f.p2pctl(t, h.Host, "pulls", list.Pulls[0].ID, "-o", "json")), &list))
	var mounted []string
	for _, l := range list.Pulls[0].Layers {
		if l.Mounted {
			mounted = append(mounted, l.Digest)
		}
	}
	if len(mounted) != 1 || mounted[0] != layer.Digest.String() {
		t.Errorf("latest pull on %s mounted layers %v; want only %s", h.Name(), mounted, layer.Digest)
	}
}

func (f *farm) testPush(t *testing.T) {
	const repo = "farm.internal/team/pushed"
	// The node's registry listens only inside the server's network namespace.
	registry := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.SetURL(&url.URL{Scheme: "http", Host: "127.0.0.1:5000"}) },
		Transport: f.server.Client().Transport,
	})
	defer registry.Close()

	image := f.image(t, f.textLayer(t, "pushed"))
	must(t, images.Push(t.Context(), image, registry.URL, repo, "1", images.Auth{}))
	f.awaitUnpacked(t, image.Layers...)

	f.eachEngine(t, func(t *testing.T, h *host) {
		h.pullAndRun(t, h.localName(repo+":1"))
		h.checkText(t, "pushed")
		h.checkMounted(t, 2)
	})
}

func (f *farm) testWarmEngine(t *testing.T) {
	const name = "docker.io/team/warm:1"
	f.unpack(t, name, f.put(t, name, f.textLayer(t, "warm")))
	f.p2pctl(t, f.server, "warm", name, "--engine", "--pin", "--hosts", "role=agent", "--wait", "100%")

	f.eachEngine(t, func(t *testing.T, h *host) {
		h.run(t, name)
		h.checkText(t, "warm")
		h.checkMounted(t, 2)
	})
}
