package farmtest

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A privateEngine describes the requests that an engine sends to its node while it pulls a private image. Docker sends
// its token through the registry proxy, which forwards it to the node unchanged.
type privateEngine struct {
	name string
	// denied lists the methods of the anonymous requests for the tag that precede the token request.
	denied []string
	// triesMirror is set if the engine sends each GET request without its token first.
	triesMirror bool
}

// pull pulls the tag "1", which resolves to index, as alice. host is the node's URL.
func (e privateEngine) pull(ctx context.Context, p *pullState, host string, index, image *images.Image) error {
	target := func(object string) string { return host + "/v2/" + p.repo + "/" + object + "?ns=" + p.registry.name }

	var challenge string
	for _, method := range e.denied {
		r, status, _ := p.sendOnce(ctx, method, target("manifests/1"), "")
		if status != http.StatusUnauthorized {
			return fmt.Errorf("anonymous %s of the tag = %d; want 401", method, status)
		}
		challenge = r.header.Get("WWW-Authenticate")
	}
	token, err := p.token(ctx, challenge)
	if err != nil {
		return err
	}

	send := func(method, object string) error {
		if e.triesMirror && method == http.MethodGet {
			if _, status, _ := p.sendOnce(ctx, method, target(object), ""); status != http.StatusUnauthorized {
				return fmt.Errorf("anonymous GET %s = %d; want 401", object, status)
			}
		}
		_, _, err := p.sendOnce(ctx, method, target(object), token)
		return err
	}

	if err := send(http.MethodHead, "manifests/1"); err != nil {
		return err
	}
	for _, object := range []string{
		"manifests/" + index.Digest.String(),
		"manifests/" + image.Digest.String(),
		"blobs/" + image.Config.Digest.String(),
	} {
		if err := send(http.MethodGet, object); err != nil {
			return err
		}
	}

	var layers errgroup.Group
	layers.SetLimit(3)
	for _, layer := range image.Layers {
		layers.Go(func() error { return send(http.MethodGet, "blobs/"+layer.Digest.String()) })
	}
	return layers.Wait()
}

// requestCount returns how many requests the registry, its token service and its CDN have received.
func requestCount(h *hub.Hub) int64 {
	stats := h.Stats()
	total := stats.Challenges + stats.TokenRequests
	for _, authorized := range stats.ByUserAgent {
		total += authorized
	}
	return total
}

// The first pull of a private image with eight layers sends few anonymous requests that the upstream rejects (P16). A
// direct pull sends 23 requests to Docker Hub, and 14 to a registry like Harbor, which does not redirect to a CDN.
func TestPrivatePullSendsFewRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		users := map[string]string{"alice": "a-pass"}
		f := testfarm.New(t, hub.Config{Users: users})
		harbor := f.AddUpstream("harbor.example", func(c *hub.Config) {
			c.Users = users
			c.NoRedirect = true
		})
		f.Start(testfarm.Options{Servers: 3, Agents: 2, Change: func(_ int, c *node.Config) { harbor.Mirror(c) }})
		for _, host := range []*simnet.Host{f.HubHost, harbor.Host} {
			host.SetNetworkLink(simnet.NetworkLink{Delay: distantRoundTrip / 2})
		}

		dockerHub := &testfarm.Upstream{Hub: f.Hub, Name: oci.DockerHub}
		containerd := privateEngine{name: "containerd", denied: []string{http.MethodHead}}
		docker26 := privateEngine{name: "Docker 26", denied: []string{http.MethodHead, http.MethodGet}}
		docker29 := privateEngine{
			name:        "Docker 29",
			denied:      []string{http.MethodHead, http.MethodHead},
			triesMirror: true,
		}
		sizes := []int64{300 * kB, 3 * kB, 3 * kB, 300 * kB, 3 * kB, 3 * kB, 3 * kB, 3 * kB}
		n := f.Agents()[0]

		for i, tc := range []struct {
			upstream    *testfarm.Upstream
			engine      privateEngine
			maxRequests int64
		}{
			{dockerHub, containerd, 42},
			{dockerHub, docker26, 42},
			{dockerHub, docker29, 50},
			{harbor, containerd, 36},
			{harbor, docker26, 36},
			{harbor, docker29, 36},
		} {
			h := tc.upstream.Hub
			repo := fmt.Sprint("team/private", i)
			h.SetReaders(repo, "alice")
			image, err := images.Random(t.TempDir(), uint64(100*i), sizes...)
			testfarm.NoError(t, err)
			index, err := images.Index(image)
			testfarm.NoError(t, err)
			testfarm.NoError(t, index.AddTo(h, repo, "1"))
			h.Reset()

			alice := engine{loggedIn: true, client: f.Client(n.Host), registry: registry{name: tc.upstream.Name}}
			p := &pullState{engine: alice, repo: repo}
			testfarm.NoError(t, tc.engine.pull(t.Context(), p, n.URL(), index, image))
			time.Sleep(time.Second)

			if got := requestCount(h); got > tc.maxRequests {
				t.Errorf("pull from %s with %s sent %d requests; want at most %d",
					tc.upstream.Name, tc.engine.name, got, tc.maxRequests)
			}
		}
	})
}

// A repeated pull of a cached private image only resolves the tag. The anonymous attempt requests one token (P16).
func TestPrivatePullAgainSendsFewRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		users := map[string]string{"alice": "a-pass"}
		f := testfarm.New(t, hub.Config{Users: users})
		harbor := f.AddUpstream("harbor.example", func(c *hub.Config) { c.Users = users })
		f.Start(testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) { harbor.Mirror(c) }})
		containerd := privateEngine{name: "containerd", denied: []string{http.MethodHead}}
		n := f.Agents()[0]

		image, err := images.Random(t.TempDir(), 1, 3*kB)
		testfarm.NoError(t, err)
		index, err := images.Index(image)
		testfarm.NoError(t, err)

		for _, upstream := range []*testfarm.Upstream{{Hub: f.Hub, Name: oci.DockerHub}, harbor} {
			const repo, maxRequests = "team/private", 7
			upstream.Hub.SetReaders(repo, "alice")
			testfarm.NoError(t, index.AddTo(upstream.Hub, repo, "1"))
			alice := engine{loggedIn: true, client: f.Client(n.Host), registry: registry{name: upstream.Name}}

			for i, pause := range []time.Duration{0, time.Second, 2 * time.Minute} {
				time.Sleep(pause)
				upstream.Hub.Reset()
				p := &pullState{engine: alice, repo: repo}
				testfarm.NoError(t, containerd.pull(t.Context(), p, n.URL(), index, image))

				if got := requestCount(upstream.Hub); i > 0 && got > maxRequests {
					t.Errorf("pull from %s after %v sent %d requests; want at most %d",
						upstream.Name, pause, got, maxRequests)
				}
			}
		}
	})
}
