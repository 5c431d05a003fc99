package farmtest

import (
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"runtime"
	"testing"
	"testing/synctest"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// The farm must reject calls without TLS, calls without a client certificate, and gossip with the wrong key.
func TestFarmRejectsUnauthenticatedPeers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		outsider := f.Add(func(c *node.Config) {
			c.Trust = trust.Config{Token: token.NewSecret().ServerToken().Text()}
			c.Gossip.Seeds = []string{f.Nodes[0].GossipAddress(), f.Nodes[1].GossipAddress()}
		})
		f.Remove(outsider)

		peer := f.Nodes[0].MustStatus().Addresses.Peer
		for name, creds := range map[string]credentials.TransportCredentials{
			"without TLS": insecure.NewCredentials(),
			"over TLS without a certificate": credentials.NewTLS(&tls.Config{
				InsecureSkipVerify: true,
				MinVersion:         tls.VersionTLS13,
			}), //nolint:gosec // an attacker does not verify the server
		} {
			conn, err := dialGRPC(f.Outside, peer, creds)
			if err != nil {
				t.Fatal(err)
			}
			for call, err := range (&attacker.Target{ClientConn: conn}).ProbeAll(t.Context()) {
				t.Errorf("call to %s %s = %v; want the connection rejected", call, name, err)
			}
			_ = conn.Close()
		}

		for _, n := range f.Nodes {
			f.Eventually("the node to reject gossip from another farm", func() bool {
				return n.Metric("p2pd_gossip_refused_total") > 0
			})
			if _, members := n.Ring(); members != 2 {
				t.Errorf("node %s sees %d members after an outsider tried to join; want 2", n.ID(), members)
			}
		}

		if _, members := outsider.Ring(); members > 1 {
			t.Errorf("node from another farm sees %d members; want at most 1", members)
		}
		if f.Nodes[0].Metric("p2pd_trust_refused_total") == 0 {
			t.Error("p2pd_trust_refused_total = 0; want at least 1")
		}
	})
}

// nodeGoroutines returns the number of goroutines in this process, excluding the simulated network's senders.
func nodeGoroutines() int {
	stacks := make([]byte, 64<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	return runtime.NumGoroutine() - bytes.Count(stacks, []byte("simnet.(*conn).send("))
}

// Nodes must be able to join and pull while thousands of connections that send no data are open. Half of the
// connections target the peer port, and half target the gossip port.
func TestConnectionFloodDoesNotBlockJoinOrPull(t *testing.T) {
	testfarm.TestAlone(t, func(t *testing.T) {
		count := testsize.Pick(2000, 10_000)
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		i := testfarm.PutImage(t, f, 5400, "library/besieged", "latest", 4<<20)
		target := f.Nodes[0].MustStatus().Addresses
		before := nodeGoroutines()

		var flood errgroup.Group
		flood.SetLimit(64)
		for k := range count {
			from, to := f.AddHost(), []string{target.Peer, target.Gossip}[k%2]
			flood.Go(func() error {
				// The network closes the connection when the test ends.
				_, err := from.DialContext(t.Context(), "tcp", to)
				return err
			})
		}
		if err := flood.Wait(); err != nil {
			t.Fatal(err)
		}

		synctest.Wait()
		limit := min(3000, count*3/4) // always below one goroutine per connection
		if now := nodeGoroutines(); now > before+limit {
			t.Errorf("%d idle connections added %d goroutines; want at most %d", count, now-before, limit)
		}

		f.AddAgent(nil)
		f.Settle()
		for _, n := range f.Nodes {
			testfarm.WantManifest(t, n, "library/besieged", i)
			got := testfarm.StatusOf(t, n, http.MethodGet, "library/besieged/blobs/"+i.Layers[0].Digest.String())
			if got != http.StatusOK {
				t.Errorf("GET layer from node %s during the connection flood = %d; want 200", n.ID(), got)
			}
		}
	})
}

// dialGRPC returns a gRPC client that connects to address from the given simulated host.
func dialGRPC(from *simnet.Host, address string, creds credentials.TransportCredentials) (*grpc.ClientConn, error) {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return from.DialContext(ctx, "tcp", address)
	}
	return grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(creds))
}
