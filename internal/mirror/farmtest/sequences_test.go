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

// In these tests one fault follows another, while each scenario of the comparison has only one.

var forbidden = hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusPreconditionFailed}

// P16.
func TestAnOutageBringsNoForbiddenImageBack(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, user := range []string{"", "alice"} {
		for _, refusedName := range []string{"tag", "digest"} {
			t.Run(user+"/"+refusedName, func(t *testing.T) {
				inMirrorFarm(t, func(m mirrorFarm) {
					names, pause := map[string]string{"tag": testfarm.MirrorTag}, 61*time.Minute
					if user == "" {
						names["digest"] = m.publish(m.Nodes...)
					} else {
						names["digest"] = m.Push("latest", "private")
						pause = 6 * time.Minute
						m.Want(200, user, testfarm.MirrorTag, m.Agent)
					}
					fault := m.Hub.MustFault(forbidden)
					time.Sleep(pause)
					m.Want(412, user, names[refusedName], m.Agent)

					testfarm.NoError(m.T, m.Hub.ClearFault(fault))
					m.fail(503)
					for kind, name := range names {
						if m.Get(m.Agent, user, name).Status == http.StatusOK {
							m.T.Errorf("the image is served by its %s", kind)
						}
					}
				})
			})
		}
	}
}

// P16.
func TestThePlatformOfAnIndexIsCheckedAgainToo(t *testing.T) {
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

// P15.
func TestTheRefusalOfOneServerEndsNoTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		s := parseScenario("403,everywhere,host,cached,containerd,other,anonymous-farm,same,lasting")
		st := newStage(t, s, 1)
		st.beginFault()
		for _, when := range []string{"before", "during"} {
			for _, n := range st.Nodes {
				if got := st.engineAt(n, "containerd").pull(t.Context(), subjectRepo); got.digest != st.old {
					t.Errorf("%s %s the outage: %v", n.Name(), when, got)
				}
			}
			st.upstream.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(5 * time.Second)
		}
	})
}

// P16.
func TestASlowUpstreamIsNotUnreachable(t *testing.T) {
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

// P16.
func TestTheReturnOfAnUpstreamIsNoticedWithoutAPull(t *testing.T) {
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

// P16.
func TestARefusalNeverMakesAnUpstreamUnreachable(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{AuthOff: true}})
		f.Hub.MustFault(hub.Fault{Kind: hub.Ping, Do: hub.Reset})
		f.Hub.MustFault(hub.Fault{Repo: testfarm.SecretRepo, Do: hub.Status, Status: 403})
		f.Agents()[0].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/1")
		time.Sleep(time.Minute)
		wantImage(t, f.Agents()[0], testfarm.Web, testfarm.PutImage(t, f, 1, testfarm.Web, "1", 3000))
	})
}

// P16.
func TestALoginSeesPastTheRateLimitOfAnonymousClients(t *testing.T) {
	t.Parallel()
	for _, change := range []string{"moved", "deleted"} {
		t.Run(change, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				m.publish(m.Agent)
				m.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Anonymous: true, Do: hub.Status, Status: 429})
				time.Sleep(2 * time.Second)
				if change == "moved" {
					m.wantLatest(m.Push("latest", "moved"), "alice", m.Agent)
					return
				}
				testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
				m.Want(404, "alice", testfarm.MirrorTag, m.Agent)
				m.wantClosed(testfarm.MirrorTag, m.Agent)
			})
		})
	}
}

func TestRemovingAnImageLeavesAPinnedOneWhole(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		m.Push("v2", "second")
		sharedBlob := m.PushBlob("{}")
		m.Want(200, "", "manifests/v2", m.Nodes...)
		m.Want(200, "", sharedBlob, m.Nodes...)
		testfarm.Operate(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":v2", imageapi.Request{})
		m.fail(404)
		time.Sleep(2 * time.Second)
		testfarm.Operate(m.T, m.Farm, imageapi.Remove, testfarm.SecretRepo+":latest", imageapi.Request{})
		time.Sleep(10 * time.Second)
		m.Want(200, "", sharedBlob, m.Nodes...)
	})
}

// P15.
func TestACachedTagOutlastsAnOutageForEveryClientThatAcceptsIt(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Nodes[0])
		m.fail(503)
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
