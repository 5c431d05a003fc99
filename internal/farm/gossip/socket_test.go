package gossip_test

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// waitTimeout limits how long a test with real sockets waits for an event. It is generous to allow for a busy machine.
const waitTimeout = time.Minute

// runReal starts a node on a free port of 127.0.0.1. It uses the faster Local timings unless cfg has custom timings.
func runReal(t *testing.T, cfg gossip.Config, log *slog.Logger) (g *gossip.Gossip, stop func()) {
	t.Helper()
	cfg.Listen = "127.0.0.1:0"
	cfg.BootID = "boot"
	if cfg.Timings == gossip.LAN() {
		cfg.Timings = gossip.Local()
	}
	g, err := gossip.New(cfg, log)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- g.Run(ctx) }()
	<-g.Started()

	var once sync.Once
	stop = func() {
		once.Do(func() {
			cancel()
			if err := <-done; err != nil {
				t.Errorf("Run = %v; want nil", err)
			}
		})
	}
	t.Cleanup(stop)

	if err := g.UpdateSelf(func(m *member.Member) { m.State = member.Active }); err != nil {
		t.Fatal(err)
	}
	return g, stop
}

// waitFor polls cond, and fails the test if it does not return true within waitTimeout.
func waitFor(t *testing.T, desc string, cond func() bool) {
	t.Helper()
	for end := time.Now().Add(waitTimeout); !cond(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out after %v waiting until %s", waitTimeout, desc)
		}
	}
}

func realConfig(id string, seeds ...string) gossip.Config {
	cfg := gossip.Default()
	cfg.ID = id
	cfg.Seeds = seeds
	cfg.PeerAddr = "127.0.0.1:5947"
	cfg.Key = key(1)
	return cfg
}

func TestJoinOverRealSockets(t *testing.T) {
	// Some memberlist goroutines outlive Shutdown, but they must exit soon afterwards.
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())

	a, stopA := runReal(t, realConfig("a"), slog.New(slog.DiscardHandler))
	_, port, err := net.SplitHostPort(a.Self().GossipAddr)
	if err != nil {
		t.Fatal(err)
	}

	second := realConfig("b", "localhost:"+port)
	b, stopB := runReal(t, second, slog.New(slog.DiscardHandler))
	third := realConfig("c", a.Self().GossipAddr)
	third.Key = key(2)
	outsider, stopOutsider := runReal(t, third, slog.New(slog.DiscardHandler))

	waitFor(t, "nodes a and b discover each other", func() bool {
		return len(a.RingMembers()) == 2 && len(b.RingMembers()) == 2
	})
	waitFor(t, "node a rejects the node with the wrong key", func() bool { return a.Rejected() > 0 })
	if got := len(outsider.Members()); got != 1 {
		t.Errorf("node with the wrong key has %d members; want 1 (itself)", got)
	}

	stopOutsider()
	stopB()
	waitFor(t, "node a marks node b as gone", func() bool { m, _ := a.Member("b"); return m.State == member.Gone })
	stopA()
}

func TestRunReportsAddressInUse(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = taken.Close() }()

	cfg := realConfig("a")
	cfg.Listen = taken.Addr().String()
	g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	if err := g.Run(t.Context()); err == nil || !strings.Contains(err.Error(), cfg.Listen) {
		t.Errorf("Run on a port in use = %v; want an error that mentions %s", err, cfg.Listen)
	}
}

func TestRunStopsDespiteUnresponsiveSeed(t *testing.T) {
	seed, err := net.Listen("tcp", "127.0.0.1:0") // This seed accepts connections but never responds.
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = seed.Close() }()

	cfg := realConfig("a", seed.Addr().String())
	cfg.Listen = "127.0.0.1:0"
	cfg.BootID = "boot"
	cfg.Timings.StreamTimeout = time.Hour
	g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- g.Run(ctx) }()
	conn, err := seed.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()

	cancel()
	select {
	case err := <-done:
		if err != nil {
			t.Errorf("Run = %v; want nil", err)
		}
	case <-time.After(waitTimeout):
		t.Errorf("Run with an unresponsive seed did not return within %v of cancellation", waitTimeout)
	}
}

func TestNewReportsAllConfigErrors(t *testing.T) {
	_, err := gossip.New(gossip.Config{
		Listen: "0.0.0.0:5946",
		Seeds:  []string{"a:b:c"},
		Key:    []byte("short"),
	}, slog.New(slog.DiscardHandler))
	if err == nil {
		t.Fatal("New succeeded with an invalid config; want an error")
	}

	for _, want := range []string{
		"node id", "gossip advertise address", `seed "a:b:c"`, "hold_down", "key has 5 bytes", "probe interval",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("New with an invalid config = %v; want an error containing %q", err, want)
		}
	}
}

// A node must recognize itself as the seed even if the seed address differs from its advertised address.
func TestJoinRecognizesSelfAsSeedAtDifferentAddress(t *testing.T) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	cfg := realConfig("a", free.Addr().String())
	cfg.Listen = free.Addr().String()
	cfg.Advertise = "127.0.0.2:0"
	cfg.Timings = gossip.Local()
	_ = free.Close()
	g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = g.Run(ctx) })
	defer running.Wait()
	defer cancel()

	select {
	case <-g.Joined():
	case <-time.After(waitTimeout):
		t.Errorf("node with itself as the only seed did not finish joining within %v", waitTimeout)
	}
}
