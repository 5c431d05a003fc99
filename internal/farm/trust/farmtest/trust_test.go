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

// The farm must refuse calls without TLS, calls without a certificate, and gossip without the key.
func TestNoCallIsAnsweredWithoutACertificate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		stray := f.Add(func(c *node.Config) {
			c.Trust = trust.Config{Token: token.NewSecret().ServerToken().Text()}
			c.Gossip.Seeds = []string{f.Nodes[0].GossipAddress(), f.Nodes[1].GossipAddress()}
		})
		f.Remove(stray)
		peer := f.Nodes[0].MustStatus().Addresses.Peer
		for name, how := range map[string]credentials.TransportCredentials{
			"in the clear": insecure.NewCredentials(),
			"over TLS without a certificate": credentials.NewTLS(&tls.Config{
				InsecureSkipVerify: true,
				MinVersion:         tls.VersionTLS13,
			}), //nolint:gosec // a stranger
		} {
			conn, err := dialGRPC(f.Outside, peer, how)
			if err != nil {
				t.Fatal(err)
			}
			for call, err := range (&attacker.Target{ClientConn: conn}).ProbeAll(t.Context()) {
				t.Errorf("%s %s = %v; want no connection at all", call, name, err)
			}
			_ = conn.Close()
		}
		for _, n := range f.Nodes {
			f.Eventually("a refusal of the stranger's gossip", func() bool {
				return n.Metric("p2pd_gossip_refused_total") > 0
			})
			if _, members := n.Ring(); members != 2 {
				t.Errorf("%s has %d members with a stranger about; want 2", n.ID(), members)
			}
		}
		if _, members := stray.Ring(); members > 1 {
			t.Errorf("the stranger sees %d members; want itself alone at most", members)
		}
		if f.Nodes[0].Metric("p2pd_trust_refused_total") == 0 {
			t.Error("no refusal was counted on the peer port")
		}
	})
}

// nodeGoroutines returns the number of goroutines in this process, without those that stand for the kernel.
func nodeGoroutines() int {
	stacks := make([]byte, 64<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	return runtime.NumGoroutine() - bytes.Count(stacks, []byte("simnet.(*conn).send("))
}

// Half of the connections go to the peer port, and half to the gossip port. They send nothing. Meanwhile nodes must be
// able to join and to pull.
func TestTenThousandHalfOpenConnectionsStopNobody(t *testing.T) {
	testfarm.TestAlone(t, func(t *testing.T) {
		count := testsize.Pick(2000, 10_000)
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		i := testfarm.PutImage(t, f, 5400, "library/besieged", "latest", 4<<20)
		target := f.Nodes[0].MustStatus().Addresses
		before := nodeGoroutines()
		var besiegers errgroup.Group
		besiegers.SetLimit(64)
		for k := range count {
			from, to := f.AddHost(), []string{target.Peer, target.Gossip}[k%2]
			besiegers.Go(func() error {
				// The network closes the connection when the test ends.
				_, err := from.DialContext(t.Context(), "tcp", to)
				return err
			})
		}
		if err := besiegers.Wait(); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if now := nodeGoroutines(); now > before+3000 {
			t.Errorf("%d silent connections cost %d goroutines; want a bounded number", count, now-before)
		}
		f.AddAgent(nil)
		f.Settle()
		for _, n := range f.Nodes {
			testfarm.ManifestAt(t, n, "library/besieged", i)
			if got := testfarm.StatusOf(t, n, http.MethodGet,
				"library/besieged/blobs/"+i.Layers[0].Digest.String()); got != http.StatusOK {
				t.Errorf("GET of a layer at %s under siege = %d; want 200", n.ID(), got)
			}
		}
	})
}

// dialGRPC returns a gRPC client on a host.
func dialGRPC(from *simnet.Host, address string, how credentials.TransportCredentials) (*grpc.ClientConn, error) {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return from.DialContext(ctx, "tcp", address)
	}
	return grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(how))
}
