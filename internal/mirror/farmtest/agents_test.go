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

// Agents read blobs from the upstream for all others. Their word that the repository has a blob does not count, so a
// server may ask the upstream for that (P1).
func TestAgentsCostTheUpstreamNoSecondPull(t *testing.T) {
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
		if gets, heads := after.ManifestGets-before.ManifestGets, after.ManifestHeads-before.ManifestHeads; gets != 1 ||
			heads > 1 {
			t.Errorf("4 nodes pulling an image at once cost %d manifest GETs and %d HEADs; want 1 and at most 1",
				gets, heads)
		}
		for _, layer := range i.Layers {
			if got := testfarm.UpstreamBytes(f, layer.Digest); got != layer.Size {
				t.Errorf("%d bytes of a layer of %d crossed; want each once", got, layer.Size)
			}
			if got := after.Blobs[layer.Digest.String()].Heads; got > 1 {
				t.Errorf("the upstream was asked %d times whether it has a layer; want once at most", got)
			}
		}
	})
}

func TestAnAgentWithoutEgressPullsManyImagesThroughOneServer(t *testing.T) {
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
			t.Errorf("the agent has sent the upstream %d requests; want none", got)
		}
	})
}

// The agents have not heard yet that the servers are gone (P1, P3).
func TestWithAllServersDownAgentsPullAndFetchEachBlobOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 3})
		agents := f.Agents()
		inside := f.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		f.Settle()
		known := testfarm.PutImage(t, f, 6400, "library/known", "latest", mib, 3000)
		if err := testfarm.PullImage(t.Context(), inside, "library/known", "latest"); err != nil {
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
				t.Errorf("%d bytes of a blob of %d crossed; want each once", got, b.Size)
			}
		}
		if err := testfarm.PullImage(t.Context(), inside, "library/known", known.Digest.String()); err != nil {
			t.Errorf("pull of a known digest without egress: %v", err)
		}
		// Only agents could say that the new image is public.
		if got := testfarm.StatusOf(t, inside, http.MethodGet, "library/new/manifests/"+i.Digest.String(),
			testfarm.AcceptAll...); got != http.StatusServiceUnavailable {
			t.Errorf("GET of a new digest without egress = %d; want 503", got)
		}
	})
}

func TestStatusSaysWhenNoServerHasAccessToTheUpstreams(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			if i == 0 {
				c.Egress = node.EgressNo
			}
		}})
		testfarm.PutImage(t, f, 6410, "library/app", "latest", mib)
		if err := testfarm.PullImage(t.Context(), f.Nodes[1], "library/app", "latest"); err != nil {
			t.Errorf("pull at the agent, which has egress: %v", err)
		}
		warns := func() bool {
			s, err := f.Nodes[1].Admin().Status(t.Context(), 5*time.Second)
			return err == nil && slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Degrades && strings.HasPrefix(w.Text, "no server has access")
			})
		}
		f.Eventually("the warning", warns)
		f.Add(func(c *node.Config) { c.Egress = node.EgressYes })
		f.Eventually("the end of the warning", func() bool { return !warns() })
	})
}

// An agent has no replica of the catalog. It gets pins and the list of hosted images from servers (P7).
func TestAnAgentFollowsPinsAndListsImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		agent := f.Nodes[1]
		pinned := testfarm.PutImage(t, f, 6420, testfarm.Web, "stable", 3000)
		testfarm.HostedAt(t, f.Nodes[0], "other/app").Small(6421, "1")
		if failed := testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable,
			imageapi.Request{}).Failed; len(failed) > 0 {
			t.Errorf("the pin has not reached %+v", failed)
		}
		testfarm.PutImage(t, f, 6422, testfarm.Web, "stable", 3000)
		testfarm.WantStable(t, pinned, agent)

		r, err := agent.Admin().RunImageCommand(t.Context(), imageapi.List, imageapi.Request{})
		if err != nil || len(r.Images) != 2 || len(r.Pins) != 1 {
			t.Errorf("the list on the agent = %+v, %v; want the pinned and the hosted image", r, err)
		}
	})
}

func TestAnIdleAgentDoesNotReadThePlanButNoticesAnOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		agent := f.Nodes[1]
		testfarm.PutImage(t, f, 6430, testfarm.Web, "stable", 3000)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		f.Eventually("the agent asks nothing for longer than a plan stays fresh", func() bool {
			const reads = "p2pd_catalog_request_seconds_count"
			before := agent.Metric(reads)
			time.Sleep(agent.Config.Rollout.PollInterval + time.Second)
			return agent.Metric(reads) == before
		})
		f.Nodes[0].Stop()
		f.Eventually("the agent says that its pins may be out of date", func() bool {
			return strings.Contains(fmt.Sprint(agent.MustStatus().Alarms), "pins may be out of date")
		})
	})
}

func TestQueriesToTheFarmPassThroughAgents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4, Change: func(i int, c *node.Config) {
			c.Peers.MaxDirect = 1
		}})
		testfarm.PutImage(t, f, 6440, testfarm.Web, "stable", 3000)
		q := imageapi.Request{TTLSeconds: 600, MinHostsPercent: 100}
		name := testfarm.Operate(t, f, imageapi.Warm, testfarm.WebStable, q).Images[0].Name.String()
		f.Eventually("all hosts are ready", func() bool {
			return testfarm.Operate(t, f, imageapi.Progress, name, q).Ready() == 5
		})
		if r := testfarm.Operate(t, f, imageapi.Inspect, testfarm.WebStable,
			imageapi.Request{}); len(r.Images[0].Hosts) != 5 {
			t.Errorf("inspect names the hosts %v; want all 5", r.Images[0].Hosts)
		}
		s, err := f.Nodes[0].Admin().Status(t.Context(), 25*time.Second)
		if err != nil || s.Totals.Answered != 5 || s.Degraded {
			t.Errorf("Status() = %q with %d answers, %v; want 5 healthy members", s.Summary, s.Totals.Answered, err)
		}
	})
}

func TestAHostWithoutEgressSendsNoPasswordToTheUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Hub: hub.Config{Basic: true}})
		inside := m.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		m.Settle()
		m.Push("latest", "private")
		r := inside.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/"+testfarm.MirrorTag,
			"Authorization", testfarm.BasicAuth("alice:a-pass"))
		if r.Status != http.StatusServiceUnavailable || !strings.Contains(string(r.Body), "shared") {
			t.Errorf("GET with a password = %d %s; want 503 with the advice to share", r.Status, r.Body)
		}
		if requests, ok := m.Hub.Stats().ByUser["alice"]; ok {
			t.Errorf("the upstream got %+v from alice; want nothing", requests)
		}
	})
}

func TestAHostWithoutEgressAsksForANewTokenByItself(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.without(m.Agent, func() { m.Agent.Config.Egress = node.EgressNo })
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
