package catalog

import (
	"cmp"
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

// fakeNetwork is an in-memory network that can delay messages and partition nodes. Messages sent across a partition
// are silently dropped.
type fakeNetwork struct {
	t       testing.TB
	dir     string
	writers *writerGroup // nil unless startWriters was called
	useGRPC bool         // send RPCs through real gRPC connections
	rand    *rand.Rand   // guarded by mu

	confirms atomic.Int64 // Confirm calls that have reached a server

	mu          sync.Mutex
	nodes       map[string]*fakeNode
	cut         map[[2]string]bool
	dead        map[string]bool // nodes that have crashed
	forgedState member.State    // if set, gossip falsely reports this state for all other nodes
	authorizer  Authorizer      // shared by all nodes; may be nil
	observer    Observer        // shared by all nodes; may be nil
	seen        map[[2]string]*gossipView
	delay       time.Duration // maximum one-way latency
	diskDelay   map[string]time.Duration
	stop        chan struct{}
	done        sync.WaitGroup
}

// gossipView records one node's view of another node's liveness.
type gossipView struct {
	since, lost, gone time.Time
}

// fakeNode is a simulated host. Its files persist across restarts.
type fakeNode struct {
	net         *fakeNetwork
	id          string
	zone        string
	agent       bool
	expect      int
	bootstraps  bool         // bootstrap the catalog on first start, like a node with no join address
	state       member.State // the state announced through gossip
	started     time.Time
	boots       int
	raftTimeout time.Duration // overrides the heartbeat and lease timeouts to simulate clock drift

	serverTimeout time.Duration // overrides Config.ServerTimeout, because an hour takes long to simulate

	outgoingCalls               atomic.Int64
	catalogVersion, planVersion atomic.Uint64 // the versions announced through gossip
	writtenCatalog              atomic.Value  // the catalog ID (a string) passed to AnnounceWritten

	restored string      // the most recently restored backup attachment
	readOnly atomic.Bool // makes disk writes fail

	catalog  *Catalog
	desc     *grpc.ServiceDesc
	impl     any
	listener *fakeListener
	server   *grpc.Server // nil unless the network uses real gRPC
	calls    *bufconn.Listener
	conns    map[string]*grpc.ClientConn
	cancel   context.CancelFunc
	runErr   chan error
}

func newNetwork(t testing.TB, seed uint64) *fakeNetwork {
	n := &fakeNetwork{
		t:         t,
		dir:       testDir(t),
		rand:      rand.New(rand.NewPCG(seed, 1)),
		nodes:     map[string]*fakeNode{},
		cut:       map[[2]string]bool{},
		dead:      map[string]bool{},
		seen:      map[[2]string]*gossipView{},
		delay:     2 * time.Millisecond,
		diskDelay: map[string]time.Duration{},
		stop:      make(chan struct{}),
	}
	n.done.Go(n.gossip)
	return n
}

// testDir returns a temporary directory, in memory if possible, because writing thousands of files to disk is slow.
func testDir(t testing.TB) string {
	dir, err := os.MkdirTemp("/dev/shm", "catalog")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// gossip periodically updates each node's view of the other nodes until the network is closed.
func (n *fakeNetwork) gossip() {
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()

	for {
		select {
		case <-n.stop:
			return
		case <-tick.C:
			n.updateViews()
		}
	}
}

func (n *fakeNetwork) updateViews() {
	n.mu.Lock()
	defer n.mu.Unlock()

	for a, viewer := range n.nodes {
		for b, node := range n.nodes {
			if a == b || viewer.catalog == nil {
				continue
			}

			reachable := node.catalog != nil && !n.cut[pair(a, b)]
			s := n.seen[[2]string{a, b}]
			switch {
			case reachable && s == nil:
				n.seen[[2]string{a, b}] = &gossipView{since: time.Now()}
			case reachable:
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

// split partitions the network into the given groups. Nodes that are not in any group can still reach all nodes.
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

// transmit sleeps for a random network latency and reports whether the message is delivered.
func (n *fakeNetwork) transmit(from, to string) bool {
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

// add adds a server without starting it. The first server added bootstraps the catalog when it first starts.
func (n *fakeNetwork) add(id, zone string) *fakeNode {
	n.mu.Lock()
	defer n.mu.Unlock()
	f := &fakeNode{net: n, id: id, zone: zone, bootstraps: len(n.nodes) == 0, expect: 3, state: member.Active}
	n.nodes[id] = f
	return f
}

func (f *fakeNode) dir() string { return filepath.Join(f.net.dir, f.id) }

// start starts the node, using any files left by its previous run.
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
	cfg.ServerTimeout = cmp.Or(f.serverTimeout, cfg.ServerTimeout)
	if f.raftTimeout > 0 {
		cfg.Heartbeat = f.raftTimeout
		cfg.Lease = f.raftTimeout
	}

	f.net.mu.Lock()
	f.boots++
	f.state = member.Active // a restart ends a drain
	cfg.Server = !f.agent
	cfg.Expect = f.expect
	if f.bootstraps && f.boots == 1 {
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
	c, err := Open(cfg, Deps{
		Farm:              f,
		Authorizer:        f.net.authorizer,
		Streams:           listener,
		Dial:              f.dialStream,
		Conn:              f.conn,
		Announce:          func(catalog, plan uint64) { f.catalogVersion.Store(catalog); f.planVersion.Store(plan) },
		AnnounceWritten:   func(id string) { f.writtenCatalog.Store(id) },
		Attachment:        func() []byte { return []byte("revoked by " + f.id) },
		RestoreAttachment: func(b []byte) error { f.restored = string(b); return nil },
	}, log)
	if err != nil {
		f.net.t.Fatalf("Open() on %s = %v; want nil", f.id, err)
	}

	c.Register(f)
	if f.net.useGRPC {
		f.serve(c)
	}

	ctx, cancel := context.WithCancel(context.Background())
	runErr := make(chan error, 1)
	f.net.mu.Lock()
	f.catalog = c
	f.listener = listener
	f.cancel = cancel
	f.runErr = runErr
	f.started = time.Now()
	delete(f.net.dead, f.id)
	f.net.mu.Unlock()

	go func() { runErr <- c.Run(ctx, f.net.observer) }()
	if cfg.Expect == 1 {
		f.net.waitFor(time.Minute, "the catalog to be bootstrapped", func() bool { return c.ID() != "" })
	}
}

// crash simulates a power failure by disconnecting the node before stopping it. The node's files are preserved.
func (f *fakeNode) crash() {
	f.net.mu.Lock()
	f.net.dead[f.id] = true
	f.net.mu.Unlock()
	f.stop()
}

// stop shuts the node down gracefully.
func (f *fakeNode) stop() {
	f.net.t.Helper()
	f.net.mu.Lock()
	c := f.catalog
	f.catalog = nil
	f.net.mu.Unlock()
	if c == nil {
		return
	}

	f.cancel()
	if err := <-f.runErr; err != nil {
		f.net.t.Errorf("Run() on %s = %v; want nil", f.id, err)
	}
	if f.server != nil {
		f.server.Stop()
	}
}

// serve starts a gRPC server for the catalog on an in-memory listener.
func (f *fakeNode) serve(c *Catalog) {
	server := grpc.NewServer()
	listener := bufconn.Listen(64 << 10)
	c.Register(server)

	f.net.mu.Lock()
	f.server = server
	f.calls = listener
	f.net.mu.Unlock()

	go func() { _ = server.Serve(listener) }()
}

// wipe deletes all files of a stopped node.
func (f *fakeNode) wipe() {
	if err := os.RemoveAll(f.dir()); err != nil {
		f.net.t.Fatal(err)
	}
}

// sync simulates a slow or read-only disk. It is the node's BeforeSync hook.
func (f *fakeNode) sync() error {
	f.net.mu.Lock()
	d := f.net.diskDelay[f.id]
	f.net.mu.Unlock()

	time.Sleep(d)
	if f.readOnly.Load() {
		return syscall.EROFS
	}
	return nil
}

// close stops all nodes and shuts down the network.
func (n *fakeNetwork) close() {
	n.heal()
	if n.writers != nil {
		n.writers.finish()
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

	time.Sleep(time.Second) // raft closes its remaining streams asynchronously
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
	m.CatalogVersion = node.catalogVersion.Load()
	m.PlanVersion = node.planVersion.Load()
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
	case f.net.forgedState != "":
		m.State = f.net.forgedState
	case !s.gone.IsZero() && node.state == member.Draining:
		m.State = member.Left
	case !s.gone.IsZero():
		m.State = member.Gone
	}
	return m, true
}

// fakeListener is a net.Listener that accepts in-memory streams.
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

// running returns the node with the given ID, or nil if it is not running.
func (n *fakeNetwork) running(id string) *fakeNode {
	n.mu.Lock()
	defer n.mu.Unlock()
	if f := n.nodes[id]; f != nil && f.catalog != nil {
		return f
	}
	return nil
}

// runningCatalog returns the node's catalog, or nil if the node is not running. Unlike the catalog field, it is safe to
// use while another goroutine stops the node.
func (f *fakeNode) runningCatalog() *Catalog {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	return f.catalog
}

var errConnRefused = errors.New("connection refused")

func (f *fakeNode) dialStream(ctx context.Context, address string) (net.Conn, error) {
	if !f.net.transmit(f.id, address) {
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

// fakeStream is one end of an in-memory stream. After one write is dropped, all later writes are dropped too.
type fakeStream struct {
	net.Conn
	net      *fakeNetwork
	from, to string
	broken   bool
}

// PeerID returns the node at the other end.
func (s *fakeStream) PeerID() string { return s.to }

func (s *fakeStream) Write(b []byte) (int, error) {
	if !s.broken && !s.net.transmit(s.from, s.to) {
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
	f.outgoingCalls.Add(1)
	if f.net.useGRPC {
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

// fakeConn is a gRPC client connection that calls the target node's handlers directly.
type fakeConn struct {
	net      *fakeNetwork
	from, to string
}

func (c fakeConn) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	if !c.net.transmit(c.from, c.to) {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	to := c.net.running(c.to)
	if to == nil || to.agent { // package peers never sends catalog RPCs to an agent
		return status.Error(codes.Unavailable, "connection refused")
	}

	if method == catalogpb.Catalog_Confirm_FullMethodName {
		c.net.confirms.Add(1)
	}

	request := proto.Clone(args.(proto.Message))
	i := slices.IndexFunc(to.desc.Methods, func(m grpc.MethodDesc) bool {
		return "/"+to.desc.ServiceName+"/"+m.MethodName == method
	})
	got, err := to.desc.Methods[i].Handler(to.impl, withCaller(ctx, c.from), func(into any) error {
		proto.Merge(into.(proto.Message), request)
		return nil
	}, nil)

	if !c.net.transmit(c.to, c.from) || c.net.running(c.to) != to {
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

// NewStream starts a call to LastState, which is the only streaming RPC.
func (c fakeConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	to := c.net.running(c.to)
	if to == nil || !c.net.transmit(c.from, c.to) {
		return nil, errConnRefused
	}
	return &lastStateCall{to: to.impl.(*server)}, ctx.Err()
}

// A lastStateCall is the client side of a LastState stream. SendMsg runs the handler and buffers all of its replies.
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

// addAgent adds an agent without starting it.
func (n *fakeNetwork) addAgent(id string) *fakeNode {
	f := n.add(id, "")
	n.mu.Lock()
	defer n.mu.Unlock()
	f.agent = true
	f.bootstraps = false
	return f
}

// drain makes the node announce that it is draining.
func (f *fakeNode) drain() {
	f.net.mu.Lock()
	defer f.net.mu.Unlock()
	f.state = member.Draining
}

// withNetwork runs f in virtual time with a new fakeNetwork.
func withNetwork(t *testing.T, seed uint64, f func(t *testing.T, n *fakeNetwork)) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t, seed)
		defer n.close()
		f(t, n)
	})
}

// view returns the state of the node's replica, including every entry committed before the call. It returns false if
// the node has no replica or the replica does not catch up within five seconds.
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

// waitFor polls until ok returns true and returns the elapsed time. It fails the test if that takes longer than limit.
func (n *fakeNetwork) waitFor(limit time.Duration, what string, ok func() bool) time.Duration {
	n.t.Helper()
	start := time.Now()
	for !ok() {
		if time.Since(start) > limit {
			n.t.Fatalf("waiting for %s: timed out after %v\n%s", what, limit, n.dump())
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
			fmt.Fprintf(&b, "%s: state %s, catalog %s, leader %q, term %d, applied %d, problem %q, servers:",
				id, s.State, s.Catalog, s.Leader, s.Term, s.Applied, s.Problem)
			for _, server := range servers {
				fmt.Fprintf(&b, " %s(voter: %v)", server.GetNode(), server.GetVoter())
			}
			b.WriteByte('\n')
		} else {
			fmt.Fprintf(&b, "%s: down\n", id)
		}
	}
	return b.String()
}
