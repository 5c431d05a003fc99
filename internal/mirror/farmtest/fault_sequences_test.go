package farmtest

import (
	"fmt"
	"net/http"
	"path"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests inject several faults in sequence, whereas each scenario in comparison_test.go injects only one.

var forbidden = hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed}

// An image that an upstream policy has rejected must not become available during an outage, by tag or by digest (P16).
func TestUpstreamPolicyStillAppliesDuringOutage(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct{ user, rejectedRef string }{
		"public tag":     {"", "tag"},
		"public digest":  {"", "digest"},
		"private tag":    {"alice", "tag"},
		"private digest": {"alice", "digest"},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				names := map[string]string{"tag": testfarm.MirrorTag}
				pause := 61 * time.Minute
				if c.user == "" {
					names["digest"] = m.publish(m.Nodes...)
				} else {
					names["digest"] = m.Push("latest", "private")
					pause = 6 * time.Minute
					m.Want(200, c.user, testfarm.MirrorTag, m.Agent)
				}

				fault := m.Hub.MustFault(forbidden)
				time.Sleep(pause)
				m.Want(412, c.user, names[c.rejectedRef], m.Agent)

				testfarm.NoError(m.T, m.Hub.ClearFault(fault))
				m.failUpstream(503)
				for kind, name := range names {
					if r := m.Get(m.Agent, c.user, name); r.Status < http.StatusBadRequest {
						m.T.Errorf("GET of the forbidden image by %s during the outage = %d, %v; want an error status",
							kind, r.Status, r.Err)
					}
				}
			})
		})
	}
}

// A cached platform manifest is rechecked against the upstream's policy, even if its index is still allowed (P16).
func TestUpstreamPolicyAppliesToPlatformManifest(t *testing.T) {
	testsize.Heavy(t)
	inMirrorFarm(t, func(m mirrorFarm) {
		platform := m.publish()
		index := testfarm.ManifestOf(m.T, oci.MediaTypeOCIIndex, map[string]any{"manifests": []oci.Descriptor{{
			MediaType: oci.MediaTypeOCIManifest,
			Digest:    oci.MustDigest(path.Base(platform)),
			Size:      int64(len(m.Get(m.Agent, "", platform).Body)),
		}}})
		_, err := m.Hub.PutManifest(testfarm.SecretRepo, "multi", index.MediaType, index.Raw)
		testfarm.NoError(m.T, err)

		m.Hub.MustFault(hub.Fault{Ref: path.Base(platform), Do: hub.Status, Status: 412})
		time.Sleep(61 * time.Minute)
		m.Want(200, "", "manifests/multi", m.Agent)
		m.Want(412, "", platform, m.Agent)
	})
}

// If the upstream returns 403 to only one server, a cached tag stays available, even during a later outage (P15).
func TestCachedTagServedIfUpstreamBansOneHost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		s := parseScenario("403,everywhere,host,cached,containerd,other,anonymous-farm,same,lasting")
		st := newStage(t, s, 1)
		st.injectFault()

		for _, when := range []string{"before", "during"} {
			for _, n := range st.Nodes {
				if got := st.engineAt(n, "containerd").pull(t.Context(), subjectRepo); got.digest != st.old {
					t.Errorf("pull at %s %s the outage = %v; want %s", n.Name(), when, got, st.old)
				}
			}
			st.upstream.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(5 * time.Second)
		}
	})
}

// An upstream that takes 12 seconds to respond must not be marked as unreachable (P16).
func TestUpstreamNotMarkedDownIfSlow(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		const pulls = 10
		for i := range pulls {
			testfarm.PutImage(m.T, m.Farm, uint64(2+i), testfarm.Web, fmt.Sprint(i), 3000)
		}
		m.Hub.MustFault(hub.Fault{Do: hub.Delay, Wait: 12 * time.Second})

		var clients sync.WaitGroup
		for i := range pulls {
			clients.Go(func() {
				tag := fmt.Sprint(testfarm.Web, "/manifests/", i)
				if r := m.Agent.Request(m.T.Context(), http.MethodHead, tag, testfarm.AcceptAll...); r.Status != 200 {
					m.T.Errorf("HEAD %s = %d after %v; want 200", tag, r.Status, r.Took)
				}
			})
			time.Sleep(2 * time.Second)
		}
		clients.Wait()
	})
}

// Background probes detect that an upstream has recovered, so the first pull after an outage is up to date (P16).
func TestUpstreamRecoveryDetectedWithoutPull(t *testing.T) {
	t.Parallel()
	for _, outage := range []time.Duration{5 * time.Second, 8 * time.Minute} {
		t.Run(outage.String(), func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.publish(m.Agent)
				m.Hub.MustFault(hub.Fault{Do: hub.Reset})
				time.Sleep(2 * time.Second)
				m.Want(200, "", testfarm.MirrorTag, m.Agent)
				time.Sleep(outage)

				testfarm.NoError(m.T, m.Hub.ClearFault(""))
				m.Hub.MustFault(hub.Fault{Do: hub.Delay, Wait: 1500 * time.Millisecond})
				moved := m.Push("latest", "moved")
				time.Sleep(20 * time.Second)
				m.wantLatest(moved, "", m.Agent)
			})
		})
	}
}

// A 403 must not mark the upstream as unreachable, even if the /v2/ probe that follows it fails (P16).
func TestUpstreamNotMarkedDownAfter403(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{AuthOff: true}})
		f.Hub.MustFault(hub.Fault{Kind: hub.Ping, Do: hub.Reset})
		f.Hub.MustFault(hub.Fault{Repo: testfarm.SecretRepo, Do: hub.Status, Status: 403})

		r := f.Agents()[0].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/1")
		time.Sleep(time.Minute)
		if faulted := f.Hub.Stats().Faulted; r.Status < http.StatusBadRequest || faulted < 2 {
			t.Fatalf("GET = %d after %d upstream faults; want an error status after at least 2 (403 and probe)",
				r.Status, faulted)
		}

		wantImage(t, f.Agents()[0], testfarm.Web, testfarm.PutImage(t, f, 1, testfarm.Web, "1", 3000))
	})
}

// While anonymous requests are rate limited, an authenticated client still sees that a tag was moved or deleted (P16).
func TestRateLimitAllowsAuthenticatedTagRefresh(t *testing.T) {
	t.Parallel()
	for name, isMoved := range map[string]bool{"tag moved": true, "tag deleted": false} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.publish(m.Agent)
				m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Anonymous: true, Do: hub.Status, Status: 429})
				time.Sleep(2 * time.Second)

				if isMoved {
					m.wantLatest(m.Push("latest", "moved"), "alice", m.Agent)
					return
				}
				testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
				m.Want(404, "alice", testfarm.MirrorTag, m.Agent)
				m.wantAnonymousError(testfarm.MirrorTag, m.Agent)
			})
		})
	}
}

func TestRemoveKeepsBlobSharedWithPinnedImage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		m.Push("v2", "second")
		sharedBlob := m.PushBlob("{}")
		m.Want(200, "", "manifests/v2", m.Nodes...)
		m.Want(200, "", sharedBlob, m.Nodes...)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":v2", imageapi.Request{})

		m.failUpstream(404)
		time.Sleep(2 * time.Second)

		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Remove, testfarm.SecretRepo+":latest", imageapi.Request{})
		time.Sleep(10 * time.Second)
		m.Want(200, "", sharedBlob, m.Nodes...)
	})
}

// During an outage, a cached tag is served to every client that accepts its manifest's media type (P15).
func TestStaleTagRespectsAcceptHeader(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Nodes[0])
		m.failUpstream(503)
		time.Sleep(2 * time.Second)
		for accept, want := range map[string]int{oci.MediaTypeOCIManifest: 200, oci.MediaTypeDockerManifest: 503} {
			r := m.Agent.Request(m.T.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/latest", "Accept",
				accept)
			if r.Status != want {
				m.T.Errorf("GET with Accept %s = %d; want %d", accept, r.Status, want)
			}
		}
	})
}
