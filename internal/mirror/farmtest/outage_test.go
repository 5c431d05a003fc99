package farmtest

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// An outage describes a Docker Hub failure mode.
type outage struct {
	begin  func(*testfarm.Farm)
	status string // expected substring of the p2pctl status summary

	checksTokens bool // whether the upstream can still verify existing tokens
}

func hubFault(fault hub.Fault) func(*testfarm.Farm) {
	return func(f *testfarm.Farm) { f.Hub.MustFault(fault) }
}

func failDNS(f *testfarm.Farm) {
	for _, name := range []string{"registry-1.docker.io", "auth.docker.io", "cdn.docker.test"} {
		f.Network.SetName(name)
	}
	_ = f.Hub.ClearFault(f.Hub.MustFault(hub.Fault{Do: hub.Down})) // close open connections to force new DNS lookups
}

var outages = map[string]outage{
	"refused":     {begin: hubFault(hub.Fault{Do: hub.Refuse}), status: "connection refused"},
	"timeout":     {begin: hubFault(hub.Fault{Do: hub.Hang}), status: "no response"},
	"unreachable": {begin: func(f *testfarm.Farm) { f.HubHost.Disconnect() }, status: "no "},
	"500":         {begin: hubFault(hub.Fault{Do: hub.Status, Status: 500}), status: "server error"},
	"503":         {begin: hubFault(hub.Fault{Do: hub.Status, Status: 503}), status: "server error"},
	"401":         {begin: hubFault(hub.Fault{Do: hub.Status, Status: 401}), status: "denying all requests"},
	"403":         {begin: hubFault(hub.Fault{Do: hub.Status, Status: 403}), status: "denying all requests"},
	"login page":  {begin: hubFault(hub.Fault{Do: hub.LoginPage}), status: "fail"},
	"DNS failure": {begin: failDNS, status: "no such host"},
	"429 for GET": {
		begin: hubFault(hub.Fault{
			Kind:   hub.Manifest,
			Method: http.MethodGet,
			Do:     hub.Status,
			Status: 429,
			Wait:   time.Hour,
		}),
		status:       "rate limit",
		checksTokens: true,
	},
	"token service down": {
		begin:        hubFault(hub.Fault{Kind: hub.Token, Do: hub.Status, Status: 503}),
		status:       "server error",
		checksTokens: true,
	},
}

// enginePull pulls the tag "1" as containerd does, and returns the image's digest.
func enginePull(ctx context.Context, n *testfarm.Node, repo string, creds ...string) (string, error) {
	request := func(method, path string) (testfarm.Reply, error) {
		r := n.Request(ctx, method, repo+path, append(creds, testfarm.AcceptAll...)...)
		if r.Err != nil || r.Status != http.StatusOK {
			return r, errors.Join(r.Err, fmt.Errorf("%s %s = %d %s after %v", method, path, r.Status, r.Body, r.Took))
		}
		return r, nil
	}

	r, err := request(http.MethodHead, "/manifests/1")
	if err != nil {
		return "", err
	}

	digest := r.Header.Get("Docker-Content-Digest")
	if r, err = request(http.MethodGet, "/manifests/"+digest); err != nil {
		return "", err
	}
	manifest, err := oci.ParseManifest(r.Header.Get("Content-Type"), r.Body)
	if err != nil {
		return "", err
	}

	var blobs errgroup.Group
	for _, b := range manifest.Blobs() {
		blobs.Go(func() error {
			_, err := request(http.MethodGet, "/blobs/"+b.Digest.String())
			return err
		})
	}
	return digest, blobs.Wait()
}

// wantImage checks that pulling the tag "1" returns the expected image within engineTimeout.
func wantImage(t *testing.T, n *testfarm.Node, repo string, want *images.Image, creds ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), engineTimeout)
	defer cancel()
	if got, err := enginePull(ctx, n, repo, creds...); err != nil || got != want.Digest.String() {
		t.Errorf("pull of %s at %s = %s, %v; want %s", repo, n.Name(), got, err, want.Digest)
	}
}

func wantPullError(t *testing.T, n *testfarm.Node, repo string, creds ...string) {
	t.Helper()
	if _, err := enginePull(t.Context(), n, repo, creds...); err == nil {
		t.Errorf("pull of %s at %s succeeded; want an error", repo, n.Name())
	}
}

// wantAlarm checks that the farm is degraded and that its status summary contains all the given substrings.
func wantAlarm(t *testing.T, f *testfarm.Farm, parts ...string) {
	t.Helper()
	s, _ := testfarm.StatusAt(t, f.Nodes[0], "")
	for _, part := range parts {
		if !s.Degraded || !strings.Contains(s.Summary, part) {
			t.Errorf("status = %q, degraded = %v; want a degraded status containing %q", s.Summary, s.Degraded, part)
		}
	}
}

// fillFarm adds a cached, a shared, a kept, a pinned and an imported image to the farm, and returns them keyed by
// repository. It pulls only through n.
func fillFarm(t *testing.T, f *testfarm.Farm, n *testfarm.Node) map[string]*images.Image {
	t.Helper()
	all := map[string]*images.Image{}
	for i, state := range []string{"cached", "shared", "kept", "pinned"} {
		repo := "team/" + state
		all[repo] = testfarm.PutImage(t, f, 4600+uint64(i), repo, "1", 3000, mib)
		if i < 2 {
			wantImage(t, n, repo, all[repo])
		}
	}

	testfarm.RunImageCommand(t, f, imageapi.SetKeep, "team/kept:1", imageapi.Request{})
	testfarm.RunImageCommand(t, f, imageapi.SetPin, "team/pinned:1", imageapi.Request{})
	all["team/imported"] = testfarm.RandomImage(t, 4610, "amd64")
	testfarm.ImportInto(t, f, testfarm.LayoutOf(t, all["team/imported"], "team/imported:1").Tar(t), imageapi.Import{})
	return all
}

// In every kind of outage, the farm keeps serving the images that it has, and private images stay private (P6, P15).
func TestOutageKeepsStoredImagesAvailable(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, o := range outages {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startMirrorFarm(t, testfarm.Options{Servers: 2, Agents: 2}, testfarm.MirrorCredentials,
					func(c *node.Config) {
						share(t, c, "team/shared")
					}).Farm
				f.Hub.SetReaders("team/shared", testfarm.FarmUser)

				first := f.Agents()[0]
				want := fillFarm(t, f, first)
				private := testfarm.PutImage(t, f, 4611, testfarm.SecretRepo, "1", 3000)
				wantImage(t, first, testfarm.SecretRepo, private,
					testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
				testfarm.PutImage(t, f, 4612, "team/unknown", "1", 3000)

				time.Sleep(6 * time.Minute) // let the nodes' tokens expire
				newToken := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
				o.begin(f)

				for _, n := range f.Nodes {
					for repo, i := range want {
						wantImage(t, n, repo, i)
					}
				}

				wantPullError(t, first, "team/unknown")
				wantAlarm(t, f, "docker.io", o.status)

				wantPullError(t, first, testfarm.SecretRepo)
				if o.checksTokens {
					wantImage(t, first, testfarm.SecretRepo, private, newToken...)
				} else {
					wantPullError(t, first, testfarm.SecretRepo, newToken...)
				}
			})
		})
	}
}

// If Docker Hub returns 401 for every request, the farm treats it as an outage and serves stale tags. For any other
// registry, the farm treats it as a denial (P15).
func TestOutageInferredFrom401OnlyForDockerHub(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		other := f.AddUpstream("registry.example", nil)
		f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) { other.Mirror(c) }})
		n := f.Nodes[0]
		i := testfarm.PutImage(t, f, 4620, testfarm.Web, "1", 3000)
		testfarm.NoError(t, i.AddTo(other, testfarm.Web, "1"))
		wantImage(t, n, testfarm.Web, i)
		wantImage(t, n, other.Name+"/"+testfarm.Web, i)

		denial := hub.Fault{Do: hub.Status, Status: http.StatusUnauthorized}
		other.MustFault(denial)
		fault := f.Hub.MustFault(denial)
		time.Sleep(61 * time.Minute)
		testfarm.WantStale(t, n, testfarm.Web+"/manifests/1", i)
		wantImage(t, n, testfarm.Web, i)
		wantPullError(t, n, other.Name+"/"+testfarm.Web)
		testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), n, other.Name+"/"+testfarm.Web, i.Digest.String()))

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		next := testfarm.PutImage(t, f, 4621, testfarm.Web, "1", 3000)
		time.Sleep(3 * time.Second)
		wantImage(t, n, testfarm.Web, next)
		if s, _ := testfarm.StatusAt(t, n, ""); s.Degraded {
			t.Errorf("status after the outage = %q; want no alarm", s.Summary)
		}
	})
}

// After a repository is deleted upstream, its images stay available by digest or pinned tag until an operator removes
// them (P6, P15).
func TestDeletedRepoStaysAvailableByDigestOrPinnedTag(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: onAMD64})
		first, last := f.Nodes[1], f.Nodes[2]
		pinned := pushAttested(t, f)
		other := testfarm.PutImage(t, f, 4630, testfarm.Web, "1", 3000, mib)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		pinned.wantPull(t, first, 1)
		wantImage(t, first, testfarm.Web, other)

		f.Hub.SetReaders(testfarm.Web)
		f.Hub.RevokeTokens()
		time.Sleep(61 * time.Minute)
		pinned.wantPull(t, last, 1)
		testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), last, testfarm.Web, other.Digest.String()))
		got := testfarm.StatusOf(t, last, http.MethodHead, testfarm.Web+"/manifests/1", testfarm.AcceptAll...)
		if got != http.StatusUnauthorized {
			t.Errorf("HEAD of an unpinned tag = %d; want 401", got)
		}
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); s.Degraded {
			t.Errorf("status = %q; want no alarm", s.Summary)
		}

		name := testfarm.Web + "@" + other.Digest.String()
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.Web+":1@"+other.Digest.String(), imageapi.Request{})
		wantImage(t, last, testfarm.Web, other)

		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{name}})
		if testfarm.Untar(t, archive)[testfarm.PathInLayout(other.Layers[1].Digest)] == nil {
			t.Error("exported archive is missing the image's second layer")
		}

		testfarm.RunImageCommand(t, f, imageapi.Unpin, testfarm.Web+":1", imageapi.Request{})
		testfarm.RunImageCommand(t, f, imageapi.Remove, name, imageapi.Request{})
		removed := []string{"/manifests/" + other.Digest.String(), "/blobs/" + other.Layers[1].Digest.String()}
		for _, n := range f.Nodes {
			for _, path := range removed {
				got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.Web+path, testfarm.AcceptAll...)
				if got != http.StatusUnauthorized {
					t.Errorf("GET %s at %s after image rm = %d; want 401", path, n.Name(), got)
				}
			}
		}
	})
}

// A repository becomes private after the farm has cached a manifest but not its layer. The farm must not use its own
// credentials to download that layer for an anonymous client (P6).
func TestNewlyPrivateRepoDeniesUncachedLayer(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		i := testfarm.PutImage(m.T, m.Farm, 4635, testfarm.SecretRepo, "1", mib)
		layer := "blobs/" + i.Layers[0].Digest.String()
		m.Want(http.StatusOK, "", "manifests/1", m.Nodes...)
		testfarm.StatusOf(m.T, m.Agent, http.MethodHead, testfarm.SecretRepo+"/"+layer)

		m.restrict("alice", testfarm.FarmUser)
		m.wantAnonymousError(layer, m.Nodes...)
		if got := testfarm.UpstreamBytes(m.Farm, i.Layers[0].Digest); got != 0 {
			m.T.Errorf("the upstream sent %d bytes of the layer; want none", got)
		}

		m.Want(http.StatusOK, "alice", layer, m.Agent)
	}, testfarm.MirrorCredentials)
}

// If the farm's password expires, public images stay available. The farm raises an alarm and pauses its login
// attempts (P15, P16).
func TestExpiredFarmPasswordAllowsPublicPulls(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetReaders("team/shared", testfarm.FarmUser)
		shared := testfarm.PutImage(m.T, m.Farm, 4640, "team/shared", "1", 3000)
		wantImage(m.T, m.Server, "team/shared", shared)
		m.Hub.SetPassword(testfarm.FarmUser, "another")
		m.Hub.RevokeTokens()

		pullNew := func(count uint64) (logins int64) {
			before := m.Hub.Stats().FailedLogins
			for i := range count {
				time.Sleep(10 * time.Second)
				wantImage(m.T, m.Agent, testfarm.Web,
					testfarm.PutImage(m.T, m.Farm, 4641+count+i, testfarm.Web, "1", 3000))
				testfarm.NoError(m.T, testfarm.PullImage(m.T.Context(), m.Agent, "team/shared", shared.Digest.String()))
				if r := m.Agent.Request(m.T.Context(), http.MethodHead, "team/shared/manifests/1"); r.Status != 401 {
					m.T.Errorf("HEAD of the shared tag = %d; want 401", r.Status)
				}
			}
			return m.Hub.Stats().FailedLogins - before
		}

		pullNew(1)
		wantAlarm(m.T, m.Farm, "docker.io", "credentials for user "+testfarm.FarmUser)
		if logins := pullNew(20); logins > 0 {
			m.T.Errorf("farm retried the expired password %d times in 200s; want 0", logins)
		}

		m.Hub.SetPassword(testfarm.FarmUser, "f-pass")
		time.Sleep(5 * time.Minute)
		wantImage(m.T, m.Agent, "team/shared", testfarm.PutImage(m.T, m.Farm, 4699, "team/shared", "1", 3000))
		if s, _ := testfarm.StatusAt(m.T, m.Server, ""); s.Degraded {
			m.T.Errorf("status with a valid password = %q; want no alarm", s.Summary)
		}
	}, testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, "team/shared") })
}

// A container engine can pull a warmed private image during an outage (P15). It authenticates with a grant, which is a
// token that the node issues to p2pengine and can verify without the upstream.
func TestEngineCanPullWarmedPrivateImageDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		i := testfarm.PutImage(m.T, m.Farm, 4650, testfarm.SecretRepo, "1", mib)
		engine := testfarm.AttachP2pengine(m.T, m.Farm, m.Agent)

		warm := imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true}
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Warm, testfarm.SecretRepo+":1", warm)

		var grant string
		m.Eventually("p2pengine to receive a pull grant", func() bool {
			grant = engine.Grant()
			return grant != ""
		})

		m.failUpstream(http.StatusServiceUnavailable)
		time.Sleep(10 * time.Minute)

		for _, path := range []string{"/manifests/" + i.Digest.String(), "/blobs/" + i.Layers[0].Digest.String()} {
			header := append([]string{"User-Agent", p2pengineapi.UserAgent(grant)}, testfarm.AcceptAll...)
			got := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, testfarm.SecretRepo+path, header...)
			if got != http.StatusOK {
				m.T.Errorf("GET %s with the grant = %d; want 200", path, got)
			}
		}
	}, testfarm.MirrorCredentials)
}

// A deployment that starts immediately after a push must get the new image (P16).
func TestTagResolvesToNewImageRightAfterPush(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		wantImage(m.T, m.Agent, testfarm.Web, testfarm.PutImage(m.T, m.Farm, 4660, testfarm.Web, "1", 3000))
		time.Sleep(20 * time.Second)
		next := testfarm.PutImage(m.T, m.Farm, 4661, testfarm.Web, "1", 3000)
		for _, n := range m.Nodes {
			wantImage(m.T, n, testfarm.Web, next)
		}

		// The cached tag has no time to expire, but verifying each new token also returns the current digest.
		for seed := range uint64(3) {
			next = testfarm.PutImage(m.T, m.Farm, 4662+seed, testfarm.SecretRepo, "1", 3000)
			wantImage(m.T, m.Agent, testfarm.SecretRepo, next,
				testfarm.BearerOf(m.T, m.Farm, "alice", testfarm.SecretRepo)...)
		}
	})
}

// An inconclusive probe must not change whether nodes consider Docker Hub to be down (P15, P16). After a 401, nodes
// request library/hello-world to tell an outage from a real denial. Here, that request returns 502.
func TestOutageStateIgnoresInconclusiveProbe(t *testing.T) {
	t.Parallel()
	for name, isOutage := range map[string]bool{"during outage": true, "no outage": false} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				want := m.publish(m.Agent)
				time.Sleep(testfarm.MirrorTagTTL)

				if isOutage {
					end := m.failUpstream(http.StatusUnauthorized)
					m.wantLatest(want, "", m.Agent)
					end()
					time.Sleep(testfarm.MirrorTagTTL)
				}

				m.Hub.MustFault(hub.Fault{Repo: "library/hello-world", Do: hub.Status, Status: http.StatusBadGateway})
				m.failUpstream(http.StatusUnauthorized)
				if isOutage {
					m.wantLatest(want, "", m.Nodes...)
				} else {
					m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)
				}
			})
		})
	}
}

// If a public repository starts returning 404 to anonymous clients, authorized users can still pull its layers (P16).
func TestHiddenRepoServesLayersToAuthorizedUser(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Hide: true}})
		m.Hub.SetPublic(testfarm.SecretRepo)
		i := testfarm.PutImage(t, m.Farm, 4670, testfarm.SecretRepo, "1", mib)
		manifest := "manifests/" + i.Digest.String()
		m.Want(http.StatusOK, "", manifest, m.Agent)

		m.restrict("alice")
		m.Want(http.StatusOK, "alice", manifest, m.Agent)
		m.Want(http.StatusOK, "alice", "blobs/"+i.Layers[0].Digest.String(), m.Agent)
	})
}

// Two images share a layer. Removing the first image revokes anonymous access to that layer only if the repository has
// become private (P6, P15).
func TestRemoveRechecksAccessToSharedLayer(t *testing.T) {
	t.Parallel()
	for name, turnsPrivate := range map[string]bool{"now private": true, "still public": false} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.publish(m.Nodes...)
				layer := m.PushBlob("{}")
				m.Want(http.StatusOK, "", layer, m.Nodes...)

				if turnsPrivate {
					m.restrict("alice")
				}
				m.Push("second", "second")
				m.Want(http.StatusOK, "alice", "manifests/second", m.Nodes...)

				testfarm.RunImageCommand(m.T, m.Farm, imageapi.Remove, testfarm.SecretRepo+":latest",
					imageapi.Request{})
				time.Sleep(2 * time.Second)

				if turnsPrivate {
					m.Want(http.StatusUnauthorized, "", layer, m.Nodes...)
					m.Want(http.StatusOK, "alice", layer, m.Nodes...)
				} else {
					m.failUpstream(http.StatusServiceUnavailable)
					m.Want(http.StatusOK, "", layer, m.Nodes...)
				}

				if got := m.Hub.Stats().Blobs[path.Base(layer)].Bytes; got != 2 {
					m.T.Errorf("upstream sent %d bytes of the layer; want 2", got)
				}
			})
		})
	}
}
