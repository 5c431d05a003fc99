package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// The server that answers for the tag is away while the tag moves, and later while it is deleted. Each time it comes
// back to an outage.
func TestAnOutageTakesNoHostBackToAnOlderTag(t *testing.T) {
	t.Parallel()
	for name, o := range map[string]testfarm.Options{
		"an agent knows":       {Servers: 1, Agents: 1},
		"another server knows": {Servers: 2},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, o)
				away, informed := m.Server, []*testfarm.Node{m.Agent}
				if o.Agents == 0 { // servers believe each other
					away = m.ownerOfLatest()
					informed = m.Nodes
				}
				other := m.Others(away)[0]
				m.publish(m.Nodes...)
				moved := m.Push("latest", "moved")
				time.Sleep(testfarm.MirrorTagTTL)
				m.without(away, func() { m.wantLatest(moved, "", other) })
				end := m.fail(http.StatusTooManyRequests)
				time.Sleep(testfarm.MirrorTagTTL)
				m.wantLatest(moved, "", informed...)

				end()
				testfarm.NoError(t, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
				time.Sleep(testfarm.MirrorTagTTL)
				m.without(away, func() { m.Want(http.StatusNotFound, "", testfarm.MirrorTag, other) })
				m.fail(http.StatusServiceUnavailable)
				m.wantClosed(testfarm.MirrorTag, informed...)
			})
		})
	}
}

func TestAServerWithAnOldListAsksForTheLatestOneInAnOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 2})
		eachPage := func(check func(page string)) {
			for n := range 8 { // each server owns some
				check(fmt.Sprint(mirrorList, "?n=", 10+n))
			}
		}
		m.publish()
		eachPage(func(page string) { m.Want(http.StatusOK, "", page, m.Nodes...) })
		m.Push("added", "")
		time.Sleep(testfarm.MirrorTagTTL)
		m.without(m.Nodes[0], func() { eachPage(func(page string) { m.Want(http.StatusOK, "", page, m.Nodes[1]) }) })
		m.fail(http.StatusTooManyRequests)
		time.Sleep(testfarm.MirrorTagTTL)
		eachPage(func(page string) {
			if r := m.Get(m.Nodes[0], "", page); !bytes.Contains(r.Body, []byte("added")) {
				t.Errorf("GET %s at the limit = %d %s; want the added tag", page, r.Status, r.Body)
			}
		})
	})
}

// The agent learns the later digest only from a stale answer. Then it crashes, and no server is left to remind it (P3).
func TestAStaleDigestSurvivesACrashAndEndsWithTheRateLimit(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		second := m.Push("latest", "second")
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(second, "", m.Server)
		third := m.Push("latest", "third")
		end := m.fail(http.StatusTooManyRequests)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(second, "", m.Agent)

		time.Sleep(2 * time.Second) // a crash may lose the last second
		m.Kill(m.Agent)
		m.without(m.Server, func() {
			m.Agent.Start()
			m.wantLatest(second, "", m.Agent)
		})
		end()
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(third, "", m.Agent)
	})
}

// Anybody can use up the rate limit. The owner of the tag has never seen it before its deletion, but the other server
// has.
func TestARateLimitBringsNoDeletedTagBack(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 2})
		owner := m.ownerOfLatest()
		m.without(owner, func() { m.publish(m.Others(owner)...) })
		testfarm.NoError(t, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusNotFound, "", testfarm.MirrorTag, owner)
		m.fail(http.StatusTooManyRequests)
		m.wantClosed(testfarm.MirrorTag, m.Nodes...)
	})
}

// The server has missed alice's pull, and still knows the tag as public. Somebody uses up the limit for anonymous
// requests (P6).
func TestAStaleAnswerOfAServerOpensNoLaterDigestOfATag(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.publish(m.Agent)
		m.restrict("alice")
		secret := m.Push("latest", "secret")
		time.Sleep(testfarm.MirrorTagTTL)
		m.limitOnce(testfarm.MirrorTag)
		m.wantLatest(public, "", m.Server)
		m.without(m.Server, func() { m.wantLatest(secret, "alice", m.Agent) })
		time.Sleep(testfarm.MirrorTagTTL)
		m.limitOnce(testfarm.MirrorTag)
		m.wantClosed(testfarm.MirrorTag, m.Agent)
	})
}

// After an hour, the upstream must confirm that content is still public. That must not cost a request or a timeout for
// each layer (P3).
func TestOldLayersAreServedWithoutWaitingForTheUpstream(t *testing.T) {
	testsize.Heavy(t)
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		named, unnamed := m.PushBlob("{}"), m.PushBlob("in no manifest")
		m.Want(http.StatusOK, "", named, m.Nodes...)
		m.Want(http.StatusOK, "", unnamed, m.Nodes...)
		time.Sleep(time.Hour)

		before := m.Hub.Stats().Blobs[path.Base(named)]
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)
		m.Want(http.StatusOK, "", named, m.Agent)
		if got := m.Hub.Stats().Blobs[path.Base(named)]; got != before {
			m.T.Errorf("requests for a blob of a public manifest = %+v; want still %+v", got, before)
		}
		m.Hub.MustFault(hub.Fault{Do: hub.Hang})
		for _, n := range m.Nodes {
			if r := m.Get(n, "", unnamed); r.Status != http.StatusOK || r.Took > 3*time.Second {
				m.T.Errorf("GET at %s while the upstream hangs = %d after %v; want 200 within 3 s",
					n.Name(), r.Status, r.Took)
			}
		}
	})
}

// The agent takes the bytes from another agent, but not its word that they are public (P3, P12).
func TestWithoutServersAnAgentWithoutEgressServesWhatServersHaveToldIt(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		inside := m.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		m.Settle()
		known, unknown := m.publish(m.Agent), m.Push("other", "other")
		m.Want(http.StatusOK, "", unknown, m.Agent)
		if got := testfarm.StatusOf(m.T, inside, http.MethodHead, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
			testfarm.AcceptAll...); got != http.StatusOK {
			m.T.Fatalf("HEAD of the tag = %d; want 200", got)
		}
		m.Server.Stop()
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(known, "", inside)
		m.Want(http.StatusServiceUnavailable, "", unknown, inside)
		if got := inside.MustStatus().Upstream.Requests; got != 0 {
			m.T.Errorf("the agent has sent the upstream %d requests; want none", got)
		}
	})
}

// The upstream fails before any host has asked for the tags (P3, P6).
func TestAWarmedTagIsAsOpenAsItsManifest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("latest", "")
		public := testfarm.PutImage(m.T, m.Farm, 1, testfarm.OpenRepo, "latest", 3000)
		for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
			testfarm.WarmAll(m.T, m.Farm, repo+":latest", testfarm.Hour)
		}
		time.Sleep(testfarm.MirrorTagTTL) // until then, nodes repeat the upstream's refusal
		m.fail(http.StatusTooManyRequests)
		for _, n := range m.Nodes {
			if got := testfarm.StatusOf(m.T, n, http.MethodHead, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
				testfarm.AcceptAll...); got == http.StatusOK {
				m.T.Errorf("HEAD of the private tag without a login at %s = 200; want an error", n.Name())
			}
			testfarm.WantStale(m.T, n, testfarm.OpenRepo+"/manifests/latest", public)
		}
	}, testfarm.MirrorCredentials)
}
