package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// copyTime is enough for the lookups of skipped layers, and for one round of copies.
const copyTime = 7 * time.Second

// releaseTen pulls a version of ten services through the first agent. The versions of a service share a base layer.
func (m mirrorFarm) releaseTen(version string) (all []release) {
	for i := range 10 {
		repo := fmt.Sprint("team/service", i)
		r := putRelease(m.T, m.Farm, repo, []byte("base of "+repo), []byte(version+repo))
		pullAll(m.T, r, m.Agents()[0])
		all = append(all, r)
	}
	time.Sleep(copyTime)
	return all
}

// wantInOutage pulls the releases through the last agent while the upstream is down.
func (m mirrorFarm) wantInOutage(all []release) {
	m.T.Helper()
	m.fail(http.StatusServiceUnavailable)
	for _, r := range all {
		if err := (layerStore{}).pull(m.T.Context(), m.Agent, r); err != nil {
			m.T.Errorf("%s in the outage: %v", r.repo, err)
		}
	}
}

// P15.
func TestWhatAgentsHavePulledStartsInAnOutageWithoutOneServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 2})
		all := m.releaseTen("good")
		m.Kill(m.Servers()[1])
		m.wantInOutage(all)
	})
}

// P13, P15.
func TestWhatAgentsHavePulledStartsInAnOutageAfterAllServersWereReplaced(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 2})
		all := m.releaseTen("good")
		for _, old := range m.Servers() {
			m.Kill(old)
			m.AwaitReady(m.Replace(old, m.AddHost(), nil))
		}
		m.wantInOutage(all)
	})
}

// P15.
func TestTheGoodVersionStartsInAnOutageAfterTheBadOneWasRemoved(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 2})
		good, bad := m.releaseTen("good"), m.releaseTen("bad")
		for _, r := range good {
			r.makeLatest(t, m.Farm)
			pullAll(t, r, m.Agents()[0])
		}
		time.Sleep(copyTime)
		for _, r := range bad {
			testfarm.Operate(t, m.Farm, imageapi.Remove, r.repo+"@"+r.manifest.Digest.String(), imageapi.Request{})
		}
		time.Sleep(copyTime)
		m.wantInOutage(good)
	})
}

// P6, P16.
func TestCopiesOpenNothingThatWasClosed(t *testing.T) {
	testsize.Heavy(t)
	for name, closeTag := range map[string]func(m mirrorFarm, digest string){
		"refused": func(m mirrorFarm, _ string) {
			m.restrict("alice")
			m.wantClosed(testfarm.MirrorTag, m.Agents()[0])
		},
		"removed": func(m mirrorFarm, digest string) {
			testfarm.Operate(m.T, m.Farm, imageapi.Remove, testfarm.SecretRepo+"@"+digest, imageapi.Request{})
		},
		"no longer shared": func(m mirrorFarm, _ string) {
			for _, n := range m.Nodes {
				testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Shared = nil })(&n.Config)
				n.Restart()
				m.AwaitReady(n)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 2},
					testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, testfarm.SecretRepo) })
				r := putRelease(t, m.Farm, testfarm.SecretRepo, []byte("layer"))
				pullAll(t, r, m.Agents()[0])
				time.Sleep(copyTime)
				closeTag(m, r.manifest.Digest.String())
				time.Sleep(copyTime)

				owner := m.ServerOfRepository(oci.Repository{Upstream: oci.DockerHub, Path: r.repo})
				m.Kill(owner)
				m.fail(http.StatusServiceUnavailable)
				for _, n := range m.Others(owner) {
					got := n.Request(t.Context(), http.MethodHead, r.repo+"/manifests/latest", testfarm.AcceptAll...)
					if got.Status < http.StatusBadRequest {
						t.Errorf("HEAD of the tag at %s = %d, %v; want an error status", n.Name(), got.Status, got.Err)
					}
				}
			})
		})
	}
}

// P10, P17.
func TestServersThatHaveCopiedAllRecordsAreQuiet(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 3, Agents: 2})
		time.Sleep(time.Minute)
		whenNew := idleTraffic(m.Farm)
		m.releaseTen("good")
		m.fail(http.StatusServiceUnavailable)
		time.Sleep(time.Minute)
		wantAsQuiet(t, m.Farm, whenNew)
		if got := m.Hub.Stats().Faulted; got != 0 {
			t.Errorf("the idle farm sent %d requests to the upstream; want none", got)
		}
	})
}
