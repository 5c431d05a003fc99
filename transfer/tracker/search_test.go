package tracker

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/certs"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/transfer/search"
)

// A source is how a node behaves in a search. The zero source delivers at once.
type source struct {
	silent, impaired bool
	takes            time.Duration
	err              error
}

type sources = map[string]source

// A succession lists the members in the order in which they own every name. The last one searches.
type succession []member.Member

func (s succession) View() *ring.View        { return ring.NewBuilder(64).Update(s) }
func (s succession) Others() []member.Member { return s[:len(s)-1] }
func (s succession) Version() uint64         { return 0 }

func (s succession) Lookup(id string) (member.Member, bool) {
	if i := slices.IndexFunc(s, func(m member.Member) bool { return m.ID == id }); i >= 0 {
		return s[i], true
	}
	return member.Member{}, false
}

func (s succession) owner(_ *ring.View, without []string) string {
	for _, m := range s {
		if !slices.Contains(without, m.ID) {
			return m.ID
		}
	}
	return ""
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// startNodes starts the nodes a, b, c, d and self, which answer only pings. It returns the Network of self.
func startNodes(t *testing.T, nodes sources) (members succession, self *peers.Network) {
	lan, ca := simnet.New(), must(certs.New())
	t.Cleanup(lan.Close)
	for i, id := range []string{"a", "b", "c", "d", "self"} {
		host := lan.AddHost(netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		process := host.NewProcess()
		m := member.Member{
			ID:       id,
			PeerAddr: host.IP().String() + ":1",
			State:    member.Active,
			Egress:   true,
			Impaired: nodes[id].impaired,
		}
		identity := must(ca.Identity(id, peers.ProtocolGRPC))
		n := must(peers.New(peers.Config{Self: m, Dial: peers.Dialer(process)}, identity, peers.Options{},
			slog.New(slog.DiscardHandler)))
		t.Cleanup(n.Close)
		server := grpc.NewServer(n.ServerOptions()...)
		n.Register(server)
		l := must(process.Listen(t.Context(), "tcp", m.PeerAddr, nil))
		go func() { _ = server.Serve(peers.Listener(l)) }()
		t.Cleanup(server.Stop)
		if nodes[id].silent {
			host.Disconnect()
		}
		members = append(members, m)
		self = n
	}
	return members, self
}

func TestASearchAddsSourcesInOneOrder(t *testing.T) {
	frozen, noEgress := source{silent: true, takes: time.Hour}, source{err: oci.ErrUnavailable}
	timesOut := source{takes: 10 * time.Second, err: oci.ErrUnavailable}
	for name, row := range map[string]struct {
		nodes      sources
		noFallback bool
		isOwner    bool
		hedgeDelay time.Duration
		asked      string
		err        error
	}{
		"the owner is slow":   {nodes: sources{"a": {takes: 20 * time.Second}}, asked: "a"},
		"the owner is frozen": {nodes: sources{"a": frozen}, asked: "a b"},
		"a silent owner still delivers": {
			nodes: sources{"a": {silent: true, takes: 5 * time.Second}, "b": {takes: time.Hour}},
			asked: "a b",
		},
		"the owner is impaired":        {nodes: sources{"a": {impaired: true}}, asked: "b"},
		"the owner declines":           {nodes: sources{"a": {err: search.ErrDeclined}}, asked: "a b"},
		"the owner redirects":          {nodes: sources{"a": {err: &search.MovedError{Node: "c"}}}, asked: "a c"},
		"calls to the owner break off": {nodes: sources{"a": {err: search.ErrInterrupted}}, asked: "a a a b"},
		"the upstream has no such name": {
			nodes: sources{"a": {err: oci.ErrNotFound}},
			asked: "a",
			err:   oci.ErrNotFound,
		},
		"the upstream fails": {
			nodes: sources{"a": {err: oci.ErrUpstreamFailed}},
			asked: "a",
			err:   oci.ErrUpstreamFailed,
		},
		"two cannot reach the upstream": {nodes: sources{"a": noEgress, "b": noEgress}, asked: "a b self"},
		"three are frozen":              {nodes: sources{"a": frozen, "b": frozen, "c": frozen}, asked: "a b c self"},
		"three are frozen, no fallback": {
			nodes:      sources{"a": frozen, "b": frozen, "c": frozen},
			noFallback: true,
			asked:      "a b c d",
		},
		"timeouts on other nodes do not replace a slow 404": {
			nodes: sources{
				"a":    {takes: 5 * time.Second, err: oci.ErrNotFound},
				"b":    timesOut,
				"c":    timesOut,
				"self": timesOut,
			},
			hedgeDelay: 4 * time.Second,
			asked:      "a b",
			err:        oci.ErrNotFound,
		},
		"a slow local source is not started twice": {
			nodes:      sources{"self": {takes: 5 * time.Second}, "a": noEgress, "b": noEgress},
			isOwner:    true,
			hedgeDelay: 4 * time.Second,
			asked:      "self a b",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				members, network := startNodes(t, row.nodes)
				cfg := Config{Self: members[len(members)-1], UpstreamFallback: !row.noFallback}
				tracker := must(New(cfg, Parts{Peers: network, Members: members}, slog.New(slog.DiscardHandler)))
				if row.isOwner {
					members = slices.Concat(succession{cfg.Self}, members.Others())
				}
				var mu sync.Mutex
				var asked []string
				ask := func(ctx context.Context, id string) error {
					mu.Lock()
					asked = append(asked, id)
					mu.Unlock()
					return errors.Join(sleep.For(ctx, row.nodes[id].takes), row.nodes[id].err)
				}
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				err := tracker.RunSearch(ctx, search.Request{
					Owner:  members.owner,
					Remote: func(ctx context.Context, m member.Member, _ []string) error { return ask(ctx, m.ID) },
					Local:  func(ctx context.Context, _ search.Attempt) error { return ask(ctx, "self") },

					HedgeDelay: row.hedgeDelay,
				})
				if got := strings.Join(asked, " "); got != row.asked || !errors.Is(err, row.err) {
					t.Errorf("RunSearch asked %q and returned %v; want %q and %v", got, err, row.asked, row.err)
				}
			})
		})
	}
}
