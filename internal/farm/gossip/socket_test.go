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

// patience is how long a test with real sockets waits for an event before it fails. It is long, because the machine may
// be busy.
const patience = time.Minute

// runReal runs a node on a free port of 127.0.0.1. The timings are Local, unless cfg has others than the default.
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

// waitFor blocks until holds returns true, and fails the test after patience.
func waitFor(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("not within %v: %s", patience, what)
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

func TestNodesMeetOverRealSocketsWithAKey(t *testing.T) {
	// The library does not wait for its last goroutines; they end by themselves.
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
	stranger, stopStranger := runReal(t, third, slog.New(slog.DiscardHandler))
	waitFor(t, "a and b know each other", func() bool {
		return len(a.RingMembers()) == 2 && len(b.RingMembers()) == 2
	})
	if got := len(stranger.Members()); got != 1 {
		t.Errorf("a node without the key knows %d members; want itself alone", got)
	}
	stopStranger()
	stopB()
	waitFor(t, "b is gone for a", func() bool { m, _ := a.Member("b"); return m.State == member.Gone })
	stopA()
}

func TestAPortInUseIsAnErrorWithTheAddress(t *testing.T) {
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
		t.Errorf("Run on a port in use = %v; want an error that names %s", err, cfg.Listen)
	}
}

func TestStoppingDoesNotWaitForASeedWithoutAnAnswer(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0") // takes connections, never answers
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = silent.Close() }()
	cfg := realConfig("a", silent.Addr().String())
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
	conn, err := silent.Accept()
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
	case <-time.After(patience):
		t.Error("a stop waits for a seed that does not answer")
	}
}

func TestValidateReturnsAllProblems(t *testing.T) {
	_, err := gossip.New(gossip.Config{
		Listen: "0.0.0.0:5946",
		Seeds:  []string{"a:b:c"},
		Key:    []byte("short"),
	}, slog.New(slog.DiscardHandler))
	if err == nil {
		t.Fatal("New of a bad config = nil; want an error")
	}
	for _, want := range []string{
		"node id", "gossip advertise address", `seed "a:b:c"`, "hold_down", "key has 5 bytes", "probe interval",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("New of a bad config = %v; want %q in it", err, want)
		}
	}
}

func TestANodeWhoseSeedIsAnotherNameForItselfIsAFarmOfOne(t *testing.T) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := realConfig("a", free.Addr().String())
	cfg.Listen, cfg.Advertise, cfg.Timings = free.Addr().String(), "127.0.0.2:0", gossip.Local()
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
	case <-time.After(patience):
		t.Error("the node waits for itself")
	}
}
