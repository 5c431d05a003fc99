package farmtest

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"path"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests cover effects of upstream responses that only become visible over several pulls.

// A new upstream policy that rejects a cached manifest takes effect after an hour, and stays in effect during an
// outage (P16).
func TestUpstreamPolicyAppliesToCachedImageAfterOneHour(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, user := range map[string]string{"public": "", "private": "alice"} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				if user == "" {
					m.Hub.SetPublic(testfarm.SecretRepo)
				}
				other := m.Push("other", "other")
				manifest := m.Push("latest", "")
				m.Want(http.StatusOK, user, manifest, m.Nodes...)

				policy := m.Hub.MustFault(hub.Fault{Ref: path.Base(manifest), Do: hub.Status, Status: 412})
				time.Sleep(61 * time.Minute)
				m.Want(http.StatusOK, user, other, m.Nodes...) // renews the user's permission
				m.Want(http.StatusPreconditionFailed, user, manifest, m.Nodes...)

				testfarm.NoError(m.T, m.Hub.ClearFault(policy))
				end := m.failUpstream(http.StatusServiceUnavailable)
				m.Want(http.StatusServiceUnavailable, user, manifest, m.Nodes...)

				end()
				time.Sleep(2 * time.Second)
				m.Want(http.StatusOK, user, manifest, m.Nodes...)
			})
		})
	}
}

// A pinned image stays available when a new upstream policy rejects it with 412 (P16).
func TestUpstreamPolicyDoesNotAffectPinnedImage(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		s := parseScenario("412,everywhere,repository,pinned,containerd,other,anonymous-farm,same,lasting")
		st := newStage(t, s, 1)

		st.injectFault()
		time.Sleep(61 * time.Minute)
		for _, n := range st.Nodes {
			if got := st.engineAt(n, "containerd").pull(t.Context(), subjectRepo); got.digest != st.old {
				t.Errorf("pull at %s = %v; want %s", n.Name(), got, st.old)
			}
		}
	})
}

// A node passes the upstream's error message on to the client only if the upstream request was anonymous.
func TestUpstreamErrorTextForwardedOnlyIfAnonymous(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed})
		for repo, want := range map[string]bool{testfarm.OpenRepo: true, testfarm.SecretRepo: false} {
			r := m.Agent.Request(m.T.Context(), http.MethodGet, repo+"/manifests/1")
			if got := bytes.Contains(r.Body, []byte("fault on demand")); r.Status != 412 || got != want {
				m.T.Errorf("GET of a tag in %s = %d %s; want 412 (upstream message included: %t)",
					repo, r.Status, r.Body, want)
			}
		}
	}, testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, testfarm.SecretRepo) })
}

// If the upstream bans one host's address, pulls still succeed on all hosts, and the status identifies the banned
// host (P1, P16).
func TestBannedHostIsBypassedAndReported(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, banned := range map[string]int{"server": 1, "agent": 3} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
				n := f.Nodes[banned]
				f.Hub.MustFault(hub.Fault{From: n.Host.IP().String(), Do: hub.Status, Status: http.StatusForbidden})

				for seed := range uint64(6) {
					repo := fmt.Sprint("team/app", seed)
					i := testfarm.PutImage(t, f, 5800+seed, repo, "1", mib/2, mib/2, 3000)
					testfarm.StartPulls(t, tagPull(t, repo), f.Nodes...)()
					testfarm.WantCopies(t, f, i, 1)
				}

				s, _ := testfarm.StatusAt(t, f.Nodes[0], "")
				if !strings.Contains(s.Summary, n.Name()) || strings.Contains(s.Summary, "internet connection") {
					t.Errorf("status = %q; want it to mention %s but not the internet connection", s.Summary, n.Name())
				}
			})
		})
	}
}

// When a rate limit makes the farm serve a stale tag, the status recommends adding credentials (P16).
func TestRateLimitRaisesAlarm(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		old := m.publish(m.Agent)
		m.Push("latest", "moved")
		m.failUpstream(http.StatusTooManyRequests)
		time.Sleep(2 * time.Second)
		m.wantLatest(old, "", m.Agent)
		wantAlarm(m.T, m.Farm, "docker.io", "rate limit", "add credentials", "pin --digest")
	})
}

// Any client can exhaust the anonymous rate limit. Doing so must not expose private content that the farm's
// credentials can read (P6).
func TestRateLimitDoesNotExposePrivateContent(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.publish(m.Agent)
		m.restrict(testfarm.FarmUser)
		secret := m.Push("latest", "secret")

		m.Hub.MustFault(hub.Fault{
			Repo:      testfarm.SecretRepo,
			Method:    http.MethodHead,
			Anonymous: true,
			Do:        hub.Status,
			Status:    429,
		})

		time.Sleep(2 * time.Second)
		m.wantLatest(public, "", m.Nodes...)
		m.wantAnonymousError(secret, m.Nodes...)
	}, testfarm.MirrorCredentials)
}

// If the storage server's certificate is untrusted, nodes redirect clients to it only for public layers. Otherwise, an
// impostor could obtain a URL that grants access to a private layer (P6).
func TestRedirectToUntrustedStorageOnlyForPublicLayers(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.MustFault(hub.Fault{Kind: hub.Redirect, Do: hub.Elsewhere, URL: m.AddStorage(m.Hub, nil, true)})
		m.Want(http.StatusServiceUnavailable, "alice", m.PushBlob("private"), m.Nodes...)

		m.Hub.SetPublic(testfarm.SecretRepo)
		m.Hub.RevokeTokens()
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusTemporaryRedirect, "", m.PushBlob("public"), m.Nodes...)
	})
}

// Cached tag lists and referrers lists are refreshed after tag_ttl (P16).
func TestTagAndReferrersListsExpireAfterTTL(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		subject := path.Base(m.publish(m.Agent))
		lists := []string{tagList, "referrers/" + subject}
		for _, list := range lists {
			m.Want(http.StatusOK, "", list, m.Nodes...)
		}

		config := oci.Descriptor{MediaType: "a/signed", Digest: oci.MustDigest(path.Base(m.PushBlob("{}"))), Size: 2}
		signature := testfarm.ManifestOf(m.T, oci.MediaTypeOCIManifest, map[string]any{
			"config":  config,
			"layers":  []any{},
			"subject": oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: oci.MustDigest(subject), Size: 1},
		})
		_, err := m.Hub.PutManifest(testfarm.SecretRepo, "signed", signature.MediaType, signature.Raw)
		testfarm.NoError(m.T, err)

		time.Sleep(time.Second)
		for _, list := range lists {
			if r := m.Get(m.Agent, "", list); !bytes.Contains(r.Body, []byte("signed")) {
				m.T.Errorf("GET %s after tag_ttl = %d %s; want a list that includes the signature",
					list, r.Status, r.Body)
			}
		}
	})
}

// If no node can reach the upstream, requests must fail quickly so that engines can fall back to a direct pull (P16).
func TestUnreachableUpstreamFailsFast(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, fail := range map[string]func(*testfarm.Farm){
		"no connection": func(f *testfarm.Farm) { f.HubHost.Disconnect() },
		"no response":   func(f *testfarm.Farm) { f.Hub.MustFault(hub.Fault{Do: hub.Hang}) },
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 3})
				i := testfarm.PutImage(t, f, 5810, testfarm.Web, "1", 3000)

				fail(f)
				first := f.Agents()[0].Request(t.Context(), http.MethodHead, testfarm.Web+"/manifests/1")
				testfarm.WantWithin(t, "the first request", first.Took, 30*time.Second)

				before := f.Sum("p2pd_upstream_requests_total")
				paths := []string{
					"manifests/1", "manifests/" + i.Digest.String(), "blobs/" + i.Layers[0].Digest.String(),
				}
				for _, n := range f.Nodes {
					for _, object := range paths {
						r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/"+object)
						if r.Status != http.StatusServiceUnavailable || r.Took > 2*time.Second {
							t.Errorf("GET %.20s at %s = %d after %v; want 503 within 2s",
								object, n.Name(), r.Status, r.Took)
						}
					}
				}

				if sent := f.Sum("p2pd_upstream_requests_total") - before; sent > float64(len(f.Nodes)) {
					t.Errorf("nodes sent %v upstream requests; want at most 1 per node", sent)
				}

				f.HubHost.Reconnect()
				testfarm.NoError(t, f.Hub.ClearFault(""))
				time.Sleep(15 * time.Second) // let the last probe finish
				wantImage(t, f.Agents()[1], testfarm.Web, i)
			})
		})
	}
}

// Neither an unresponsive repository nor an error status from the /v2/ probe marks an upstream as unreachable (P16).
func TestUpstreamNotMarkedDownIfOneRepoHangs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		// Probes carry no token, so with authentication enabled they would get a 401 before the Ping fault applies.
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{AuthOff: true}})
		m.Hub.MustFault(hub.Fault{Repo: testfarm.SecretRepo, Do: hub.Hang})
		m.Hub.MustFault(hub.Fault{Kind: hub.Ping, Do: hub.Status, Status: http.StatusBadGateway})
		m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Repo: testfarm.Web, Do: hub.Delay, Wait: 3 * time.Second})
		before := m.Hub.Stats().Pings

		var hanging sync.WaitGroup
		defer hanging.Wait()
		for seed := range uint64(4) {
			hanging.Go(func() { m.Get(m.Agent, "", fmt.Sprint("manifests/", seed)) })
			time.Sleep(10 * time.Second)
			wantImage(t, m.Agent, testfarm.Web, testfarm.PutImage(t, m.Farm, 5820+seed, testfarm.Web, "1", 3000))
		}

		if m.Hub.Stats().Pings == before {
			t.Error("upstream received no /v2/ probes; want at least 1")
		}
	})
}

// A flood of denied requests must not evict cached tags from the record store (P4, P15).
func TestTagNotEvictedByFloodOfDeniedRequests(t *testing.T) {
	const maxRecords = 100
	inMirrorFarm(t, func(m mirrorFarm) {
		want := testfarm.PutImage(m.T, m.Farm, 5830, testfarm.Web, "1", 3000)
		wantImage(m.T, m.Agent, testfarm.Web, want)

		for i := range 3 * maxRecords {
			m.Want(http.StatusUnauthorized, "", fmt.Sprint("manifests/invented-", i), m.Agent)
		}

		for _, n := range m.Nodes {
			n.Restart() // discard the in-memory records
		}
		m.Settle()

		m.failUpstream(http.StatusServiceUnavailable)
		wantImage(m.T, m.Agent, testfarm.Web, want)
	}, func(c *node.Config) { c.Store.MaxRecords = maxRecords })
}

// An upstream request that is still queued is cancelled when its last client disconnects (P4).
func TestQueuedRequestCancelledOnDisconnect(t *testing.T) {
	testfarm.TestAlone(t, func(t *testing.T) {
		const requests, slots = 300, 4
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.Client.MaxConcurrent = slots
			c.Mirror.Upstreams[oci.DockerHub] = u
		}})
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Hang})

		before := runtime.NumGoroutine()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		var clients sync.WaitGroup
		for i := range requests {
			clients.Go(func() { f.Nodes[1].Request(ctx, http.MethodHead, fmt.Sprint(testfarm.Web, "/manifests/", i)) })
		}
		clients.Wait()

		time.Sleep(time.Second)
		if extra := runtime.NumGoroutine() - before; extra > requests/3 {
			t.Errorf("%d extra goroutines remain after all %d clients disconnected; want at most %d",
				extra, requests, requests/3)
		}
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); got != "[]" {
			t.Errorf("warnings = %s; want none", got)
		}
	})
}
