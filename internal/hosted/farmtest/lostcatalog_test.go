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
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// replaceAllServers kills all servers simultaneously, starts replacements with empty disks, and waits for the farm to
// settle.
func replaceAllServers(f *testfarm.Farm) {
	swapServers(f)
	// Wait for the new servers to bootstrap a catalog and for gossip to declare the old servers dead.
	time.Sleep(100 * time.Second)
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

// wantCatalogLost checks that all nodes reject pushes and hosted tag lookups, and that the status explains how to
// restore the catalog.
func wantCatalogLost(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	for _, n := range f.Nodes {
		if got := testfarm.PushAs(t, n, "", "", "team/app"); got != http.StatusServiceUnavailable {
			t.Errorf("anonymous push to %s = %d; want 503", n.Name(), got)
		}

		r := n.Request(t.Context(), http.MethodGet, "/v2/farm.internal/team/app/manifests/latest",
			testfarm.AcceptAll...)
		if r.Status != http.StatusServiceUnavailable || !bytes.Contains(r.Body, []byte("lost its catalog")) {
			t.Errorf(`GET hosted tag on %s = %d %s; want 503 containing "lost its catalog"`, n.Name(), r.Status, r.Body)
		}
	}

	server := f.Servers()[0].Admin()
	s, err := server.Status(t.Context(), 5*time.Second)
	for _, advice := range []string{"catalog restore [FILE]", "catalog restore --empty"} {
		if err != nil || !s.Degraded || !strings.Contains(s.Summary, advice) {
			t.Errorf("Status() = %q (degraded: %v), %v; want a degraded status containing %q",
				s.Summary, s.Degraded, err, advice)
		}
	}

	_, err = server.BackUpCatalog(t.Context(), &bytes.Buffer{})
	if err == nil || !strings.Contains(err.Error(), "catalog lost") {
		t.Errorf(`BackUpCatalog() = %v; want an error containing "catalog lost"`, err)
	}
}

// If all servers are replaced but an agent remembers the old catalog, hosted repositories remain unavailable until the
// catalog is restored. Pins survive the loss of all servers (P7).
func TestCatalogLossBlocksPushesAndKeepsPins(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		pinned := testfarm.PutImage(t, f, 8300, testfarm.Web, "stable", 4000)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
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
			t.Errorf("anonymous push while the agents are stopped = %d; want 503", got)
		}

		for _, n := range f.Agents() {
			n.Start()
		}
		time.Sleep(2 * time.Minute) // let the cached upstream tag expire
		wantCatalogLost(t, f)
		testfarm.WantStable(t, pinned, f.Agents()...)

		other := testfarm.PutImage(t, f, 8302, "library/other", "1", 4000)
		for _, n := range f.Nodes {
			if err := n.Pull(t.Context(), "library/other", other.Layers[0].Digest); err != nil {
				t.Errorf("pulling an upstream layer through %s: %v", n.Name(), err)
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

// Replacement servers must learn within seconds that a catalog was lost, because agents contact them without waiting
// for gossip to declare the old servers dead.
func TestCatalogLossDetectedWithinSeconds(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)

		// Restart the agents so that their next periodic seed lookup is 30 seconds away.
		for _, n := range f.Agents() {
			n.Restart()
		}
		time.Sleep(2 * time.Second)

		swapServers(f)
		time.Sleep(10 * time.Second)
		if got := testfarm.PushAs(t, f.Servers()[0], "", "", "team/app"); got != http.StatusServiceUnavailable {
			t.Errorf("anonymous push 10s after losing all servers = %d; want 503", got)
		}
	})
}

// After an operator restores an empty catalog, returning hosts that remember the old catalog do not block pushes.
func TestRestoreEmptyCatalogToleratesReturningHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)

		oldServer, offlineAgent := f.Servers()[0], f.Agents()[0]
		offlineAgent.Stop()
		f.Remove(offlineAgent)
		replaceAllServers(f)
		wantCatalogLost(t, f)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Empty: true})
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)

		for _, n := range []*testfarm.Node{oldServer, offlineAgent} {
			f.Nodes = append(f.Nodes, n)
			n.Start()
		}
		for range 30 {
			if got := testfarm.PushAs(t, f.Nodes[0], "", "", "team/app"); got != http.StatusCreated {
				t.Fatalf("push while old hosts rejoin = %d; want 201", got)
			}
			time.Sleep(time.Second)
		}

		f.SettleCatalog(f.Nodes...)
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

func TestRestoreFromSingleSurvivingServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(10 * time.Second)

		old := f.Servers()[0]
		replaceAllServers(f)
		f.Nodes = append(f.Nodes, old)
		old.Start()

		// Give the new servers time to detect that their empty catalog has lost its leader.
		time.Sleep(time.Minute)
		// Even without a quorum, the permissions stored on the old server apply.
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

// If the catalog contains no user data, all servers can be replaced without a manual restore (P13).
func TestCatalogLossIgnoredWithoutUserData(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.WantStable(t, testfarm.PutImage(t, f, 8310, testfarm.Web, "stable", 4000), f.Nodes...)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		time.Sleep(time.Minute)

		replaceAllServers(f)
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

func TestTokenRotationBlocksPushesUntilRestore(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		time.Sleep(time.Second)

		compromised := f.Servers()[0]
		f.Kill(compromised)
		f.Remove(compromised)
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
				t.Fatalf("anonymous push during token rotation = %d; want 503", got)
			}
			time.Sleep(100 * time.Millisecond)
		}

		wantCatalogLost(t, f)
		testfarm.WantStable(t, testfarm.PutImage(t, f, 8320, testfarm.Web, "stable", 4000), f.Nodes...)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

// An agent must remember the old catalog after its token changes, so that replacing the only server is detected as a
// catalog loss.
func TestCatalogLossDetectedAfterTokenRotation(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		compromised, agent := f.Nodes[0], f.Nodes[1]
		testfarm.SetUser(t, f, compromised, "alice", "a")
		time.Sleep(10 * time.Second)

		f.Kill(compromised)
		f.Remove(compromised)
		f.NewTokens()
		f.Add(func(c *node.Config) { c.Catalog.Expect = 1 })
		agent.ChangeToken(f.AgentToken)
		time.Sleep(time.Minute)
		wantCatalogLost(t, f)

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Empty: true})
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated)
	})
}

// A new server that cannot reach the other servers must not replace their healthy catalog.
func TestRestoreRejectedOnPartitionedServer(t *testing.T) {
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
			t.Errorf("catalog state = %q, %v; want %q", s.State, err, adminapi.CatalogWaiting)
		}

		_, err := fresh.Admin().RestoreCatalog(t.Context(), adminapi.Restore{Empty: true})
		if err == nil || !strings.Contains(err.Error(), "is unreachable") {
			t.Errorf(`RestoreCatalog() = %v; want an error containing "is unreachable"`, err)
		}

		f.Network.Heal()
		f.AwaitReady(fresh)
		testfarm.WantAnonymousPushes(t, f, http.StatusUnauthorized)
	})
}

// The status must report a conflict if an agent that remembers a lost catalog rejoins a farm whose new catalog is
// already in use. A forced restore must then keep the new catalog's users.
func TestStatusReportsHostWithOldCatalog(t *testing.T) {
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
		if err != nil || !strings.Contains(s.Summary, old.Name()+" previously used a different catalog") ||
			!strings.Contains(s.Summary, "restore --force") {
			t.Errorf(`Status() = %q, %v; want it to mention the old catalog on %s and "restore --force"`,
				s.Summary, err, old.Name())
		}

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Force: true})
		if got := testfarm.PushAs(t, old, "bob", "b", "team/app"); got != http.StatusCreated {
			t.Errorf("push as a user from the new catalog = %d; want 201", got)
		}
	})
}

// If all servers are shut down and replaced, the new servers must not accept any push before the agents tell them that
// a catalog was lost.
func TestCatalogLossDetectedBeforeFirstPush(t *testing.T) {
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
				t.Fatalf("anonymous push while the new servers start = %d; want 503", got)
			}
			time.Sleep(100 * time.Millisecond)
		}
		wantCatalogLost(t, f)
	})
}

// After a token rotation, a backup undoes later changes only if the operator insists. The restored catalog then owns
// the hosted blobs, even if the backup predates an earlier restore.
func TestRestoreOlderBackupAfterTokenRotation(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		repo := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		pin := func(d testfarm.Document) {
			testfarm.RunImageCommand(t, f, imageapi.SetPin, repo.Name+":prod@"+d.Digest.String(), imageapi.Request{})
		}
		restore := func(backup []byte) error {
			request := adminapi.Restore{Backup: bytes.NewReader(backup)}
			_, err := f.Nodes[0].Admin().RestoreCatalog(t.Context(), request)
			time.Sleep(10 * time.Second)
			return err
		}

		old := repo.PushSmallImage(8330, "v7")
		pin(old)
		var backup bytes.Buffer
		_, err := f.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)

		f.RotateTokens()
		testfarm.NoError(t, restore(backup.Bytes())) // nothing has changed since the backup
		pin(repo.PushSmallImage(8331, "v12"))
		testfarm.BlockImage(t, f, repo.Name+":v7@"+old.Digest.String())
		testfarm.RunImageCommand(t, f, imageapi.SetKeep, repo.Name+":v12", imageapi.Request{})
		signature := testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{"manifests": []any{}})
		testfarm.HostedAt(t, f.Nodes[0], "team/signatures").Want(http.StatusCreated, http.MethodPut,
			"/manifests/"+signature.Digest.String(), bytes.NewReader(signature.Raw),
			"Content-Type", signature.MediaType)
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")

		wantList := func(when string) {
			want := "changes to: access rules, block " + old.Digest.String() + ", " +
				"keep rule farm.internal/team/app:v12, pin farm.internal/team/app:prod, user alice, " +
				"tag farm.internal/team/app:v12, untagged images in farm.internal/team/signatures; omit the backup"
			if err := restore(backup.Bytes()); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("RestoreCatalog(older backup) %s = %v; want an error containing %q", when, err, want)
			}
		}
		wantList("over a working catalog")
		f.RotateTokens()
		wantList("after a token rotation")

		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup, Force: true})
		for _, n := range f.Nodes {
			if testfarm.HasAlarm(n, "earlier catalog") {
				t.Errorf("%s still advises a restore; want no such alarm", n.Name())
			}
		}
	})
}
