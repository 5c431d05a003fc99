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

// withSharedRepo runs test in a farm that shares all repositories that its credentials can read, after pulling the tag
// "latest" through the agent. It runs test twice: the upstream rejects unauthorized requests with either 401 or 404.
func withSharedRepo(t *testing.T, test func(m mirrorFarm, first string)) {
	t.Helper()
	t.Parallel()
	for name, hide := range map[string]bool{"denied": false, "hidden": true} {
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

// After the farm's credentials lose access to a shared repository, new content that a user pulls must stay private,
// even on an agent that has not noticed the change yet (P6).
func TestSharedRepoHidesNewContentAfterFarmLosesAccess(t *testing.T) {
	withSharedRepo(t, func(m mirrorFarm, first string) {
		m.restrict("alice")
		secret := m.Push("latest", "secret")
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(secret, "alice", m.Server)

		m.whileStopped(m.Server, func() {
			defer m.failUpstream(http.StatusTooManyRequests)()
			m.wantLatest(first, "", m.Agent)
			m.wantAnonymousError(secret, m.Agent)
		})

		time.Sleep(testfarm.MirrorTagTTL)
		m.wantAnonymousError(secret, m.Agent, m.Server)
		m.wantAnonymousError(testfarm.MirrorTag, m.Agent, m.Server)
	})
}

// A manifest that the server could read only with alice's token must stay private, even during a rate limit or if the
// farm can read other manifests in the same shared repository (P6).
func TestSharedRepoHidesManifestsThatFarmCannotRead(t *testing.T) {
	withSharedRepo(t, func(m mirrorFarm, _ string) {
		m.restrict("alice")
		secret := m.Push("next", "secret")

		for _, object := range []string{secret, "manifests/next"} {
			m.Want(http.StatusOK, "alice", object, m.Agent)
			m.wantAnonymousError(object, m.Nodes...)
			for _, n := range m.Nodes {
				time.Sleep(testfarm.MirrorTagTTL)
				m.rateLimitOnce(object)
				m.wantAnonymousError(object, n)
			}
		}

		m.restrict("alice", testfarm.FarmUser)
		m.deny(secret)
		m.Want(http.StatusOK, "", m.Push("open", "open"), m.Nodes...)
		m.wantAnonymousError(secret, m.Nodes...)
	})
}

func TestRateLimitDoesNotRestoreDeletedSharedTag(t *testing.T) {
	withSharedRepo(t, func(m mirrorFarm, _ string) {
		testfarm.NoError(m.T, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusNotFound, "", testfarm.MirrorTag, m.Agent)

		m.failUpstream(http.StatusTooManyRequests)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)

		m.Server.Stop()
		m.wantAnonymousError(testfarm.MirrorTag, m.Agent)
	})
}

// An agent stops sharing a repository as soon as it is reconfigured, even if the server still shares it (P6).
func TestSharedRepoCanBeUnsharedOnOneNode(t *testing.T) {
	withSharedRepo(t, func(m mirrorFarm, first string) {
		m.whileStopped(m.Agent,
			func() { testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Shared = nil })(&m.Agent.Config) })
		m.wantAnonymousError(testfarm.MirrorTag, m.Agent)
		m.wantAnonymousError(first, m.Agent)
	})
}
