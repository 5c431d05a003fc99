package replicas

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	"github.com/pullonce/pullonce/ring"
)

const mebi = 1 << 20

// testPartitions is the number of partitions of the ring in these tests.
const testPartitions = 16

// A farm is a farm of Replicators in one process. Each node has a real blob store and talks gRPC through memory, or through
// loopback in benchmarks.
type farm struct {
	t         testing.TB
	tune      func(*Config)
	tuneStore func(id string, c *blobstore.Config)
	nodes     []*node // in the order in which they were opened
	catalog   *testCatalog
	buffer    int // bytes, of each connection

	mu       sync.Mutex
	members  []string        // of the ring
	ordinary map[string]bool // nodes that are not trusted
	up       map[string]bool
	views    map[string]*ring.View // by members
	calls    map[string]int        // by RPC
	bytes    map[string]int        // of requests, by RPC
	stored   []storedCopy          // copies that nodes received from others, in order
}

type storedCopy struct {
	node   string
	digest oci.Digest
}

// newFarm opens n nodes, n1 and so on, which answer each other and do not repair anything. They end with the test.
func newFarm(t testing.TB, n int, tune func(*Config), tuneStore func(id string, c *blobstore.Config)) *farm {
	f := &farm{
		t: t, tune: tune, tuneStore: tuneStore, up: make(map[string]bool), views: make(map[string]*ring.View),
		catalog: &testCatalog{unlinked: make(map[oci.Digest]bool), notes: make(map[oci.Digest][]byte)},
		calls:   make(map[string]int), bytes: make(map[string]int), buffer: 32 << 10,
	}
	if _, benchmark := t.(*testing.B); benchmark {
		f.buffer = 512 << 10
	}
	t.Cleanup(func() {
		for _, n := range f.nodes {
			n.closeConnections()
		}
		for _, n := range f.nodes {
			n.stop()
		}
	})
	var members []string
	for i := range n {
		members = append(members, f.open(fmt.Sprintf("n%d", i+1), tempDir(t)).id)
	}
	f.setRing(members...)
	return f
}

// tempDir returns a directory that is removed after the test. It is in memory where the host has /dev/shm: the stores sync every
// blob, and a busy disk would make the tests slow.
func tempDir(t testing.TB) string {
	t.Helper()
	if _, benchmark := t.(*testing.B); benchmark {
		return t.TempDir()
	}
	dir, err := os.MkdirTemp("/dev/shm", "copies")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// build opens nodes, makes them the ring and lets them repair.
func (f *farm) build(ids ...string) map[string]*node {
	f.t.Helper()
	all := make(map[string]*node)
	for _, id := range ids {
		all[id] = f.open(id, tempDir(f.t))
	}
	f.setRing(ids...)
	for _, n := range all {
		n.repair()
	}
	return all
}

// setRing makes some nodes the members of the ring.
func (f *farm) setRing(ids ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.members = slices.Clone(ids)
}

// setUp says whether the other nodes believe that a node is up.
func (f *farm) setUp(id string, up bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.up[id] = up
}

// distrust makes some nodes ordinary members.
func (f *farm) distrust(ids ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ordinary = make(map[string]bool)
	for _, id := range ids {
		f.ordinary[id] = true
	}
}

func (f *farm) trusted(id string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.ordinary[id]
}

// reachable implements Parts.Reachable. A probe of a mute node fails after a second.
func (f *farm) reachable(ctx context.Context, m member.Member) bool {
	if !f.node(m.ID).mute.Load() {
		return true
	}
	_ = sleep.For(ctx, time.Second)
	return false
}

// view returns the ring of some members.
func (f *farm) view(ids []string) *ring.View {
	ids = slices.Sorted(slices.Values(ids))
	key := strings.Join(ids, " ")
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.views[key] == nil {
		members := make([]member.Member, len(ids))
		for i, id := range ids {
			members[i] = member.Member{ID: id, Egress: true}
		}
		f.views[key] = ring.NewBuilder(testPartitions).Update(members)
	}
	return f.views[key]
}

// node returns the node that was opened last with this ID.
func (f *farm) node(id string) *node {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, n := range slices.Backward(f.nodes) {
		if n.id == id {
			return n
		}
	}
	return nil
}

// order returns the nodes of the ring, the best replica node of d first.
func (f *farm) order(d oci.Digest) (nodes []*node) {
	f.mu.Lock()
	members := f.members
	f.mu.Unlock()
	for _, id := range f.view(members).Replicas(d, len(members), nil) {
		nodes = append(nodes, f.node(id))
	}
	return nodes
}

// replicaNodes returns the three replica nodes of d.
func (f *farm) replicaNodes(d oci.Digest) []*node {
	all := f.order(d)
	return all[:min(3, len(all))]
}

// count is a gRPC interceptor that counts calls and the bytes of requests.
func (f *farm) count(ctx context.Context, q any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	f.mu.Lock()
	rpc := info.FullMethod[strings.LastIndexByte(info.FullMethod, '/')+1:]
	f.calls[rpc]++
	if m, ok := q.(proto.Message); ok {
		f.bytes[rpc] += proto.Size(m)
	}
	f.mu.Unlock()
	return next(ctx, q)
}

func (f *farm) callsOf(rpc string) (n, bytes int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.calls[rpc], f.bytes[rpc]
}

// put stores a hosted blob on some nodes, as if they had received it.
func (f *farm) put(raw []byte, nodes ...*node) oci.Digest {
	f.t.Helper()
	d := oci.FromBytes(oci.SHA256, raw)
	for _, n := range nodes {
		if err := n.store.Put(f.t.Context(), d, raw, blobstore.Origin{Hosted: true}); err != nil {
			f.t.Fatal(err)
		}
	}
	return d
}

// holders returns the IDs of the nodes that have d whole, right and hosted, sorted.
func (f *farm) holders(d oci.Digest) (ids []string) { return holders(f.nodes, d) }

func holders(nodes []*node, d oci.Digest) (ids []string) {
	for _, n := range nodes {
		if n.has(d) {
			ids = append(ids, n.id)
		}
	}
	slices.Sort(ids)
	return ids
}

// sortedIDs returns the IDs of some nodes.
func sortedIDs(nodes []*node) (ids []string) {
	for _, n := range nodes {
		ids = append(ids, n.id)
	}
	slices.Sort(ids)
	return ids
}

// values returns the nodes of a map.
func values(nodes map[string]*node) []*node { return slices.Collect(maps.Values(nodes)) }

// A testCatalog links everything except what a test says. Its notes are sets of words.
type testCatalog struct {
	mu       sync.Mutex
	unlinked map[oci.Digest]bool
	notes    map[oci.Digest][]byte
	silent   bool               // the catalog does not answer
	id       string             // "" means "catalog"
	foreign  atomic.Bool        // the hosted blobs belong to another catalog
	onLinked func([]oci.Digest) // called after an answer was made, and before it is received
}

func (c *testCatalog) ID() string { return cmp.Or(c.id, "catalog") }

func (c *testCatalog) Accepted() bool { return !c.foreign.Load() }

func (c *testCatalog) Linked(_ context.Context, digests []oci.Digest) ([]bool, error) {
	c.mu.Lock()
	if c.silent {
		c.mu.Unlock()
		return nil, errors.New("no quorum")
	}
	out := make([]bool, len(digests))
	for i, d := range digests {
		out[i] = !c.unlinked[d]
	}
	received := c.onLinked
	c.mu.Unlock()
	if received != nil {
		received(digests)
	}
	return out, nil
}

func (c *testCatalog) Notes(_ context.Context, digests []oci.Digest) (map[oci.Digest][]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	notes := make(map[oci.Digest][]byte)
	for _, d := range digests {
		if note, ok := c.notes[d]; ok {
			notes[d] = note
		}
	}
	return notes, nil
}

// MergeNotes returns the words of both notes, sorted.
func (c *testCatalog) MergeNotes(old, note []byte) []byte {
	words := append(bytes.Fields(old), bytes.Fields(note)...)
	slices.SortFunc(words, bytes.Compare)
	return bytes.Join(slices.CompactFunc(words, bytes.Equal), []byte(" "))
}

func (c *testCatalog) setLinked(d oci.Digest, linked bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unlinked[d] = !linked
}

func (c *testCatalog) setOnLinked(f func([]oci.Digest)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.onLinked = f
}

func (c *testCatalog) setSilent(silent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.silent = silent
}

func (c *testCatalog) setNote(d oci.Digest, note string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.notes[d] = []byte(note)
}

// A node is one node of a farm.
type node struct {
	*Replicator
	farm  *farm
	id    string
	dir   string
	store *blobstore.Store
	mute  atomic.Bool // it answers no probes

	mu      sync.Mutex
	server  *grpc.Server
	listen  net.Listener
	conns   map[string]*grpc.ClientConn
	ring    []string // the members of the ring that this node sees; nil: what all see
	stopped bool
	running sync.WaitGroup
	end     context.CancelFunc // of Run
}

// open opens a node that answers others.
func (f *farm) open(id, dir string) *node {
	f.t.Helper()
	log := slog.New(slog.DiscardHandler)
	storeConfig := blobstore.Default(dir)
	storeConfig.Issuer = id
	if f.tuneStore != nil {
		f.tuneStore(id, &storeConfig)
	}
	n := &node{farm: f, id: id, dir: dir, conns: make(map[string]*grpc.ClientConn), end: func() {}}
	storeConfig.MakeRoom = func(ctx context.Context) bool { return n.MakeRoom(ctx) }
	var err error
	if n.store, err = blobstore.Open(storeConfig, log); err != nil {
		f.t.Fatal(err)
	}
	cfg := Default(id)
	if f.tune != nil {
		f.tune(&cfg)
	}
	n.Replicator, err = New(cfg, Parts{Store: n.store, Farm: n, Catalog: f.catalog, Conn: n.conn, Reachable: f.reachable, Trusted: f.trusted}, log)
	if err != nil {
		f.t.Fatal(err)
	}
	n.receiver.stored = func(d oci.Digest) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.stored = append(f.stored, storedCopy{id, d})
	}
	n.serve(nil)
	f.mu.Lock()
	f.nodes = append(f.nodes, n)
	f.up[id] = true
	f.mu.Unlock()
	return n
}

// View implements Farm.
func (n *node) View() *ring.View {
	n.mu.Lock()
	members := n.ring
	n.mu.Unlock()
	if members == nil {
		n.farm.mu.Lock()
		members = n.farm.members
		n.farm.mu.Unlock()
	}
	return n.farm.view(members)
}

// Others implements Farm. Addresses are IDs here.
func (n *node) Others() (others []member.Member) {
	n.farm.mu.Lock()
	defer n.farm.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(n.farm.up)) {
		if id != n.id && n.farm.up[id] {
			others = append(others, member.Member{ID: id, PeerAddr: id, State: member.Active})
		}
	}
	return others
}

// see makes the node use another ring than the others; without IDs it uses the same one again.
func (n *node) see(ids ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.ring = ids
}

// repair runs the node's Replicator.
func (n *node) repair() {
	ctx, cancel := context.WithCancel(context.WithoutCancel(n.farm.t.Context()))
	n.end = cancel
	n.running.Go(func() { _ = n.Run(ctx) })
}

// serve makes the node answer others, by what register registers instead of its Replicator unless that is nil.
func (n *node) serve(register func(*grpc.Server), options ...grpc.ServerOption) {
	s := grpc.NewServer(append([]grpc.ServerOption{
		grpc.Creds(certificate(n.id)), grpc.ForceServerCodecV2(bulk.NewCodec()), grpc.MaxRecvMsgSize(5 << 20),
		grpc.ReadBufferSize(n.farm.buffer), grpc.WriteBufferSize(n.farm.buffer), grpc.UnaryInterceptor(n.farm.count),
		grpc.InitialWindowSize(16 << 20), grpc.InitialConnWindowSize(16 << 20), grpc.WaitForHandlers(true),
	}, options...)...)
	if register == nil {
		n.Register(s)
	} else {
		register(s)
	}
	var l net.Listener = bufconn.Listen(mebi)
	if _, benchmark := n.farm.t.(*testing.B); benchmark {
		var err error
		if l, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
			n.farm.t.Fatal(err)
		}
	}
	n.disconnect()
	n.mu.Lock()
	n.server, n.listen = s, l
	n.mu.Unlock()
	n.running.Go(func() { _ = s.Serve(l) })
}

// disconnect ends all connections from other nodes and refuses new ones. The others still believe that the node is up.
func (n *node) disconnect() {
	n.mu.Lock()
	s := n.server
	n.server, n.listen = nil, nil
	n.mu.Unlock()
	if s != nil {
		s.Stop()
	}
}

func (n *node) dial(ctx context.Context) (net.Conn, error) {
	n.mu.Lock()
	l := n.listen
	n.mu.Unlock()
	switch l := l.(type) {
	case *bufconn.Listener:
		return l.DialContext(ctx)
	case *net.TCPListener:
		return (&net.Dialer{}).DialContext(ctx, "tcp", l.Addr().String())
	}
	return nil, errors.New("connection refused")
}

// conn returns the connection to another node.
func (n *node) conn(id string) (grpc.ClientConnInterface, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if c := n.conns[id]; c != nil {
		return c, nil
	}
	c, err := grpc.NewClient("passthrough:///"+id, grpc.WithTransportCredentials(certificate(n.id)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second}}),
		grpc.WithContextDialer(func(ctx context.Context, id string) (net.Conn, error) { return n.farm.node(id).dial(ctx) }),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bulk.NewCodec()), grpc.MaxCallRecvMsgSize(5<<20)),
		grpc.WithReadBufferSize(n.farm.buffer), grpc.WithWriteBufferSize(n.farm.buffer),
		grpc.WithInitialWindowSize(16<<20), grpc.WithInitialConnWindowSize(16<<20), grpc.WithDisableServiceConfig())
	if err != nil {
		return nil, err
	}
	n.conns[id] = c
	return c, nil
}

func (n *node) closeConnections() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, c := range n.conns {
		_ = c.Close()
	}
}

// stop ends the node. Its data stays.
func (n *node) stop() {
	n.mu.Lock()
	stopped := n.stopped
	n.stopped = true
	n.mu.Unlock()
	if stopped {
		return
	}
	n.farm.setUp(n.id, false)
	n.end()
	n.disconnect()
	n.uploads.close()
	n.closeConnections()
	n.running.Wait()
	if err := n.store.Close(); err != nil {
		n.farm.t.Error(err)
	}
}

// restart starts a node that was stopped, with the data that it had.
func (n *node) restart() *node {
	again := n.farm.open(n.id, n.dir)
	again.repair()
	return again
}

// startUpload begins an upload as a client does.
func (n *node) startUpload(algorithm string) *blobstore.Upload {
	n.farm.t.Helper()
	u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "team/app"}, algorithm)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	return u
}

// upload stores data as a hosted blob, as a client's push does before Replicate.
func (n *node) upload(data []byte, algorithm string) oci.Digest {
	n.farm.t.Helper()
	u := n.startUpload(algorithm)
	if _, err := u.Append(n.farm.t.Context(), bytes.NewReader(data)); err != nil {
		n.farm.t.Fatal(err)
	}
	d := oci.FromBytes(algorithm, data)
	if err := u.Commit(n.farm.t.Context(), d, blobstore.Origin{Repository: u.Repository(), Hosted: true}); err != nil {
		n.farm.t.Fatal(err)
	}
	return d
}

// has reports whether the node has d whole, right and hosted.
func (n *node) has(d oci.Digest) bool {
	if !n.local.hosted(d) {
		return false
	}
	b, err := n.store.Open(d)
	if err != nil {
		return false
	}
	defer func() { _ = b.Close() }()
	var buf bytes.Buffer
	if _, err := buf.ReadFrom(b.File()); err != nil {
		return false
	}
	return oci.FromBytes(d.Algorithm(), buf.Bytes()) == d
}

// checkClean fails the test unless what is left of incomplete blobs goes away.
func (n *node) checkClean() {
	n.farm.t.Helper()
	for range 1000 {
		if n.store.Usage().UploadBytes == 0 && n.receiver.limit.total() == 0 {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	n.farm.t.Errorf("%s still has parts of incomplete blobs", n.id)
}

// data returns n bytes that only this seed has.
func data(seed uint64, n int) []byte {
	out := make([]byte, n)
	r := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), byte(seed >> 16), byte(seed >> 24), byte(seed >> 32), 1})
	_, _ = r.Read(out)
	return out
}
