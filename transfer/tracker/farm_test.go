package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/piece"
)

// TestMain fails when a goroutine is left after all tests have ended.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testRepo is the repository that questions are about.
var testRepo = oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}

// A testFarm is a farm in memory whose nodes have a tracker and nothing else. Each node has members of its own, which a test
// can change.
type testFarm struct {
	t  *testing.T
	mu sync.Mutex
	// listeners are the nodes by their address, which is the id. cut are those that do not answer.
	listeners map[string]*bufconn.Listener
	cut       map[string]bool
	agents    []string
	// locateTime is how long the answer to Locate takes. A test sets it before it starts nodes.
	locateTime time.Duration
	calls      atomic.Int64 // that nodes have received
}

func newTestFarm(t *testing.T, agents ...string) *testFarm {
	return &testFarm{t: t, listeners: make(map[string]*bufconn.Listener), cut: make(map[string]bool), agents: agents}
}

func (f *testFarm) isServer(id string) bool { return !slices.Contains(f.agents, id) }

func (f *testFarm) dial(ctx context.Context, address string) (net.Conn, error) {
	f.mu.Lock()
	l, cut := f.listeners[address], f.cut[address]
	f.mu.Unlock()
	switch {
	case cut:
		<-ctx.Done()
		return nil, ctx.Err()
	case l == nil:
		return nil, errors.New("connection refused")
	}
	return l.DialContext(ctx)
}

func (f *testFarm) cutOff(address string, cut bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.cut[address] = cut
}

// A testNode is one node of a testFarm. It answers documents with its id, or with answer if that is set.
type testNode struct {
	*Tracker
	locateTime time.Duration
	id         string
	network    *peers.Network
	known      *testMembers
	store      *blobstore.Store
	asked      atomic.Int64 // for documents
	refuse     atomic.Bool  // answers documents with oci.ErrUnavailable
	answer     *Answer
	stop       func()
}

// add starts a node that only knows itself.
func (f *testFarm) add(id string) *testNode {
	f.t.Helper()
	log := slog.New(slog.DiscardHandler)
	self := member.Member{ID: id, BootID: "boot of " + id, PeerAddr: id, State: member.Active}
	n := &testNode{locateTime: f.locateTime, id: id, known: &testMembers{self: self}}
	var err error
	if n.store, err = blobstore.Open(blobstore.Default(f.t.TempDir()), log); err != nil {
		f.t.Fatal(err)
	}
	c := peers.Default()
	c.Self, c.Dial = self, f.dial
	if n.network, err = peers.New(c, peers.Options{}, log); err != nil {
		f.t.Fatal(err)
	}
	cfg := Default()
	cfg.Self = self
	if n.Tracker, err = New(cfg, Parts{Peers: n.network, Store: n.store, Members: n.known, Rings: n.known, IsServer: f.isServer}, log); err != nil {
		f.t.Fatal(err)
	}
	count := grpc.ChainUnaryInterceptor(func(ctx context.Context, q any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		f.calls.Add(1)
		return handle(ctx, q)
	})
	s, l := grpc.NewServer(append(n.network.ServerOptions(), count, grpc.WaitForHandlers(true))...), bufconn.Listen(64<<10)
	n.network.Register(s)
	n.Register(s, n, n)
	f.mu.Lock()
	f.listeners[id] = l
	f.mu.Unlock()
	ctx, cancel := context.WithCancel(context.WithoutCancel(f.t.Context()))
	var group sync.WaitGroup
	group.Go(func() { _ = s.Serve(peers.Listener(l)) })
	group.Go(func() { _ = n.Run(ctx) })
	n.stop = sync.OnceFunc(func() {
		s.Stop()
		cancel()
		group.Wait()
		n.network.Close()
		_ = n.store.Close()
		f.mu.Lock()
		delete(f.listeners, id)
		f.mu.Unlock()
	})
	f.t.Cleanup(n.stop)
	return n
}

// nodes starts nodes that know each other.
func (f *testFarm) nodes(ids ...string) []*testNode {
	f.t.Helper()
	var all []*testNode
	for _, id := range ids {
		all = append(all, f.add(id))
	}
	time.Sleep(time.Millisecond) // in virtual time, the first announcements are then over
	for _, n := range all {
		n.known.set(all, all...)
	}
	return all
}

// Document implements Documents.
func (n *testNode) Document(_ context.Context, q Question) (Answer, error) {
	n.asked.Add(1)
	if n.refuse.Load() {
		return Answer{}, oci.ErrUnavailable
	}
	if n.answer != nil {
		return *n.answer, nil
	}
	return Answer{MediaType: n.id}, nil
}

// Pieces implements Swarms.
func (n *testNode) Pieces(oci.Digest) (*piece.List, *piece.Bitmap, bool) {
	time.Sleep(n.locateTime)
	return nil, nil, false
}

// Unfinished implements Swarms.
func (n *testNode) Unfinished() []oci.Digest { return nil }

func (n *testNode) StandsAside() bool { return false }

// keep stores a blob and announces it.
func (n *testNode) keep(t *testing.T, data []byte) oci.Digest {
	t.Helper()
	d := oci.FromBytes(oci.SHA256, data)
	if err := n.store.Put(t.Context(), d, data, blobstore.Origin{}); err != nil {
		t.Fatal(err)
	}
	n.BlobChanged(d)
	return d
}

// testMembers are the members as one node sees them.
type testMembers struct {
	self member.Member

	mu    sync.Mutex
	view  *ring.View
	alive []member.Member
	other []string // members with other rings
}

func (m *testMembers) set(inRing []*testNode, alive ...*testNode) {
	var placed, nodes []member.Member
	for _, n := range inRing {
		placed = append(placed, member.Member{ID: n.id, Egress: true})
	}
	for _, n := range alive {
		nodes = append(nodes, n.known.self)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	partitions := 64
	if len(placed) > maxAsked {
		partitions = 2048
	}
	m.view, m.alive = viewOf(partitions, placed), nodes
}

func (m *testMembers) View() *ring.View {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.view == nil {
		m.view = ring.NewBuilder(64).Update([]member.Member{{ID: m.self.ID, Egress: true}})
	}
	return m.view
}

func (m *testMembers) Lookup(id string) (member.Member, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	i := slices.IndexFunc(m.alive, func(n member.Member) bool { return n.ID == id })
	if i < 0 {
		return member.Member{}, false
	}
	return m.alive[i], true
}

func (m *testMembers) Others() []member.Member {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(m.alive), func(n member.Member) bool { return n.ID == m.self.ID || n.State == member.Gone })
}

// setGone makes gossip say that a member is gone. It keeps its place on the ring.
func (m *testMembers) setGone(id string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.alive[slices.IndexFunc(m.alive, func(n member.Member) bool { return n.ID == id })].State = member.Gone
}

func (m *testMembers) OtherRings() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.other
}

func (m *testMembers) ObserveRingHash(string, uint64) {}

// ownedBy returns the digest of data that owner owns by a ring. Different salts give different data.
func ownedBy(t *testing.T, view *ring.View, owner, salt string) ([]byte, oci.Digest) {
	t.Helper()
	for i := range 10_000 {
		data := fmt.Appendf(nil, "%s %d", salt, i)
		if d := oci.FromBytes(oci.SHA256, data); view.Owner(d) == owner {
			return data, d
		}
	}
	t.Fatalf("%s owns nothing", owner)
	return nil, oci.Digest{}
}

// views caches the rings by their members, because building the same ring for each node of a large farm is slow.
var views sync.Map

func viewOf(partitions int, members []member.Member) *ring.View {
	key := fmt.Sprintf("%d %#v", partitions, members)
	view, ok := views.Load(key)
	if !ok {
		view = ring.NewBuilder(partitions).Update(members)
		views.Store(key, view)
	}
	return view.(*ring.View)
}
