package farmtest

import (
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// slowSeed simulates an overloaded seed, the node that new members contact to join the farm. It returns an address that
// accepts connections immediately, but waits for delay before forwarding them to seed's gossip port.
func slowSeed(t *testing.T, f *testfarm.Farm, seed *testfarm.Node, delay time.Duration) string {
	host := f.AddHost()
	l := f.Listen(host, ":5946")
	var work sync.WaitGroup

	forward := func(in net.Conn) {
		defer func() { _ = in.Close() }()
		select {
		case <-t.Context().Done():
			return
		case <-time.After(delay):
		}

		out, err := host.DialContext(t.Context(), "tcp", seed.GossipAddress())
		if err != nil {
			return
		}
		work.Go(func() {
			_, _ = io.Copy(out, in)
			_ = out.Close()
		})
		_, _ = io.Copy(in, out)
	}

	work.Go(func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			work.Go(func() { forward(in) })
		}
	})

	t.Cleanup(func() {
		_ = l.Close()
		work.Wait()
	})
	return l.Addr().String()
}

// If joining the farm is slow, a new agent waits instead of downloading blobs that the farm already has (P1).
func TestNewAgentWaitsForSlowSeedNode(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		testfarm.PutImage(t, f, 5400, "library/slow", "latest", 1<<20)
		if err := testfarm.PullImage(t.Context(), server, "library/slow", "latest"); err != nil {
			t.Fatal(err)
		}
		before := f.Hub.Stats().BlobBytes

		seed := slowSeed(t, f, server, 7*time.Second)
		n := f.AddAgent(func(c *node.Config) { c.Gossip.Seeds = []string{seed} })
		if err := testfarm.PullImage(t.Context(), n, "library/slow", "latest"); err != nil {
			t.Errorf("pull on an agent with a slow seed node failed: %v", err)
		}
		if again := f.Hub.Stats().BlobBytes - before; again != 0 {
			t.Errorf("upstream sent %d additional bytes for a cached image; want 0", again)
		}
	})
}

// A new agent pulls directly from the upstream if its seed never responds (P3).
func TestNewAgentPullsDespiteUnresponsiveSeedNode(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.PutImage(t, f, 5401, "library/frozen", "latest", 1<<20)
		seed := slowSeed(t, f, f.Nodes[0], time.Hour)
		n := f.AddAgent(func(c *node.Config) { c.Gossip.Seeds = []string{seed} })

		if err := testfarm.PullImage(t.Context(), n, "library/frozen", "latest"); err != nil {
			t.Errorf("pull on an agent with an unresponsive seed node failed: %v", err)
		}
	})
}

func TestNewAgentRequestsCertificateOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		var seeds []string
		for range 3 {
			dead := f.AddHost()
			dead.Disconnect()
			seeds = append(seeds, dead.IP().String()+":5946", slowSeed(t, f, f.Nodes[0], 3*time.Second))
		}

		n := f.AddAgent(func(c *node.Config) { c.Gossip.Seeds = seeds })
		f.Eventually("the agent to obtain a certificate", func() bool { return n.MustStatus().Trust.Waiting == "" })
		if got := n.Metric(`p2pd_trust_started_handshakes_total{direction="out"}`); got != 1 {
			t.Errorf("the agent started %v handshakes; want 1", got)
		}
	})
}

// A server whose catalog.json is missing still serves pulls, and the status explains how to restore the catalog (P18).
func TestDamagedCatalogDoesNotBlockPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		f.SettleCatalog()
		n := f.Nodes[0]
		h := testfarm.HostedAt(t, n, "team/app")
		h.PushImage("1", 1, 5000)
		// The pin causes a second alarm, which must not displace the catalog alarm from the summary.
		testfarm.RunImageCommand(t, f, imageapi.SetPin, "farm.internal/team/app:1", imageapi.Request{})

		n.Stop()
		testfarm.NoError(t, os.Remove(filepath.Join(n.Config.DataDir, "catalog", "catalog.json")))
		n.Start()
		f.Settle()

		testfarm.PutImage(t, f, 2, "library/app", "1", 5000)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, "library/app", "1"))

		s, _ := testfarm.StatusAt(t, f.Agents()[0], n.ID())
		for _, want := range []string{n.Name(), "catalog.json is damaged", "p2pctl catalog restore"} {
			if !strings.Contains(s.Summary, want) {
				t.Errorf("status summary = %q; want it to contain %q", s.Summary, want)
			}
		}

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		testfarm.NoError(t, h.Pull("1"))
	})
}
