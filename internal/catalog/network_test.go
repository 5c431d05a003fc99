package catalog

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// fakeNetwork is a farm's network in memory: it delays, and cuts pairs of nodes apart. A cut link swallows what is
// sent.
type fakeNetwork struct {
	t       testing.TB
	dir     string
	witness *witness   // or nil
	real    bool       // calls go through gRPC itself
	rand    *rand.Rand // under mu

	mu       sync.Mutex
	nodes    map[string]*fakeNode
	cut      map[[2]string]bool
	dead     map[string]bool // the power is off
	lie      member.State    // what gossip says of all other nodes instead of the truth, or ""
	users    Authorizer      // of the farm, or nil
	observer Observer        // of all nodes, or nil
	seen     map[[2]string]*gossipView
	delay    time.Duration // at most, one way
	slow     map[string]time.Duration
	stop     chan struct{}
	done     sync.WaitGroup
}

// gossipView is what one node's gossip knows of another.
type gossipView struct {
	since, lost, gone time.Time
}

// fakeNode is a host: its disk stays when its node ends.
type fakeNode struct {
	net     *fakeNetwork
	id      string
	zone    string
	agent   bool
	expect  int
	founds  bool         // its first start founds the catalog, as that of a node without join does
	state   member.State // as it announces it
	started time.Time
	boots   int
	pace    time.Duration // of a clock that goes as it likes: how long the node is a second to itself

	calledOthers                atomic.Int64
	catalogVersion, planVersion atomic.Uint64 // as it announces them
	writtenCatalog              atomic.Value  // a string

	restored string      // the last attachment
	readOnly atomic.Bool // the disk takes no writes

	catalog  *Catalog
	desc     *grpc.ServiceDesc
	impl     any
	listener *fakeListener
	server   *grpc.Server // with real calls
	calls    *bufconn.Listener
	conns    map[string]*grpc.ClientConn
	cancel   context.CancelFunc
	ended    chan error
}

func newNetwork(t testing.TB, seed uint64) *fakeNetwork {
	n := &fakeNetwork{
		t:     t,
		dir:   testDir(t),
		rand:  rand.New(rand.NewPCG(seed, 1)),
		nodes: map[string]*fakeNode{},
		cut:   map[[2]string]bool{},
		dead:  map[string]bool{},
		seen:  map[[2]string]*gossipView{},
		delay: 2 * time.Millisecond,
		slow:  map[string]time.Duration{},
		stop:  make(chan struct{}),
	}
	n.done.Go(n.gossip)
	return n
}

// testDir is a directory in memory where there is one: thousands of small files would wait for the disk.
func testDir(t testing.TB) string {
	dir, err := os.MkdirTemp("/dev/shm", "catalog")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// gossip keeps what nodes know of each other.
func (n *fakeNetwork) gossip() {
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-n.stop:
			return
		case <-tick.C:
			n.look()
		}
	}
}

func (n *fakeNetwork) look() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for a, viewer := range n.nodes {
		for b, node := range n.nodes {
			if a == b || viewer.catalog == nil {
				continue
			}
			there := node.catalog != nil && !n.cut[pair(a, b)]
			s := n.seen[[2]string{a, b}]
			switch {
			case there && s == nil:
				n.seen[[2]string{a, b}] = &gossipView{since: time.Now()}
			case there:
				s.lost = time.Time{}
				if !s.gone.IsZero() {
					s.gone = time.Time{}
					s.since = time.Now()
				}
			case s != nil && s.lost.IsZero():
				s.lost = time.Now()
			case s != nil && s.gone.IsZero() && time.Since(s.lost) > 3*time.Second:
				s.gone = time.Now()
			}
		}
	}
}

func pair(a, b string) [2]string {
	if a > b {
		a, b = b, a
	}
	return [2]string{a, b}
}

// split cuts every link between nodes of different sides; nodes of no side keep their links.
func (n *fakeNetwork) split(sides ...[]string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut = map[[2]string]bool{}
	for i, side := range sides {
		for _, other := range sides[i+1:] {
			for _, a := range side {
				for _, b := range other {
					n.cut[pair(a, b)] = true
				}
			}
		}
	}
}

func (n *fakeNetwork) heal() { n.split() }

// hop waits as long as a message takes, and tells whether it arrives.
func (n *fakeNetwork) hop(from, to string) bool {
	n.mu.Lock()
	d := time.Duration(0)
	if n.delay > 0 {
		d = time.Duration(n.rand.Int64N(int64(n.delay))) + 1
	}
	n.mu.Unlock()
	time.Sleep(d)
	n.mu.Lock()
	defer n.mu.Unlock()
	return !n.cut[pair(from, to)] && !n.dead[from] && !n.dead[to]
}

func (n *fakeNetwork) intn(k int) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.rand.IntN(k)
}

func (n *fakeNetwork) ids() []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Sorted(maps.Keys(n.nodes))
}

// add adds a host that is not started yet. The first one founds the farm's catalog at its first start.
func (n *fakeNetwork) add(id, zone string) *fakeNode {
	n.mu.Lock()
	defer n.mu.Unlock()
	f := &fakeNode{net: n, id: id, zone: zone, founds: len(n.nodes) == 0, expect: 3, state: member.Active}
	n.nodes[id] = f
	return f
}

func (f *fakeNode) dir() string { return filepath.Join(f.net.dir, f.id) }

// start runs the node on what its disk has.
func (f *fakeNode) start() {
	f.net.t.Helper()
	cfg := Default()
	cfg.Dir = f.dir()
	cfg.Node = f.id
	cfg.NoSync = true
	cfg.SnapshotThreshold = 100
	cfg.SnapshotInterval = 5 * time.Second
	cfg.TrailingLogs = 20
	cfg.BeforeSync = f.sync
	if f.pace > 0 {
		cfg.Heartbeat = f.pace
		cfg.Lease = f.pace
	}
	f.net.mu.Lock()
	f.boots++
	cfg.Server = !f.agent
	cfg.Expect = f.expect
	if f.founds && f.boots == 1 {
		cfg.Expect = 1
	}
	f.net.mu.Unlock()
	log := slog.New(slog.DiscardHandler)
	if *nodeLog != "" {
		var level slog.Level
		if err := level.UnmarshalText([]byte(*nodeLog)); err != nil {
			f.net.t.Fatal(err)
		}
		log = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level})).With("node", f.id)
	}
	listener := &fakeListener{id: f.id, arrived: make(chan net.Conn), closed: make(chan struct{})}
	c, err := Open(cfg, Parts{
		Farm:              f,
		Authorizer:        f.net.users,
		Streams:           listener,
		Dial:              f.dialStream,
		Conn:              f.conn,
		Announce:          func(catalog, plan uint64) { f.catalogVersion.Store(catalog); f.planVersion.Store(plan) },
		AnnounceWritten:   func(id string) { f.writtenCatalog.Store(id) },
		Attachment:        func() []byte { return []byte("revoked by " + f.id) },
		RestoreAttachment: func(b []byte) error { f.restored = string(b); return nil },
	}, log)
	if err != nil {
		f.net.t.Fatalf("Open(%s) = %v", f.id, err)
	}
	c.Register(f)
	if f.net.real {
		f.serve(c)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	f.net.mu.Lock()
	f.catalog = c
	f.listener = listener
	f.cancel = cancel
	f.ended = ended
	f.started = time.Now()
	delete(f.net.dead, f.id)
	f.net.mu.Unlock()
	go func() { ended <- c.Run(ctx, f.net.observer) }()
	if cfg.Expect == 1 {
		f.net.until(time.Minute, "a catalog", func() bool { return c.ID() != "" })
	}
}

// crash ends the node as a power cut does: nobody hears from it again. Its disk keeps what was stored.
func (f *fakeNode) crash() {
	f.net.mu.Lock()
	f.net.dead[f.id] = true
	f.net.mu.Unlock()
	f.end()
}

// end ends the node in peace.
func (f *fakeNode) end() {
	f.net.t.Helper()
	f.net.mu.Lock()
	c := f.catalog
	f.catalog = nil
	f.net.mu.Unlock()
	if c == nil {
		return
	}
	f.cancel()
	if err := <-f.ended; err != nil {
		f.net.t.Errorf("Run(%s) = %v", f.id, err)
	}
	if f.server != nil {
		f.server.Stop()
	}
}

// serve answers calls through gRPC.
func (f *fakeNode) serve(c *Catalog) {
	server, listener := grpc.NewServer(), bufconn.Listen(64<<10)
	c.Register(server)
	f.net.mu.Lock()
	f.server = server
	f.calls = listener
	f.net.mu.Unlock()
	go func() { _ = server.Serve(listener) }()
}

// wipe empties the disk of a node that does not run.
func (f *fakeNode) wipe() {
	if err := os.RemoveAll(f.dir()); err != nil {
		f.net.t.Fatal(err)
	}
}

// sync is how slow the disk is.
func (f *fakeNode) sync() error {
	f.net.mu.Lock()
	d := f.net.slow[f.id]
	f.net.mu.Unlock()
	time.Sleep(d)
	if f.readOnly.Load() {
		return syscall.EROFS
	}
	return nil
}

// close ends all nodes and the network.
func (n *fakeNetwork) close() {
	n.heal()
	if n.witness != nil {
		n.witness.end()
	}
	var all sync.WaitGroup
	for _, f := range n.nodes {
		all.Go(f.crash)
	}
	all.Wait()
	for _, f := range n.nodes {
		for _, c := range f.conns {
			_ = c.Close()
		}
	}
	time.Sleep(time.Second) // raft lets its last streams end by themselves
	close(n.stop)
	n.done.Wait()
}

// Members implements Farm.
func (f *fakeNode) Members() []member.Member {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	var all []member.Member
	for _, id := range slices.Sorted(maps.Keys(f.net.nodes)) {
		if m, ok := f.lookup(id); ok {
			all = append(all, m)
		}
	}
	return all
}

// Member implements Farm.
func (f *fakeNode) Member(id string) (member.Member, bool) {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	return f.lookup(id)
}

func (f *fakeNode) lookup(id string) (member.Member, bool) {
	node, ok := f.net.nodes[id]
	if !ok {
		return member.Member{}, false
	}
	m := member.Member{
		ID:       id,
		BootID:   fmt.Sprintf("%s-%d", id, node.boots),
		PeerAddr: id,
		Zone:     node.zone,
		State:    node.state,
		Since:    f.started,
		Server:   !node.agent,
	}
	m.CatalogVersion, m.PlanVersion = node.catalogVersion.Load(), node.planVersion.Load()
	m.WrittenCatalog, _ = node.writtenCatalog.Load().(string)
	if id == f.id {
		return m, true
	}
	s := f.net.seen[[2]string{f.id, id}]
	if s == nil {
		return member.Member{}, false
	}
	m.Since = s.since
	m.GoneSince = s.gone
	switch {
	case f.net.lie != "":
		m.State = f.net.lie
	case !s.gone.IsZero() && node.state == member.Draining:
		m.State = member.Left
	case !s.gone.IsZero():
		m.State = member.Gone
	}
	return m, true
}

// fakeListener gives the streams that arrive.
type fakeListener struct {
	id      string
	arrived chan net.Conn
	closed  chan struct{}
	once    sync.Once
}

func (l *fakeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.arrived:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *fakeListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *fakeListener) Addr() net.Addr { return netAddress(l.id) }

// running is the node at an address, if it runs.
func (n *fakeNetwork) running(id string) *fakeNode {
	n.mu.Lock()
	defer n.mu.Unlock()
	if f := n.nodes[id]; f != nil && f.catalog != nil {
		return f
	}
	return nil
}

var errConnRefused = errors.New("connection refused")

func (f *fakeNode) dialStream(ctx context.Context, address string) (net.Conn, error) {
	if !f.net.hop(f.id, address) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	to := f.net.running(address)
	if to == nil {
		return nil, errConnRefused
	}
	here, there := net.Pipe()
	select {
	case to.listener.arrived <- &fakeStream{Conn: there, net: f.net, from: address, to: f.id}:
		return &fakeStream{Conn: here, net: f.net, from: f.id, to: address}, nil
	case <-to.listener.closed:
		return nil, errConnRefused
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// fakeStream is one end of a stream. Once something was lost on it, nothing arrives any more.
type fakeStream struct {
	net.Conn
	net      *fakeNetwork
	from, to string
	broken   bool
}

// PeerID returns the node at the other end.
func (s *fakeStream) PeerID() string { return s.to }

func (s *fakeStream) Write(b []byte) (int, error) {
	if !s.broken && !s.net.hop(s.from, s.to) {
		s.broken = true
	}
	if s.broken {
		return len(b), nil
	}
	return s.Conn.Write(b)
}

// RegisterService implements grpc.ServiceRegistrar.
func (f *fakeNode) RegisterService(desc *grpc.ServiceDesc, impl any) { f.desc, f.impl = desc, impl }

func (f *fakeNode) conn(address string) (grpc.ClientConnInterface, error) {
	f.calledOthers.Add(1)
	if f.net.real {
		return f.realConn(address)
	}
	return fakeConn{f.net, f.id, address}, nil
}

func (f *fakeNode) realConn(address string) (grpc.ClientConnInterface, error) {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	if c := f.conns[address]; c != nil {
		return c, nil
	}
	c, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			if to := f.net.running(address); to != nil {
				return to.calls.DialContext(ctx)
			}
			return nil, errConnRefused
		}))
	if err == nil {
		if f.conns == nil {
			f.conns = map[string]*grpc.ClientConn{}
		}
		f.conns[address] = c
	}
	return c, err
}

// fakeConn calls a service in memory.
type fakeConn struct {
	net      *fakeNetwork
	from, to string
}

func (c fakeConn) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	if !c.net.hop(c.from, c.to) {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	to := c.net.running(c.to)
	if to == nil || to.agent { // package peers sends no call of the catalog to an agent
		return status.Error(codes.Unavailable, "connection refused")
	}
	request := proto.Clone(args.(proto.Message))
	i := slices.IndexFunc(to.desc.Methods, func(m grpc.MethodDesc) bool {
		return "/"+to.desc.ServiceName+"/"+m.MethodName == method
	})
	got, err := to.desc.Methods[i].Handler(to.impl, calledBy(ctx, c.from), func(into any) error {
		proto.Merge(into.(proto.Message), request)
		return nil
	}, nil)
	if !c.net.hop(c.to, c.from) || c.net.running(c.to) != to {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	if err != nil {
		return err
	}
	if ctx.Err() != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	proto.Merge(reply.(proto.Message), got.(proto.Message))
	return nil
}

// NewStream calls LastState, the only stream.
func (c fakeConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	to := c.net.running(c.to)
	if to == nil || !c.net.hop(c.from, c.to) {
		return nil, errConnRefused
	}
	return &lastStateCall{to: to.impl.(*server)}, ctx.Err()
}

// A lastStateCall is the client's end of a stream. It runs the whole call when it gets the request.
type lastStateCall struct {
	grpc.ClientStream
	to      *server
	replies lastStateReplies
}

func (c *lastStateCall) CloseSend() error { return nil }

func (c *lastStateCall) SendMsg(m any) error {
	return c.to.LastState(m.(*catalogpb.LastStateRequest), &c.replies)
}

func (c *lastStateCall) RecvMsg(m any) error {
	if len(c.replies.sent) == 0 {
		return io.EOF
	}
	proto.Merge(m.(proto.Message), c.replies.sent[0])
	c.replies.sent = c.replies.sent[1:]
	return nil
}

type lastStateReplies struct {
	grpc.ServerStream
	sent []*catalogpb.LastStateReply
}

func (r *lastStateReplies) Send(m *catalogpb.LastStateReply) error {
	r.sent = append(r.sent, m)
	return nil
}

// addAgent adds a host with an agent token that is not started yet.
func (n *fakeNetwork) addAgent(id string) *fakeNode {
	f := n.add(id, "")
	n.mu.Lock()
	defer n.mu.Unlock()
	f.agent = true
	f.founds = false
	return f
}

// drain makes the node announce that it drains.
func (f *fakeNode) drain() {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	f.state = member.Draining
}

// bubble runs f in virtual time with a network of its own.
func bubble(t *testing.T, seed uint64, f func(t *testing.T, n *fakeNetwork)) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, seed)
		defer n.close()
		f(t, n)
	})
}

// view returns the state of the node's replica with everything that was committed before the call; false when the node
// has no replica, or one that does not catch up.
func (f *fakeNode) view() (state.View, bool) {
	r := f.catalog.local.current()
	if r == nil {
		return state.View{}, false
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	index, err := f.catalog.Index(ctx)
	if err != nil || r.awaitIndex(ctx, index) != nil {
		return state.View{}, false
	}
	return r.machine.View(), true
}

// until waits until ok, and fails the test when that takes longer than limit.
func (n *fakeNetwork) until(limit time.Duration, what string, ok func() bool) time.Duration {
	n.t.Helper()
	start := time.Now()
	for !ok() {
		if time.Since(start) > limit {
			n.t.Fatalf("%s: not within %v\n%s", what, limit, n.dump())
		}
		time.Sleep(50 * time.Millisecond)
	}
	return time.Since(start)
}

func (n *fakeNetwork) dump() string {
	var b strings.Builder
	for _, id := range slices.Sorted(maps.Keys(n.nodes)) {
		if f := n.running(id); f != nil {
			s, servers := f.catalog.Status(), f.catalog.route().servers
			fmt.Fprintf(&b, "%s: %s of %s, leader %q, term %d, applied %d, %q:",
				id, s.State, s.Catalog, s.Leader, s.Term, s.Applied, s.Problem)
			for _, server := range servers {
				fmt.Fprintf(&b, " %s(votes: %v)", server.GetNode(), server.GetVoter())
			}
			b.WriteByte('\n')
		} else {
			fmt.Fprintf(&b, "%s: down\n", id)
		}
	}
	return b.String()
}
