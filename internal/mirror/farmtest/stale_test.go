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

// During an outage, a server's outdated digest for a tag must not override newer information on other nodes. Here, the
// server is offline when the tag is moved, and again when it is deleted.
func TestStaleTagNeverRevertsToOlderDigest(t *testing.T) {
	t.Parallel()
	for name, o := range map[string]testfarm.Options{
		"newer record on agent":  {Servers: 1, Agents: 1},
		"newer record on server": {Servers: 2},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				m := startMirrorFarm(t, o)
				owner := m.Server
				upToDate := []*testfarm.Node{m.Agent}
				if o.Agents == 0 { // servers trust each other's records
					owner = m.ownerOfLatest()
					upToDate = m.Nodes
				}
				other := m.Others(owner)[0]

				m.publish(m.Nodes...)
				moved := m.Push("latest", "moved")
				time.Sleep(testfarm.MirrorTagTTL)
				m.whileStopped(owner, func() { m.wantLatest(moved, "", other) })

				end := m.failUpstream(http.StatusTooManyRequests)
				time.Sleep(testfarm.MirrorTagTTL)
				m.wantLatest(moved, "", upToDate...)

				end()
				testfarm.NoError(t, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
				time.Sleep(testfarm.MirrorTagTTL)
				m.whileStopped(owner, func() { m.Want(http.StatusNotFound, "", testfarm.MirrorTag, other) })

				m.failUpstream(http.StatusServiceUnavailable)
				m.wantAnonymousError(testfarm.MirrorTag, upToDate...)
			})
		})
	}
}

// During an outage, a server with an outdated tag list fetches the newer list from another server.
func TestStaleTagListRefreshedFromOtherServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 2})
		eachPage := func(check func(page string)) {
			for n := range 8 { // use enough pages for each server to own some
				check(fmt.Sprint(tagList, "?n=", 10+n))
			}
		}

		m.publish()
		eachPage(func(page string) { m.Want(http.StatusOK, "", page, m.Nodes...) })

		m.Push("added", "")
		time.Sleep(testfarm.MirrorTagTTL)
		m.whileStopped(m.Nodes[0], func() {
			eachPage(func(page string) { m.Want(http.StatusOK, "", page, m.Nodes[1]) })
		})

		m.failUpstream(http.StatusTooManyRequests)
		time.Sleep(testfarm.MirrorTagTTL)
		eachPage(func(page string) {
			if r := m.Get(m.Nodes[0], "", page); !bytes.Contains(r.Body, []byte("added")) {
				t.Errorf("GET %s while rate limited = %d %s; want a list that includes the added tag",
					page, r.Status, r.Body)
			}
		})
	})
}

// While the upstream is rate limiting, an agent gets a tag's last known digest from a server and saves it to disk. The
// agent still serves that digest after a crash, and refreshes the tag once the limit is lifted (P3).
func TestStaleTagSurvivesAgentCrash(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		second := m.Push("latest", "second")
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(second, "", m.Server)

		third := m.Push("latest", "third")
		end := m.failUpstream(http.StatusTooManyRequests)
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(second, "", m.Agent)

		time.Sleep(2 * time.Second) // a crash may lose records that were written in the last second
		m.Kill(m.Agent)
		m.whileStopped(m.Server, func() {
			m.Agent.Start()
			m.wantLatest(second, "", m.Agent)
		})

		end()
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(third, "", m.Agent)
	})
}

// Any client can exhaust the rate limit, so doing so must not restore a deleted tag. Here, only the tag's owner has
// seen the deletion, and only the other server has cached the tag.
func TestRateLimitDoesNotRestoreDeletedTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 2})
		owner := m.ownerOfLatest()
		m.whileStopped(owner, func() { m.publish(m.Others(owner)...) })

		testfarm.NoError(t, m.Hub.DeleteTag(testfarm.SecretRepo, "latest"))
		time.Sleep(testfarm.MirrorTagTTL)
		m.Want(http.StatusNotFound, "", testfarm.MirrorTag, owner)

		m.failUpstream(http.StatusTooManyRequests)
		m.wantAnonymousError(testfarm.MirrorTag, m.Nodes...)
	})
}

// An agent must not reveal a tag's new, private digest to anonymous clients, even if a server that missed the change
// and is now rate limited reports that the tag is public (P6).
func TestStaleTagDoesNotExposePrivateDigest(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		public := m.publish(m.Agent)
		m.restrict("alice")
		secret := m.Push("latest", "secret")

		time.Sleep(testfarm.MirrorTagTTL)
		m.rateLimitOnce(testfarm.MirrorTag)
		m.wantLatest(public, "", m.Server)

		m.whileStopped(m.Server, func() { m.wantLatest(secret, "alice", m.Agent) })
		time.Sleep(testfarm.MirrorTagTTL)
		m.rateLimitOnce(testfarm.MirrorTag)
		m.wantAnonymousError(testfarm.MirrorTag, m.Agent)
	})
}

// Cached layers are served promptly even when the hourly check that they are still public is due. The check must not
// add an upstream request or a timeout for each layer (P3).
func TestStaleLayersServedWithoutDelay(t *testing.T) {
	testsize.Heavy(t)
	inMirrorFarm(t, func(m mirrorFarm) {
		m.publish(m.Agent)
		referenced := m.PushBlob("{}")
		unreferenced := m.PushBlob("in no manifest")
		m.Want(http.StatusOK, "", referenced, m.Nodes...)
		m.Want(http.StatusOK, "", unreferenced, m.Nodes...)
		time.Sleep(time.Hour)

		before := m.Hub.Stats().Blobs[path.Base(referenced)]
		m.Want(http.StatusOK, "", testfarm.MirrorTag, m.Agent)
		m.Want(http.StatusOK, "", referenced, m.Agent)
		if got := m.Hub.Stats().Blobs[path.Base(referenced)]; got != before {
			m.T.Errorf("upstream requests for a blob in a public manifest = %+v; want %+v (unchanged)", got, before)
		}

		m.Hub.MustFault(hub.Fault{Do: hub.Hang})
		for _, n := range m.Nodes {
			if r := m.Get(n, "", unreferenced); r.Status != http.StatusOK || r.Took > 3*time.Second {
				m.T.Errorf("GET at %s while the upstream hangs = %d after %v; want 200 within 3s",
					n.Name(), r.Status, r.Took)
			}
		}
	})
}

// While the servers are down, an agent without egress can fetch content from another agent, but serves it only if a
// server has previously confirmed that it is public (P3, P12).
func TestAgentWithoutEgressTrustsOnlyServers(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		noEgress := m.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		m.Settle()

		known := m.publish(m.Agent)
		unknown := m.Push("other", "other")
		m.Want(http.StatusOK, "", unknown, m.Agent)
		got := testfarm.StatusOf(m.T, noEgress, http.MethodHead, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
			testfarm.AcceptAll...)
		if got != http.StatusOK {
			m.T.Fatalf("HEAD of the tag = %d; want 200", got)
		}

		m.Server.Stop()
		time.Sleep(testfarm.MirrorTagTTL)
		m.wantLatest(known, "", noEgress)
		m.Want(http.StatusServiceUnavailable, "", unknown, noEgress)
		if got := noEgress.MustStatus().Upstream.Requests; got != 0 {
			m.T.Errorf("agent sent %d upstream requests; want 0", got)
		}
	})
}

// The upstream fails after two tags are warmed but before any client requests them. Anonymous clients must get the
// public tag but not the private tag (P3, P6).
func TestWarmedTagsKeepAccessRulesDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Push("latest", "")
		public := testfarm.PutImage(m.T, m.Farm, 1, testfarm.OpenRepo, "latest", 3000)
		for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
			testfarm.WarmAll(m.T, m.Farm, repo+":latest", testfarm.Hour)
		}

		time.Sleep(testfarm.MirrorTagTTL) // let the cached denial expire
		m.failUpstream(http.StatusTooManyRequests)
		for _, n := range m.Nodes {
			got := testfarm.StatusOf(m.T, n, http.MethodHead, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
				testfarm.AcceptAll...)
			if got == http.StatusOK {
				m.T.Errorf("anonymous HEAD of the private tag at %s = 200; want an error status", n.Name())
			}
			testfarm.WantStale(m.T, n, testfarm.OpenRepo+"/manifests/latest", public)
		}
	}, testfarm.MirrorCredentials)
}
