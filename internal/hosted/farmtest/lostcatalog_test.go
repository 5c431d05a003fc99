package farmtest

import (
	"bytes"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// replaceAllServers kills the servers at the same time, and starts as many new ones with empty disks.
func replaceAllServers(f *testfarm.Farm) {
	swapServers(f)
	time.Sleep(100 * time.Second) // the new servers found a catalog, and gossip gives up the old ones
}

func swapServers(f *testfarm.Farm) {
	old := f.Servers()
	f.Kill(old...)
	for _, n := range old {
		f.Remove(n)
	}
	for range old {
		f.Add(nil)
	}
}

// wantLost checks that no node takes or resolves hosted names, and that the operator is told what to do.
func wantLost(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	for _, n := range f.Nodes {
		if got := testfarm.PushAs(t, n, "", "", "team/app"); got != http.StatusServiceUnavailable {
			t.Errorf("an anonymous push at %s = %d; want 503", n.Name(), got)
		}
		r := n.Request(t.Context(), http.MethodGet, "/v2/farm.internal/team/app/manifests/latest",
			testfarm.AcceptAll...)
		if r.Status != http.StatusServiceUnavailable || !bytes.Contains(r.Body, []byte("lost its catalog")) {
			t.Errorf("a hosted tag at %s = %d %s; want 503 with the reason", n.Name(), r.Status, r.Body)
		}
	}
	server := f.Servers()[0].Admin()
	s, err := server.Status(t.Context(), 5*time.Second)
	for _, advice := range []string{"catalog restore [FILE]", "catalog restore --empty"} {
		if err != nil || !s.Degraded || !strings.Contains(s.Summary, advice) {
			t.Errorf("status = %q, degraded %v, %v; want it degraded, with %q", s.Summary, s.Degraded, err, advice)
		}
	}
	if _, err := server.BackUpCatalog(t.Context(), &bytes.Buffer{}); err == nil {
		t.Error("a backup of the empty catalog worked, and could overwrite a good one")
	}
}

// Pins outlive the loss of all servers (P7).
func TestNewServersOpenNoRegistryWhileAHostRemembersTheCatalog(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		pinned := testfarm.PutImage(t, f, 8300, testfarm.Web, "stable", 4000)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		var backup bytes.Buffer
		if _, err := f.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		testfarm.PutImage(t, f, 8301, testfarm.Web, "stable", 4000)

		replaceAllServers(f)
		for _, n := range f.Agents() {
			n.Stop()
		}
		time.Sleep(time.Minute)
		if got := testfarm.PushAs(t, f.Servers()[0], "", "", "team/app"); got != http.StatusServiceUnavailable {
			t.Errorf("an anonymous push while the agents reboot = %d; want 503", got)
		}
		for _, n := range f.Agents() {
			n.Start()
		}
		time.Sleep(2 * time.Minute) // the upstream's old answer has expired
		wantLost(t, f)
		testfarm.WantStable(t, pinned, f.Agents()...)
		other := testfarm.PutImage(t, f, 8302, "library/other", "1", 4000)
		for _, n := range f.Nodes {
			if err := n.Pull(t.Context(), "library/other", other.Layers[0].Digest); err != nil {
				t.Errorf("a pull from the upstream at %s: %v", n.Name(), err)
			}
		}

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
		testfarm.WantStable(t, pinned, f.Nodes...)
		for _, n := range f.Nodes {
			f.AwaitReady(n)
		}
	})
}

// Agents look for new servers long before gossip has given up the old ones.
func TestNewServersLearnOfTheLostCatalogWithinSeconds(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		for _, n := range f.Agents() { // their next regular look at the seeds is then 30 s away
			n.Restart()
		}
		time.Sleep(2 * time.Second)
		swapServers(f)
		time.Sleep(10 * time.Second)
		if got := testfarm.PushAs(t, f.Servers()[0], "", "", "team/app"); got != http.StatusServiceUnavailable {
			t.Errorf("an anonymous push 10 s after the loss of all servers = %d; want 503", got)
		}
	})
}

func TestHostsThatReturnAfterAnEmptyStartLockNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		oldServer, awayAgent := f.Servers()[0], f.Agents()[0]
		awayAgent.Stop()
		f.Remove(awayAgent)
		replaceAllServers(f)
		wantLost(t, f)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Empty: true})
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
		for _, n := range []*testfarm.Node{oldServer, awayAgent} {
			f.Nodes = append(f.Nodes, n)
			n.Start()
		}
		for range 30 {
			if got := testfarm.PushAs(t, f.Nodes[0], "", "", "team/app"); got != http.StatusCreated {
				t.Fatalf("a push while old hosts return = %d; want 201", got)
			}
			time.Sleep(time.Second)
		}
		f.SettleCatalog(f.Nodes...)
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

func TestOneServerWithItsDataIsEnoughForARestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		old := f.Servers()[0]
		replaceAllServers(f)
		f.Nodes = append(f.Nodes, old)
		old.Start()
		// A follower of the empty catalog must first notice that its leader has left.
		time.Sleep(time.Minute)
		testfarm.WantAnonymousPushes(t, f,
			http.StatusUnauthorized) // without a quorum, by the rights that the old server has

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

// P13.
func TestAFarmThatNoUserHasWrittenToNeedsNoCommandForNewServers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.WantStable(t, testfarm.PutImage(t, f, 8310, testfarm.Web, "stable", 4000), f.Nodes...)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		time.Sleep(time.Minute)
		replaceAllServers(f)
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

func TestNewTokensOpenNoRegistryBeforeTheRestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(time.Second)
		stolen := f.Servers()[0]
		f.Kill(stolen)
		f.Remove(stolen)
		f.NewTokens()
		for _, n := range slices.Clone(f.Nodes) {
			if n.IsServer() {
				n.ChangeToken(f.ServerToken)
			} else {
				n.ChangeToken(f.AgentToken)
			}
		}
		fresh := f.Add(nil)
		for range 200 {
			if got := testfarm.PushAs(t, fresh, "", "", "team/app"); got != http.StatusServiceUnavailable {
				t.Fatalf("an anonymous push while the new farm forms = %d; want 503", got)
			}
			time.Sleep(100 * time.Millisecond)
		}
		wantLost(t, f)
		testfarm.WantStable(t, testfarm.PutImage(t, f, 8320, testfarm.Web, "stable", 4000), f.Nodes...)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

func TestAgentsRememberTheCatalogOfTheOnlyServerAfterItsTheft(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		stolen, agent := f.Nodes[0], f.Nodes[1]
		testfarm.SetUser(t, f, stolen, "alice", "a")
		time.Sleep(10 * time.Second)
		f.Kill(stolen)
		f.Remove(stolen)
		f.NewTokens()
		f.Add(func(c *node.Config) { c.Catalog.Expect = 1 })
		agent.ChangeToken(f.AgentToken)
		time.Sleep(time.Minute)
		wantLost(t, f)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Empty: true})
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

func TestANewServerThatIsCutOffCannotReplaceAHealthyCatalog(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		old := f.Servers()
		agent := f.Agents()[0]
		host := f.AddHost()
		for _, n := range old {
			f.Network.Partition(host, n.Host)
		}
		old[2].Stop()
		fresh := f.Replace(old[2], host, func(c *node.Config) { c.Gossip.Seeds = []string{agent.GossipAddress()} })
		time.Sleep(time.Minute)
		if s, err := fresh.Catalog(); err != nil || s.State != adminapi.CatalogWaiting {
			t.Errorf("state = %q, %v; want %q", s.State, err, adminapi.CatalogWaiting)
		}
		_, err := fresh.Admin().RestoreCatalog(t.Context(), adminapi.Restore{Empty: true})
		if err == nil || !strings.Contains(err.Error(), "is unreachable") {
			t.Errorf("restore = %v; want a refusal, because a server does not answer", err)
		}
		f.Network.Heal()
		f.AwaitReady(fresh)
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

func TestStatusNamesAnOldHostThatClosesAFarmInUse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		old := f.Agents()[0]
		old.Stop()
		f.Remove(old)
		replaceAllServers(f)
		testfarm.SetUser(t, f, f.Nodes[0], "bob", "b")
		f.Nodes = append(f.Nodes, old)
		old.Start()
		time.Sleep(time.Minute)
		s, err := f.Nodes[0].Admin().Status(t.Context(), 5*time.Second)
		if err != nil || !strings.Contains(s.Summary, "previously used a different catalog") ||
			!strings.Contains(s.Summary, "restore --force") {
			t.Errorf("status = %q, %v; want the host, and the advice restore --force", s.Summary, err)
		}

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Force: true})
		if got := testfarm.PushAs(t, old, "bob", "b", "team/app"); got != http.StatusCreated {
			t.Errorf("a push by a user of the catalog in use = %d; want 201", got)
		}
	})
}

func TestAgentsFindNewServersBeforeTheseTakeAPush(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)
		old := f.Servers()
		for _, n := range old {
			n.Stop()
			f.Remove(n)
		}
		time.Sleep(5 * time.Second)
		for range old {
			f.Add(nil)
		}
		for range 200 {
			if got := testfarm.PushAs(t, f.Servers()[0], "", "", "team/app"); got != http.StatusServiceUnavailable {
				t.Fatalf("an anonymous push while the new servers start = %d; want 503", got)
			}
			time.Sleep(100 * time.Millisecond)
		}
		wantLost(t, f)
	})
}
