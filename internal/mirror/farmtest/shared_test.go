package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// mirrorSharing runs test in a farm that shares what its credential can read, after a client of the agent has pulled
// the tag "latest". It runs once with an upstream that refuses private content, and once with one that hides it.
func mirrorSharing(t *testing.T, test func(m mirrorFarm, first string)) {
	t.Helper()
	t.Parallel()
	for name, hide := range map[string]bool{"refused": false, "hidden": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				o := testfarm.Options{Servers: 1, Agents: 1, Hub: hub.Config{Hide: hide}}
				m := startMirrorFarm(t, o, testfarm.MirrorCredentials, func(c *node.Config) { share(t, c, "*") })
				first := m.Push("latest", "first")
				m.wantLatest(first, "", m.Agent)
				test(m, first)
			})
		})
	}
}

// The farm's credential loses its right, and alice brings new content into the server's cache. The agent knows of
// neither (P6).
func TestAnOldAnswerAboutASharedRepositoryOpensNoNewContent(t *testing.T) {
	mirrorSharing(t, func(m mirrorFarm, first string) {
		m.restrict("alice")
		secret := m.Push("latest", "secret")
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(secret, "alice", m.Server)
		m.without(m.Server, func() {
			defer m.fail(http.StatusTooManyRequests)()
			m.wantLatest(first, "", m.Agent)
			m.wantClosed(secret, m.Agent)
		})
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantClosed(secret, m.Agent, m.Server)
		m.wantClosed(testfarm.MirrorTag, m.Agent, m.Server)
	})
}

// The server reads these manifests with alice's token. Neither a rate limit nor another manifest that the farm can read
// opens them (P6).
func TestWhatAClientsTokenReadsInASharedRepositoryIsNotShared(t *testing.T) {
	mirrorSharing(t, func(m mirrorFarm, _ string) {
		m.restrict("alice")
		secret := m.Push("next", "secret")
		for _, object := range []string{secret, "manifests/next"} {
			m.Want(http.StatusOK, "alice", object, m.Agent)
			m.wantClosed(object, m.Nodes...)
			for _, n := range m.Nodes {
				time.Sleep(testfarm.MirrorTagTTL)
				m.limitOnce(object)
				m.wantClosed(object, n)
			}
		}
		m.restrict("alice", testfarm.FarmUser)
		m.refuse(secret)
		m.Want(http.StatusOK, "", m.Push("open", "open"), m.Nodes...)
		m.wantClosed(secret, m.Nodes...)
	})
}

func TestARateLimitBringsNoDeletedTagOfASharedRepositoryBack(t *testing.T) {
	mirrorSharing(t, func(m mirrorFarm, _ string) {
		testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusNotFound, "", testfarm.MirrorTag, m.Agent)
		m.fail(http.StatusTooManyRequests)
		m.wantClosed(testfarm.MirrorTag, m.Nodes...)
		m.Server.Stop()
		m.wantClosed(testfarm.MirrorTag, m.Agent)
	})
}

// The server still shares the repository (P6).
func TestAnOperatorEndsTheSharingOfARepositoryAtOnce(t *testing.T) {
	mirrorSharing(t, func(m mirrorFarm, first string) {
		m.without(m.Agent,
			func() { testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Shared = nil })(&m.Agent.Config) })
		m.wantClosed(testfarm.MirrorTag, m.Agent)
		m.wantClosed(first, m.Agent)
	})
}
