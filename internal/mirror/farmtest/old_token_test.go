package farmtest

import (
	"bytes"
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// pushAndPull makes SecretRepo public, pushes an image as "latest" and pulls it, so that nodes have anonymous tokens.
func (m mirrorFarm) pushAndPull() *images.Image {
	m.T.Helper()
	m.Hub.SetPublic(testfarm.SecretRepo)
	i := m.pushLayers(1)
	for _, n := range m.Nodes {
		testfarm.NoError(m.T, testfarm.PullImage(m.T.Context(), n, testfarm.SecretRepo, "latest"))
	}
	return i
}

// pushLayers pushes an image as "latest". Its layers are too large to be prefetched together with the first one.
func (m mirrorFarm) pushLayers(seed uint64) *images.Image {
	m.T.Helper()
	const size = 300 * kB
	return testfarm.PutImage(m.T, m.Farm, seed, testfarm.SecretRepo, "latest",
		size, size, size, size, size, size, size, size)
}

func objectsOf(i *images.Image) []string {
	objects := []string{"manifests/" + i.Digest.String()}
	for _, blob := range i.Blobs() {
		objects = append(objects, "blobs/"+blob.Digest.String())
	}
	return objects
}

// countAnonymous requests each object anonymously on each node, and returns how many requests succeed.
func (m mirrorFarm) countAnonymous(objects []string) (served int) {
	for _, n := range m.Nodes {
		for _, object := range objects {
			if m.Get(n, "", object).Status == http.StatusOK {
				served++
			}
		}
	}
	return served
}

// A registry honors an anonymous token until it expires, even if the repository has become private. Such a token must
// not make the farm record a later push as public (P6).
func TestOldAnonymousTokenDoesNotExposeLaterPush(t *testing.T) {
	t.Parallel()
	pullAs := func(user string, first int) func(mirrorFarm, []string) {
		return func(m mirrorFarm, objects []string) {
			for _, object := range objects[first:] {
				m.Get(m.Agent, user, object)
			}
		}
	}
	wait := func(mirrorFarm, []string) {}

	for name, tc := range map[string]struct {
		trigger         func(m mirrorFarm, objects []string)
		keep, limited   bool
		farmCredentials bool
	}{
		"pull with credentials":      {trigger: pullAs("alice", 0)},
		"anonymous pull":             {trigger: pullAs("", 0)},
		"only the layers":            {trigger: pullAs("", 2)},
		"keep rule":                  {trigger: wait, keep: true},
		"keep rule with credentials": {trigger: wait, keep: true, farmCredentials: true},
		"token service is limited":   {trigger: pullAs("alice", 0), limited: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1}, func(c *node.Config) {
					if tc.farmCredentials {
						testfarm.MirrorCredentials(c)
					}
				})
				m.pushAndPull()
				if tc.keep {
					testfarm.RunImageCommand(t, m.Farm, imageapi.SetKeep, testfarm.SecretRepo+":latest",
						imageapi.Request{})
				}

				m.Hub.SetReaders(testfarm.SecretRepo, "alice", testfarm.FarmUser) // existing tokens stay valid
				time.Sleep(testfarm.MirrorTagTTL)
				if tc.limited {
					m.limitAnonymous(hub.Token)
				}
				objects := append([]string{testfarm.MirrorTag}, objectsOf(m.pushLayers(2))...)
				tc.trigger(m, objects)

				time.Sleep(7 * time.Minute) // all tokens have expired
				if served := m.countAnonymous(objects[1:]); served > 0 {
					t.Errorf("%d of %d anonymous requests for the private image succeeded; want 0",
						served, len(objects[1:])*len(m.Nodes))
				}
			})
		})
	}
}

// A compromised agent cannot make a server use an old token by claiming that a public manifest lists a digest (P12).
func TestOldAnonymousTokenIgnoresFalseListing(t *testing.T) {
	t.Parallel()
	for name, claim := range map[string]func(m mirrorFarm, public *images.Image, private release) string{
		"public manifest":  func(_ mirrorFarm, i *images.Image, _ release) string { return i.Digest.String() },
		"unknown manifest": func(_ mirrorFarm, _ *images.Image, r release) string { return r.manifest.Digest.String() },
		"malformed digest": func(mirrorFarm, *images.Image, release) string { return "sha256:x" },
		"private manifest": func(m mirrorFarm, _ *images.Image, r release) string {
			m.Want(http.StatusOK, "alice", "manifests/"+r.manifest.Digest.String(), m.Agent)
			return r.manifest.Digest.String()
		},
		"other repository": func(m mirrorFarm, _ *images.Image, r release) string {
			r.repo = testfarm.AppRepo
			r.makeLatest(m.T, m.Farm)
			reply := m.Agent.Request(m.T.Context(), http.MethodGet, r.repo+"/manifests/"+r.manifest.Digest.String())
			if reply.Status != http.StatusOK {
				m.T.Fatalf("GET of the manifest in a public repository = %d; want 200", reply.Status)
			}
			return r.manifest.Digest.String()
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1})
				public := m.pushAndPull()
				m.Hub.SetReaders(testfarm.SecretRepo, "alice") // existing tokens stay valid
				time.Sleep(20 * time.Second)

				servers := m.Servers()
				var layers [][]byte
				var blobs []string
				for i, s := range servers {
					layers = append(layers, testfarm.BytesOwnedBy(m.Farm, s, uint64(i), kB))
					blobs = append(blobs, "blobs/"+testfarm.Sum256(layers[i]).String())
				}
				listedIn := claim(m, public, putRelease(t, m.Farm, testfarm.SecretRepo, layers...))

				// A rejected claim replaces the server's token, so each server receives only one kind of request.
				peer := m.Attacker()
				_ = m.download(peer, testfarm.Sum256(layers[0]), &transferpb.RegisterRequest{ListedIn: listedIn})
				m.query(servers[1].DialAs(peer), blobs[1], &trackerpb.DocumentRequest{ListedIn: listedIn})
				background := &trackerpb.DocumentRequest{ListedIn: listedIn, Background: true}
				m.query(servers[2].DialAs(peer), blobs[2], background)

				for _, blob := range blobs {
					m.Want(http.StatusOK, "alice", blob, m.Agent)
				}
				time.Sleep(7 * time.Minute) // all tokens have expired
				if served := m.countAnonymous(blobs); served > 0 {
					t.Errorf("%d of %d anonymous requests for the private layers succeeded; want 0",
						served, len(blobs)*len(m.Nodes))
				}
			})
		})
	}
}

// Tag lists and referrers lists reveal the names and annotations of a later push (P6).
func TestOldAnonymousTokenDoesNotExposeLists(t *testing.T) {
	t.Parallel()
	for name, list := range map[string]func(subject oci.Digest) string{
		"tags":      func(oci.Digest) string { return tagList },
		"referrers": func(subject oci.Digest) string { return "referrers/" + subject.String() },
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				subject := oci.MustDigest(m.pushAndPull().Digest.String())
				m.Want(http.StatusOK, "", list(subject), m.Agent)

				m.Hub.SetReaders(testfarm.SecretRepo, "alice") // existing tokens stay valid
				time.Sleep(testfarm.MirrorTagTTL)
				report := testfarm.ManifestOf(m.T, oci.MediaTypeOCIManifest, map[string]any{
					"config":      oci.Descriptor{MediaType: "a/b", Digest: testfarm.Sum256([]byte("{}")), Size: 2},
					"subject":     oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: subject},
					"annotations": map[string]string{"note": "confidential"},
				})
				_, err := m.Hub.PutManifest(testfarm.SecretRepo, "confidential", report.MediaType, report.Raw)
				testfarm.NoError(m.T, err)

				m.Get(m.Agent, "alice", list(subject))
				if r := m.Get(m.Agent, "", list(subject)); bytes.Contains(r.Body, []byte("confidential")) {
					m.T.Errorf("anonymous GET = %d %s; want a response without the new push", r.Status, r.Body)
				}
			})
		})
	}
}

// Lookups of tags and lists that have not changed, or do not exist, reuse the token (P17).
func TestOldAnonymousTokenConfirmsUnchangedContent(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		first := m.publish(m.Nodes...)
		m.Want(http.StatusOK, "", tagList, m.Agent)
		m.Hub.Reset()

		for range 10 {
			time.Sleep(20 * time.Second)
			m.wantLatest(first, "", m.Agent)
			m.Want(http.StatusNotFound, "", "manifests/missing", m.Agent)
			m.Want(http.StatusOK, "", tagList, m.Agent)
			m.Want(http.StatusOK, "", "referrers/"+path.Base(first), m.Agent)
		}
		if got := m.Hub.Stats().TokenRequests; got != 0 {
			m.T.Errorf("lookups of unchanged content requested %d tokens; want 0", got)
		}
	})
}

// The rule costs a release one token and one HEAD request in the whole farm, and a first pull nothing, however slowly
// the engine requests the layers (P17).
func TestOldAnonymousTokenAddsTwoRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1})
		m.Hub.SetPublic(testfarm.SecretRepo)
		pull := func(seed uint64) hub.Stats {
			_, objects := m.putSpreadImage(seed)
			m.Hub.Reset()
			for _, object := range objects {
				m.Want(http.StatusOK, "", object, m.Agent)
				time.Sleep(6 * time.Second)
			}
			return m.Hub.Stats()
		}

		if got := pull(1); got.TokenRequests != 4 || got.ManifestHeads != 1 {
			t.Errorf("the first pull took %d tokens and %d manifest HEAD requests; want 4, one for each node, and 1",
				got.TokenRequests, got.ManifestHeads)
		}
		if got := pull(2); got.TokenRequests != 1 || got.ManifestHeads != 2 {
			t.Errorf("the release took %d tokens and %d manifest HEAD requests; want 1 and 2",
				got.TokenRequests, got.ManifestHeads)
		}
	})
}

// Like a direct pull, a pull that has received its manifest does not need the token service again (P16).
func TestOldAnonymousTokenCompletesPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 1})
		m.pushAndPull()
		time.Sleep(testfarm.MirrorTagTTL)

		objects := objectsOf(m.pushLayers(2))
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)
		m.limitAnonymous(hub.Token)
		time.Sleep(6 * time.Second)
		m.wantAnonymousError(m.PushBlob("unlisted"), m.Agent) // the failed renewal must not discard the old token
		m.wantFaulted()

		for _, blob := range objects[1:] {
			m.Want(http.StatusOK, "", blob, m.Agent)
		}
	})
}

// A warm-up job has no client that reads the manifest, but needs no new tokens for the layers either (P16).
func TestOldAnonymousTokenCompletesWarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1})
		m.pushAndPull()
		time.Sleep(testfarm.MirrorTagTTL)

		i := m.pushLayers(2)
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Method: http.MethodGet, Do: hub.Delay, Wait: 6 * time.Second})
		m.Hub.Reset()
		testfarm.WarmAll(t, m.Farm, testfarm.SecretRepo+"@"+i.Digest.String(), 60)
		if got := m.Hub.Stats().TokenRequests; got != 1 {
			t.Errorf("the warm-up job requested %d tokens; want 1, for the manifest", got)
		}
	})
}

// If an old token shows that a tag has moved, but no new token arrives, the outdated image is not served (ADR 43).
func TestOldAnonymousTokenInvalidatesMovedTag(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"rate limit": {Kind: hub.Token, Do: hub.Status, Status: http.StatusTooManyRequests},
		"error":      {Kind: hub.Token, Do: hub.Status, Status: http.StatusServiceUnavailable},
		"timeout":    {Kind: hub.Token, Do: hub.Hang},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				first := m.publish(m.Nodes...)
				time.Sleep(testfarm.MirrorTagTTL)
				second := m.Push("latest", "second")
				id := m.Hub.MustFault(fault)

				for _, n := range m.Nodes {
					if r := m.Get(n, "", testfarm.MirrorTag); "manifests/sha256:"+r.Sum == first {
						m.T.Errorf("%s served the outdated image", n.Name())
					}
				}
				m.wantFaulted()

				testfarm.NoError(m.T, m.Hub.ClearFault(id))
				time.Sleep(time.Minute)
				m.wantLatest(second, "", m.Nodes...)
			})
		})
	}
}

// A slow upstream leaves no time to confirm a moved tag before clients would receive its last known digest (ADR 43).
func TestOldAnonymousTokenInvalidatesSlowTag(t *testing.T) {
	t.Parallel()
	for _, wait := range []time.Duration{7 * time.Second, 9500 * time.Millisecond, 11 * time.Second} {
		t.Run(wait.String(), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				first := m.publish(m.Nodes...)
				time.Sleep(testfarm.MirrorTagTTL)
				m.Push("latest", "second")
				m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Method: http.MethodHead, Do: hub.Delay, Wait: wait})

				if r := m.Get(m.Agent, "", testfarm.MirrorTag); "manifests/sha256:"+r.Sum == first {
					m.T.Errorf("GET = %d with the outdated image; want the new image or an error", r.Status)
				}
			})
		})
	}
}

// While the token service fails, an agent that has an old token but no entry for a tag must not conclude that the tag
// has moved (P15).
func TestOldAnonymousTokenKeepsUnmovedTag(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		fault        hub.Fault
		serverExpiry bool // the server's token expires; otherwise, its first request for the tag fails
	}{
		"rate limit":             {fault: hub.Fault{Do: hub.Status, Status: http.StatusTooManyRequests}},
		"error":                  {fault: hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable}},
		"expiry with rate limit": {hub.Fault{Do: hub.Status, Status: http.StatusTooManyRequests}, true},
		"expiry with error":      {hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable}, true},
		"expiry with timeout":    {hub.Fault{Do: hub.Hang}, true},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				first := m.publish(m.Server)
				layer := testfarm.BytesOwnedBy(m.Farm, m.Agent, 1, 600*kB)
				blob := "blobs/" + testfarm.PutData(m.T, m.Farm, testfarm.SecretRepo, layer).String()
				m.Server.Request(m.T.Context(), http.MethodHead, testfarm.SecretRepo+"/"+blob)
				time.Sleep(3 * time.Minute)
				m.Want(http.StatusOK, "", blob, m.Server) // the agent gets a token, because it owns the layer

				fault := tc.fault
				fault.Kind = hub.Token
				m.Hub.MustFault(fault)
				if tc.serverExpiry {
					time.Sleep(150 * time.Second)
				} else {
					time.Sleep(10 * time.Second)
					fault.Kind = hub.Manifest
					fault.Count = 1
					m.Hub.MustFault(fault)
				}

				for range 3 {
					m.wantLatest(first, "", m.Agent)
					time.Sleep(100 * time.Second)
				}
				m.wantFaulted()
			})
		})
	}
}

// When a new token is denied, the cached public image remains available by digest, as it does after a deletion (P15).
func TestOldAnonymousTokenDenialKeepsCachedImage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := objectsOf(m.pushAndPull())
		m.Hub.SetReaders(testfarm.SecretRepo, "alice")
		time.Sleep(testfarm.MirrorTagTTL)
		m.pushLayers(2)
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...)

		time.Sleep(7 * time.Minute) // all tokens have expired
		for _, object := range public {
			m.Want(http.StatusOK, "", object, m.Nodes...)
		}
	})
}
