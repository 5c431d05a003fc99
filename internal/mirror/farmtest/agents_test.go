package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const mib = 1 << 20

// Each blob is downloaded once, even if an agent downloads it for the farm. Servers do not trust an agent's claim that
// a repository contains a blob, so they may verify it with one HEAD request (P1).
func TestAgentsCauseNoDuplicateDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 2})
		i := testfarm.PutImage(t, f, 6000, "library/shared", "latest", mib, mib, mib, mib, mib, mib, mib, mib)

		before := f.Hub.Stats()
		var pulls []func() error
		for _, n := range f.Nodes {
			pulls = append(pulls, func() error {
				return testfarm.PullImage(t.Context(), n, "library/shared", "latest")
			})
		}
		testfarm.Concurrently(t, pulls...)

		after := f.Hub.Stats()
		gets := after.ManifestGets - before.ManifestGets
		heads := after.ManifestHeads - before.ManifestHeads
		if gets != 1 || heads > 1 {
			t.Errorf("4 concurrent pulls caused %d manifest GETs and %d HEADs; want 1 and at most 1",
				gets, heads)
		}

		for _, layer := range i.Layers {
			if got := testfarm.UpstreamBytes(f, layer.Digest); got != layer.Size {
				t.Errorf("upstream sent %d bytes of a layer; want %d", got, layer.Size)
			}
			if got := after.Blobs[layer.Digest.String()].Heads; got > 1 {
				t.Errorf("upstream received %d HEAD requests for a layer; want at most 1", got)
			}
		}
	})
}

func TestAgentWithoutEgressPullsManyImages(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		agent := f.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		f.Settle()

		for k := range uint64(60) {
			repo := fmt.Sprint("library/small-", k)
			testfarm.PutImage(t, f, 6300+k, repo, "latest", 3000)
			if err := testfarm.PullImage(t.Context(), agent, repo, "latest"); err != nil {
				t.Fatalf("pull of image %d: %v", k+1, err)
			}
		}

		if got := agent.MustStatus().Upstream.Requests; got != 0 {
			t.Errorf("agent sent %d upstream requests; want 0", got)
		}
	})
}

// Agents can pull and still download each blob only once, even before they detect that all servers are down (P1, P3).
func TestAgentsPullWhileServersAreDown(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 3})
		agents := f.Agents()
		noEgress := f.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		f.Settle()

		known := testfarm.PutImage(t, f, 6400, "library/known", "latest", mib, 3000)
		if err := testfarm.PullImage(t.Context(), noEgress, "library/known", "latest"); err != nil {
			t.Fatal(err)
		}

		for _, n := range f.Servers() {
			n.Stop()
		}

		i := testfarm.PutImage(t, f, 6401, "library/new", "latest", mib, mib, mib, mib, mib, 3000)
		var pulls []func() error
		for _, n := range agents {
			pulls = append(pulls, func() error { return testfarm.PullImage(t.Context(), n, "library/new", "latest") })
		}
		testfarm.Concurrently(t, pulls...)

		for _, b := range i.Blobs() {
			if got := testfarm.UpstreamBytes(f, b.Digest); got != b.Size {
				t.Errorf("upstream sent %d bytes of a blob; want %d", got, b.Size)
			}
		}

		if err := testfarm.PullImage(t.Context(), noEgress, "library/known", known.Digest.String()); err != nil {
			t.Errorf("pull of a known digest without egress: %v", err)
		}

		// Only other agents could confirm that the new image is public, and agents are not trusted.
		got := testfarm.StatusOf(t, noEgress, http.MethodGet, "library/new/manifests/"+i.Digest.String(),
			testfarm.AcceptAll...)
		if got != http.StatusServiceUnavailable {
			t.Errorf("GET of a new digest without egress = %d; want 503", got)
		}
	})
}

func TestStatusWarnsIfNoServerHasEgress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			if i == 0 {
				c.Egress = node.EgressNo
			}
		}})

		testfarm.PutImage(t, f, 6410, "library/app", "latest", mib)
		if err := testfarm.PullImage(t.Context(), f.Nodes[1], "library/app", "latest"); err != nil {
			t.Errorf("pull through the agent with egress: %v", err)
		}

		warns := func() bool {
			s, err := f.Nodes[1].Admin().Status(t.Context(), 5*time.Second)
			return err == nil && slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Degrades && strings.HasPrefix(w.Text, "no server has access")
			})
		}
		f.Eventually("the egress warning to appear", warns)

		f.Add(func(c *node.Config) { c.Egress = node.EgressYes })
		f.Eventually("the egress warning to clear", func() bool { return !warns() })
	})
}

// An agent has no replica of the catalog. It gets pins and the list of hosted images from servers (P7).
func TestAgentGetsPinsAndImageListFromServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		agent := f.Nodes[1]
		pinned := testfarm.PutImage(t, f, 6420, testfarm.Web, "stable", 3000)
		testfarm.HostedAt(t, f.Nodes[0], "other/app").PushSmallImage(6421, "1")

		failed := testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{}).Failed
		if len(failed) > 0 {
			t.Errorf("SetPin failed on %+v; want no failures", failed)
		}

		testfarm.PutImage(t, f, 6422, testfarm.Web, "stable", 3000)
		testfarm.WantStable(t, pinned, agent)

		r, err := agent.Admin().RunImageCommand(t.Context(), imageapi.List, imageapi.Request{})
		if err != nil || len(r.Images) != 2 || len(r.Pins) != 1 {
			t.Errorf("List on the agent = %+v, %v; want 2 images and 1 pin", r, err)
		}
	})
}

// An idle agent stops polling the catalog for the rollout plan, but still raises an alarm if the server goes down.
func TestAgentDetectsServerOutageWhileIdle(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		agent := f.Nodes[1]
		testfarm.PutImage(t, f, 6430, testfarm.Web, "stable", 3000)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})

		f.Eventually("the agent to stop polling the catalog", func() bool {
			const reads = "p2pd_catalog_request_seconds_count"
			before := agent.Metric(reads)
			time.Sleep(agent.Config.Rollout.PollInterval + time.Second)
			return agent.Metric(reads) == before
		})

		f.Nodes[0].Stop()
		f.Eventually("the agent to report that its pins may be out of date", func() bool {
			return strings.Contains(fmt.Sprint(agent.MustStatus().Alarms), "pins may be out of date")
		})
	})
}

func TestQueriesReachAllHostsViaRelayingAgents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4, Change: func(i int, c *node.Config) {
			c.Peers.MaxDirect = 1
		}})
		testfarm.PutImage(t, f, 6440, testfarm.Web, "stable", 3000)

		q := imageapi.Request{TTLSeconds: 600, MinHostsPercent: 100}
		name := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q).Images[0].Name.String()
		f.Eventually("all hosts to become ready", func() bool {
			return testfarm.RunImageCommand(t, f, imageapi.Progress, name, q).Ready() == 5
		})

		r := testfarm.RunImageCommand(t, f, imageapi.Inspect, testfarm.WebStable, imageapi.Request{})
		if len(r.Images[0].Hosts) != 5 {
			t.Errorf("Inspect returned hosts %v; want all 5", r.Images[0].Hosts)
		}

		s, err := f.Nodes[0].Admin().Status(t.Context(), 25*time.Second)
		if err != nil || s.Totals.Answered != 5 || s.Degraded {
			t.Errorf("Status() = %q with %d responses, %v; want 5 healthy members", s.Summary, s.Totals.Answered, err)
		}
	})
}

func TestAgentWithoutEgressDoesNotForwardPassword(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Hub: hub.Config{Basic: true}})
		noEgress := m.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		m.Settle()
		m.Push("latest", "private")

		r := noEgress.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
			"Authorization", testfarm.BasicAuth("alice:a-pass"))
		if r.Status != http.StatusServiceUnavailable || !strings.Contains(string(r.Body), "shared") {
			t.Errorf("GET with a password = %d %s; want 503 with a hint to share the repository", r.Status, r.Body)
		}
		if requests, ok := m.Hub.Stats().ByUser["alice"]; ok {
			t.Errorf("upstream requests as alice = %+v; want none", requests)
		}
	})
}

func TestAgentWithoutEgressRejectsExpiredToken(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.whileStopped(m.Agent, func() { m.Agent.Config.Egress = node.EgressNo })
		m.Push("latest", "private")
		expired := testfarm.BearerOf(m.T, m.Farm, "alice", testfarm.SecretRepo)
		time.Sleep(6 * time.Minute)

		r := m.Agent.Request(m.T.Context(), http.MethodGet, testfarm.SecretRepo+"/"+testfarm.MirrorTag, expired...)
		if r.Status != http.StatusUnauthorized {
			m.T.Errorf("GET with an expired token = %d %s; want 401", r.Status, r.Body)
		}

		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Agent)
	})
}
