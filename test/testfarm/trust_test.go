package testfarm_test

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// withQuorum calls change again and again until the catalog has a quorum, and returns the result. On a busy machine voters may miss
// heartbeats, and then have no leader for a moment. Any other error fails the test.
func withQuorum[T any](t *testing.T, f *testfarm.Farm, change func(context.Context) (T, error)) (result T) {
	t.Helper()
	f.Eventually("a quorum", func() bool {
		var err error
		result, err = change(t.Context())
		if refused, ok := errors.AsType[*adminapi.Error](err); ok && refused.Code == "no_quorum" {
			return false
		}
		if err != nil {
			t.Fatal(err)
		}
		return true
	})
	return result
}

// withTokens starts a farm of servers and agents, and waits for its catalog.
func withTokens(t *testing.T, servers, agents int) *testfarm.Farm {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Nodes: servers, Agents: agents, Tokens: true})
	f.SettleCatalog(f.Nodes...)
	return f
}

// hasAlarm reports whether the node's status has an alarm with that text.
func hasAlarm(n *testfarm.Node, text string) bool {
	return slices.ContainsFunc(n.MustStatus().Alarms, func(alarm string) bool { return strings.Contains(alarm, text) })
}

// The farm must refuse calls without TLS, calls without a certificate, and gossip without the key.
func TestNoCallIsAnsweredWithoutACertificate(t *testing.T) {
	t.Parallel()
	f := withTokens(t, 1, 1)
	stranger := f.Config(t.TempDir())
	stranger.Trust.Mode, stranger.AdminSocket = trust.None, ""
	stray, err := node.Open(t.Context(), stranger, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- stray.Run(ctx) }()
	<-stray.Ready()
	peer := f.Nodes[0].MustStatus().Addresses.Peer
	for name, how := range map[string]credentials.TransportCredentials{
		"in the clear":                   insecure.NewCredentials(),
		"over TLS without a certificate": credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS13}), //nolint:gosec // a stranger
	} {
		conn, err := grpc.NewClient("passthrough:///"+peer, grpc.WithTransportCredentials(how))
		if err != nil {
			t.Fatal(err)
		}
		for call, err := range (&attacker.Target{ClientConn: conn}).Answered(ctx) {
			t.Errorf("%s %s = %v; want no connection at all", call, name, err)
		}
		_ = conn.Close()
	}
	for _, n := range f.Nodes {
		f.Eventually("a refusal of the stranger's gossip", func() bool { return n.Metric("p2pd_gossip_refused_total") > 0 })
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
	stop()
	<-done
}

// Half of the connections go to the peer port, and half to the gossip port. They send nothing. Meanwhile nodes must be able to
// join and to pull.
func TestTenThousandHalfOpenConnectionsStopNobody(t *testing.T) {
	count := 10_000
	if testing.Short() {
		count = 2000
	}
	f := withTokens(t, 1, 1)
	i := image(t, f, 5400, "library/besieged", "latest", 4<<20)
	target := f.Nodes[0].MustStatus().Addresses
	before := f.Nodes[0].Metric("go_goroutines")
	var besiegers errgroup.Group
	besiegers.SetLimit(64)
	connections := make([]net.Conn, count)
	for k := range connections {
		besiegers.Go(func() error {
			to := target.Peer
			if k%2 == 1 {
				to = target.Gossip
			}
			// From many addresses, as many hosts would.
			d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 1, byte(k>>8), byte(k))}, Timeout: 10 * time.Second}
			c, err := d.DialContext(t.Context(), "tcp", to)
			if err == nil {
				connections[k] = c
			}
			if errors.Is(err, syscall.ECONNRESET) {
				return nil // there was no room for it
			}
			return err
		})
	}
	if err := besiegers.Wait(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		for _, c := range connections {
			if c != nil {
				_ = c.Close()
			}
		}
	}()
	if now := f.Nodes[0].Metric("go_goroutines"); now > before+3000 {
		t.Errorf("%d silent connections cost %.0f goroutines; want a bounded number", count, now-before)
	}
	f.AddAgent(nil)
	f.Settle()
	for _, n := range f.Nodes {
		manifestAt(t, n, "library/besieged", i)
		if got := status(t, n, http.MethodGet, "library/besieged/blobs/"+i.Layers[0].Digest.String()); got != http.StatusOK {
			t.Errorf("GET of a layer at %s under siege = %d; want 200", n.ID(), got)
		}
	}
}
