package testfarm_test

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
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

// newToken returns a token for uses nodes.
func newToken(t *testing.T, f *testfarm.Farm, uses int) string {
	t.Helper()
	return withQuorum(t, f, func(ctx context.Context) (adminapi.NewToken, error) {
		return f.Nodes[0].Admin().CreateToken(ctx, time.Hour, uses, false)
	}).Token
}

// trusted starts a farm with certificates. Its first node founds it, and the others join with tokens.
func trusted(t *testing.T, nodes int) *testfarm.Farm {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Nodes: 1, Change: func(_ int, c *node.Config) { c.Trust.Mode = trust.Auto }})
	f.SettleCatalog(f.Nodes...)
	for range nodes - 1 {
		joined(t, f)
	}
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	return f
}

// joined adds a node that joins with a token of its own. It first waits for a quorum, because a token is stored in the catalog.
func joined(t *testing.T, f *testfarm.Farm) *testfarm.Node {
	t.Helper()
	f.SettleCatalog(f.Nodes...)
	token := newToken(t, f, 1)
	return f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token = trust.Auto, token })
}

func TestATrustedFarmPullsOnce(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	i := image(t, f, 5000, "library/trusted", "latest", 20<<20)
	for _, n := range f.Nodes {
		manifestAt(t, n, "library/trusted", i)
		if got := status(t, n, http.MethodGet, "library/trusted/blobs/"+i.Layers[0].Digest.String()); got != http.StatusOK {
			t.Errorf("GET of a layer at %s = %d; want 200", n.ID(), got)
		}
		part := n.MustStatus().Trust
		if part.Mode != "auto" || time.Until(part.CertificateEnd) < 29*24*time.Hour {
			t.Errorf("trust of %s = %+v; want mode auto and a certificate for 30 days", n.ID(), part)
		}
	}
	if got := crossed(f, i.Layers[0].Digest); got != i.Layers[0].Size {
		t.Errorf("%d bytes of a layer of %d crossed; want each once", got, i.Layers[0].Size)
	}
}

// The revoked node must get nothing from any member, and must stay out of the ring.
func TestARevokedNodeIsShutOutByAll(t *testing.T) {
	t.Parallel()
	f := trusted(t, 4)
	i := image(t, f, 5100, "library/revoked", "latest", 8<<20)
	stolen, others := f.Nodes[3], f.Nodes[:3]
	manifestAt(t, f.Nodes[0], "library/revoked", i)
	start := time.Now()
	withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		return f.Nodes[1].Admin().RevokeNode(ctx, stolen.ID())
	})
	for _, n := range others {
		f.Eventually("the revocation at "+n.ID(), func() bool {
			s := n.MustStatus()
			return slices.Contains(s.Trust.Revoked, stolen.ID())
		})
	}
	t.Logf("the revocation reached all members after %v", time.Since(start))
	for _, n := range others {
		f.Eventually("a farm without the stolen node at "+n.ID(), func() bool {
			_, members := n.Ring()
			return members == 3
		})
	}
	// The farm has forgotten what the revoked node has said about the image, so it needs the upstream once more.
	if err := pullImage(t.Context(), others[0], "library/revoked", i.Digest.String()); err != nil {
		t.Fatal(err)
	}
	awaitBlobs(f, others[0], i)
	// It has no upstream of its own, so what it can give to a client it has from the farm.
	f.Hub.MustFault(hub.Fault{Do: hub.Down})
	if got := status(t, stolen, http.MethodGet, "library/revoked/blobs/"+i.Layers[0].Digest.String()); got == http.StatusOK {
		t.Error("the revoked node got a blob from the farm")
	}
	for _, n := range others {
		if got := status(t, n, http.MethodGet, "library/revoked/manifests/"+i.Digest.String(), acceptAll...); got != http.StatusOK {
			t.Errorf("GET at %s after the revocation = %d; want 200", n.ID(), got)
		}
	}
	refusals := func() float64 {
		sum := 0.0
		for _, n := range others {
			sum += n.Metric("p2pd_gossip_refused_total") + n.Metric("p2pd_trust_refused_total")
		}
		return sum
	}
	stolen.Stop()
	before := refusals()
	stolen.Start()
	f.Eventually("a refusal of the revoked node after its restart", func() bool { return refusals() > before })
	for _, n := range others {
		if _, members := n.Ring(); members != 3 {
			t.Errorf("the revoked node is in the ring of %s again", n.ID())
		}
	}
}

// The attacker has a connection with every member before its certificate is revoked.
func TestNoCallOfARevokedNodeSucceedsAfterTheCommand(t *testing.T) {
	t.Parallel()
	const status = "/pullonce.peers.Peers/Status"
	f := trusted(t, 4)
	stolen, others := f.Nodes[3], f.Nodes[:3]
	var targets []*attacker.Target
	for _, n := range others {
		target := n.Attacked(stolen.Steal())
		if err := target.Send(t.Context(), status, &emptypb.Empty{}); err != nil {
			t.Fatalf("%s at %s before the revocation = %v; want an answer", status, n.ID(), err)
		}
		targets = append(targets, target)
	}
	var took time.Duration
	report := withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
		began := time.Now()
		defer func() { took = time.Since(began) }()
		return f.Nodes[1].Admin().RevokeNode(ctx, stolen.ID())
	})
	for i, target := range targets {
		for call, err := range target.Answered(t.Context()) {
			t.Errorf("%s at %s after the revocation = %v; want no connection", call, others[i].ID(), err)
		}
	}
	if report.Missed != 0 {
		t.Errorf("the revocation has not reached %d members; want 0", report.Missed)
	}
	t.Logf("the command took %v", took)
}

// TestTheGossipKeyIsRotatedOverARunningFarm checks that no member is lost by a rotation, and that a node can join after it.
func TestTheGossipKeyIsRotatedOverARunningFarm(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	epoch := f.Nodes[2].MustStatus().Trust.Epoch
	withQuorum(t, f, f.Nodes[2].Admin().RotateGossipKey)
	for _, n := range f.Nodes {
		f.Eventually("the three steps of the rotation at "+n.ID(), func() bool { return n.MustStatus().Trust.Epoch >= epoch+3 })
		if _, members := n.Ring(); members != 3 {
			t.Errorf("%s sees %d members after the rotation; want 3", n.ID(), members)
		}
	}
	joined(t, f) // needs the new key
	f.Settle()
}

// Every pull needs calls between the nodes, and every one must succeed.
func TestTheCAIsReplacedWhileClientsPull(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	text, err := os.ReadFile(filepath.Join(f.Nodes[0].Config.DataDir, "trust", "root.key"))
	if err != nil {
		t.Fatal(err)
	}
	key, err := pki.ParseRootKey(text)
	if err != nil {
		t.Fatal(err)
	}
	farmCA := func(n *testfarm.Node) string {
		ca, err := n.Admin().FarmCA(t.Context(), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		return ca.PEM
	}
	before := farmCA(f.Nodes[0])
	signed := withQuorum(t, f, f.Nodes[0].Admin().NewCA)
	for i, l := range signed.Lists {
		if signed.Lists[i], err = key.Sign(l); err != nil {
			t.Fatal(err)
		}
	}
	withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
		return f.Nodes[0].Admin().ReplaceCA(ctx, signed)
	})
	began := time.Now()
	var longest time.Duration
	pulls, replaced := 0, false
	f.Eventually("all nodes have only the new CA", func() bool {
		for until := pulls + 20; pulls < until && !replaced; pulls++ { // without the pauses of Eventually
			i := image(t, f, uint64(5600+pulls), "library/replaced", "latest", 600<<10) // too large for the answer of the owner
			start := time.Now()
			for _, n := range f.Nodes {
				manifestAt(t, n, "library/replaced", i)
			}
			pullAt(t, "library/replaced", i.Layers[0].Digest, f.Nodes...)
			longest = max(longest, time.Since(start))
			replaced = !slices.ContainsFunc(f.Nodes, func(n *testfarm.Node) bool { return strings.Contains(farmCA(n), before) })
		}
		return replaced
	})
	t.Logf("the old CA was void after %v; %d images were pulled meanwhile, the slowest in %v", time.Since(began), pulls, longest)
	joined(t, f)
	f.Settle()
}

// The nodes must find each other without tokens.
func TestATrustedFarmStartsAgainAsAWhole(t *testing.T) {
	t.Parallel()
	f := trusted(t, 3)
	for _, n := range f.Nodes {
		n.Stop()
	}
	for _, n := range f.Nodes {
		n.Config.Trust.Token = ""
		n.Start()
	}
	f.Settle()
	f.SettleCatalog(f.Nodes...)
	joined(t, f)
	f.Settle()
}

func TestATokenLetsInNoMoreNodesThanItIsFor(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	token := newToken(t, f, 1)
	f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token = trust.Auto, token })
	f.Settle()
	refused := f.Add(func(c *node.Config) { c.Trust.Mode, c.Trust.Token = trust.Auto, token })
	f.Eventually("a second node reports that its token is used up", func() bool {
		alarms := strings.Join(refused.MustStatus().Alarms, "\n")
		return strings.Contains(alarms, trust.ErrTokenUsedUp.Error())
	})
	if _, members := f.Nodes[0].Ring(); members != 2 {
		t.Errorf("the farm has %d members after it refused a node; want 2", members)
	}
}

// The farm must refuse calls without TLS, calls without a certificate, and gossip without the key.
func TestNoCallIsAnsweredWithoutACertificate(t *testing.T) {
	t.Parallel()
	f := trusted(t, 2)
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
	f := trusted(t, 2)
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
	joined(t, f)
	f.Settle()
	for _, n := range f.Nodes {
		manifestAt(t, n, "library/besieged", i)
		if got := status(t, n, http.MethodGet, "library/besieged/blobs/"+i.Layers[0].Digest.String()); got != http.StatusOK {
			t.Errorf("GET of a layer at %s under siege = %d; want 200", n.ID(), got)
		}
	}
}
