package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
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
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// TestMain fails when a goroutine is left after all tests have ended.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const mib = 1 << 20

var testRepo = oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}

// A testFarm is a farm in memory whose nodes have only what moves blobs. Each node has members of its own, which a test can
// change.
type testFarm struct {
	t      *testing.T
	up     *memoryUpstream
	change func(id string, c *nodeConfig) // changes the configuration of a node; may be nil
	window int64                          // if not 0, nodes can store nothing, and keep so many bytes of a blob in memory

	hostile    map[string]transferpb.TransferServer // what answers the calls of package transfer in place of a node, by its id
	liars      map[string]trackerpb.TrackerServer   // the same for the calls of package tracker
	noUpstream []string                             // nodes that cannot reach the upstream

	mu        sync.Mutex
	listeners map[string]*bufconn.Listener // by address, which is the node's id
	cut       map[string]bool              // addresses that do not answer
	frozen    map[string]chan struct{}     // nodes that neither send nor receive until the channel is closed
}

// A nodeConfig is what a node of a testFarm is made from.
type nodeConfig struct {
	peers   peers.Config
	options peers.Options
	tracker tracker.Config
	engine  Config
	parts   Parts
}

func newTestFarm(t *testing.T) *testFarm {
	return &testFarm{
		t: t, up: &memoryUpstream{blobs: make(map[oci.Digest][]byte), stuck: make(map[oci.Digest]int)},
		listeners: make(map[string]*bufconn.Listener), cut: make(map[string]bool), frozen: make(map[string]chan struct{}),
	}
}

// dial connects to a node. A node that is cut off never answers.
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

// freeze stops all bytes to and from a node, also those of the upstream, until thaw is called. Connections stay open.
func (f *testFarm) freeze(id string) (thaw func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	ended := make(chan struct{})
	f.frozen[id] = ended
	return func() { close(ended) }
}

// awaitThaw blocks while one of the nodes is frozen. It returns early when closed is closed.
func (f *testFarm) awaitThaw(closed <-chan struct{}, ids ...string) {
	for _, id := range ids {
		f.mu.Lock()
		ended := f.frozen[id]
		f.mu.Unlock()
		if ended == nil {
			continue
		}
		select {
		case <-ended:
		case <-closed:
		}
	}
}

// A freezableConn is a connection between two nodes. It is silent while one of them is frozen.
type freezableConn struct {
	net.Conn
	farm   *testFarm
	ends   []string
	once   sync.Once
	closed chan struct{}
}

func (c *freezableConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.farm.awaitThaw(c.closed, c.ends...)
	return n, err
}

func (c *freezableConn) Write(p []byte) (int, error) {
	c.farm.awaitThaw(c.closed, c.ends...)
	return c.Conn.Write(p)
}

func (c *freezableConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// A freezableUpstream is the upstream of one node. It sends nothing while the node is frozen.
type freezableUpstream struct {
	*memoryUpstream
	farm *testFarm
	id   string
}

func (u freezableUpstream) Blob(ctx context.Context, r Reader, d oci.Digest, off, n int64) (Body, error) {
	if slices.Contains(u.farm.noUpstream, u.id) {
		return Body{}, oci.ErrUnavailable
	}
	body, err := u.memoryUpstream.Blob(ctx, r, d, off, n)
	if err == nil {
		body.ReadCloser = freezableBody{body.ReadCloser.(*upstreamBody), u}
	}
	return body, err
}

type freezableBody struct {
	*upstreamBody
	u freezableUpstream
}

func (b freezableBody) Read(p []byte) (int, error) {
	b.u.farm.awaitThaw(b.closed, b.u.id)
	return b.upstreamBody.Read(p)
}

// A testNode is one node of a testFarm.
type testNode struct {
	*Engine
	network *peers.Network
	tracker *tracker.Tracker
	known   *testMembers
	stop    func()
}

// add starts a node that only knows itself. Its store is in dir.
func (f *testFarm) add(id, dir string) *testNode {
	f.t.Helper()
	n := f.open(id, dir)
	ctx, cancel := context.WithCancel(context.WithoutCancel(f.t.Context()))
	var group sync.WaitGroup
	s, l := grpc.NewServer(append(n.network.ServerOptions(), grpc.WaitForHandlers(true))...), bufconn.Listen(256<<10)
	n.network.Register(s)
	if h := f.liars[id]; h != nil {
		trackerpb.RegisterTrackerServer(s, h)
	} else {
		n.tracker.Register(s, f.up, n.Engine)
	}
	if h := f.hostile[id]; h != nil {
		transferpb.RegisterTransferServer(s, h)
	} else {
		n.RegisterService(s)
	}
	f.mu.Lock()
	f.listeners[id] = l
	f.mu.Unlock()
	group.Go(func() { _ = s.Serve(peers.Listener(l)) })
	group.Go(func() { _ = n.Run(ctx) })
	group.Go(func() { _ = n.tracker.Run(ctx) })
	group.Go(func() { _ = n.store.Run(ctx) })
	<-n.Started()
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

// open creates a node that does not run. The caller closes its store.
func (f *testFarm) open(id, dir string) *testNode {
	f.t.Helper()
	log := slog.New(slog.DiscardHandler)
	n := &testNode{known: &testMembers{self: id}}
	disk := blobstore.Default(dir)
	disk.Issuer = id
	if f.window > 0 {
		disk.MinFreeBytes, disk.MemoryWindow = 1<<60, f.window
	}
	disk.OnEvict = func(d oci.Digest) { n.tracker.BlobChanged(d) }
	store, err := blobstore.Open(disk, log)
	if err != nil {
		f.t.Fatal(err)
	}
	self := member.Member{ID: id, BootID: "boot of " + id, PeerAddr: id}
	c := nodeConfig{peers: peers.Default(), tracker: tracker.Default(), engine: Default()}
	c.peers.Self, c.tracker.Self, c.engine.Self = self, self, self
	c.peers.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := f.dial(ctx, address)
		if err != nil {
			return nil, err
		}
		return &freezableConn{Conn: conn, farm: f, ends: []string{id, address}, closed: make(chan struct{})}, nil
	}
	c.parts = Parts{Store: store, Members: n.known, Upstream: freezableUpstream{f.up, f, id}}
	if f.change != nil {
		f.change(id, &c)
	}
	if n.network, err = peers.New(c.peers, c.options, log); err != nil {
		f.t.Fatal(err)
	}
	c.parts.Peers = n.network
	if n.tracker, err = tracker.New(c.tracker, tracker.Parts{Peers: n.network, Store: store, Members: n.known, Rings: n.known}, log); err != nil {
		f.t.Fatal(err)
	}
	c.parts.Tracker = n.tracker
	if n.Engine, err = New(c.engine, c.parts, log); err != nil {
		f.t.Fatal(err)
	}
	return n
}

// nodes starts nodes with these ids that know each other.
func (f *testFarm) nodes(ids ...string) []*testNode {
	f.t.Helper()
	var all []*testNode
	for _, id := range ids {
		all = append(all, f.add(id, f.t.TempDir()))
	}
	time.Sleep(time.Millisecond) // in virtual time, the first announcements are then over, and the next ones come after 500 ms
	for _, n := range all {
		n.known.set(all, all...)
	}
	return all
}

// testMembers are the members as one node sees them.
type testMembers struct {
	self string

	mu    sync.Mutex
	view  *ring.View
	alive []member.Member
	other []string // members with other rings
}

// set sets the nodes of the ring and the members that are alive.
func (m *testMembers) set(inRing []*testNode, alive ...*testNode) {
	var placed, nodes []member.Member
	for _, n := range inRing {
		placed = append(placed, member.Member{ID: n.cfg.Self.ID, Zone: n.cfg.Self.Zone, Egress: true})
	}
	for _, n := range alive {
		nodes = append(nodes, n.cfg.Self)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.view, m.alive = viewOf(placed), nodes
}

func (m *testMembers) View() *ring.View {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.view == nil {
		m.view = ring.NewBuilder(64).Update([]member.Member{{ID: m.self, Egress: true}})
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
	return slices.DeleteFunc(slices.Clone(m.alive), func(n member.Member) bool { return n.ID == m.self || n.State == member.Gone })
}

// setGone makes gossip say that members are gone. They keep their places on the ring.
func (m *testMembers) setGone(nodes ...*testNode) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, gone := range nodes {
		m.alive[slices.IndexFunc(m.alive, func(n member.Member) bool { return n.ID == gone.cfg.Self.ID })].State = member.Gone
	}
}

func (m *testMembers) OtherRings() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.other
}

func (m *testMembers) Snapshot() []byte               { return nil }
func (m *testMembers) Merge([]byte)                   {}
func (m *testMembers) ObserveRingHash(string, uint64) {}

// A memoryUpstream has blobs in memory.
type memoryUpstream struct {
	mu      sync.Mutex
	blobs   map[oci.Digest][]byte
	stuck   map[oci.Digest]int // of these blobs it sends so many bytes and then nothing more
	sent    atomic.Int64
	delay   time.Duration      // before an answer
	refuses func(Reader) error // returns why the upstream gives nothing to a reader; may be nil
	pace    time.Duration      // before each part of an answer
}

func (u *memoryUpstream) find(d oci.Digest) ([]byte, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	data, ok := u.blobs[d]
	if !ok {
		return nil, oci.ErrNotFound
	}
	return data, nil
}

func (u *memoryUpstream) put(data []byte) oci.Digest {
	d := oci.FromBytes(oci.SHA256, data)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.blobs[d] = data
	return d
}

// Blob implements Upstream.
func (u *memoryUpstream) Blob(_ context.Context, r Reader, d oci.Digest, off, n int64) (Body, error) {
	time.Sleep(u.delay)
	if u.refuses != nil {
		if err := u.refuses(r); err != nil {
			return Body{}, err
		}
	}
	data, err := u.find(d)
	if err != nil {
		return Body{}, err
	}
	end := int64(len(data))
	if n >= 0 {
		end = min(end, off+n)
	}
	body := &upstreamBody{Reader: bytes.NewReader(data[min(off, end):end]), u: u, closed: make(chan struct{})}
	u.mu.Lock()
	defer u.mu.Unlock()
	if most, ok := u.stuck[d]; ok {
		body.Reader, body.hangs = bytes.NewReader(data[off:max(off, min(end, int64(most)))]), true
	}
	return Body{ReadCloser: body, End: end, Size: int64(len(data))}, nil
}

// An upstreamBody counts its bytes. One that hangs never ends.
type upstreamBody struct {
	io.Reader
	u      *memoryUpstream
	hangs  bool
	once   sync.Once
	closed chan struct{}
}

func (b *upstreamBody) Read(p []byte) (int, error) {
	if b.u.pace > 0 {
		time.Sleep(b.u.pace)
		p = p[:min(len(p), 256<<10)]
	}
	select {
	case <-b.closed: // as the body of an HTTP response
		return 0, io.ErrClosedPipe
	default:
	}
	n, err := b.Reader.Read(p)
	b.u.sent.Add(int64(n))
	if err == io.EOF && b.hangs {
		<-b.closed
	}
	return n, err
}

func (b *upstreamBody) Close() error {
	b.once.Do(func() { close(b.closed) })
	return nil
}

// MeasureBlob implements Upstream.
func (u *memoryUpstream) MeasureBlob(_ context.Context, _ Reader, d oci.Digest, _ int64) (int64, error) {
	data, err := u.find(d)
	return int64(len(data)), err
}

// Document implements tracker.Documents: it tells whether a repository has a blob.
func (u *memoryUpstream) Document(_ context.Context, q tracker.Question) (tracker.Answer, error) {
	d := q.Reference.Digest
	data, err := u.find(d)
	return tracker.Answer{Digest: d, Size: int64(len(data))}, err
}

// ownedBy puts the blob of blobOwnedBy into the upstream.
func (f *testFarm) ownedBy(view *ring.View, owner string, n int, salt string) ([]byte, oci.Digest) {
	f.t.Helper()
	data, _ := blobOwnedBy(f.t, view, owner, n, salt)
	return data, f.up.put(data)
}

// blobOwnedBy returns a blob of n bytes that owner owns by a ring. Different salts give different blobs.
func blobOwnedBy(t testing.TB, view *ring.View, owner string, n int, salt string) ([]byte, oci.Digest) {
	t.Helper()
	data := make([]byte, n)
	copy(data, fmt.Sprint(salt, " ", owner))
	d, err := blobstoretest.Tune(data, func(d oci.Digest) bool { return view.Owner(d) == owner })
	if err != nil {
		t.Fatalf("a blob for the owner %s: %v", owner, err)
	}
	return data, d
}

// keep stores a blob on a node, as a pull does.
func (n *testNode) keep(t *testing.T, data []byte) oci.Digest {
	t.Helper()
	d := oci.FromBytes(oci.SHA256, data)
	if err := n.store.Put(t.Context(), d, data, blobstore.Origin{Repository: testRepo}); err != nil {
		t.Fatal(err)
	}
	n.tracker.BlobChanged(d)
	return d
}

// get reads a blob as a client does.
func (n *testNode) get(ctx context.Context, d oci.Digest) ([]byte, error) {
	return n.getWant(ctx, Want{Repository: testRepo, Digest: d})
}

func (n *testNode) getWant(ctx context.Context, w Want) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	h, err := n.Get(w)
	if err != nil {
		return nil, err
	}
	defer func() { _ = h.Close() }()
	if err := h.Ready(ctx, 0); err != nil {
		return nil, err
	}
	size, err := h.Size(ctx)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	out.Grow(int(min(size, 128*mib)) + bytes.MinRead) // growing step by step would copy large blobs many times
	err = h.WriteRange(ctx, &out, 0, size)
	return out.Bytes(), err
}

// mustGet fails the test unless a node gets the blob.
func (n *testNode) mustGet(t *testing.T, d oci.Digest, want []byte) {
	t.Helper()
	if got, err := n.get(t.Context(), d); err != nil || !bytes.Equal(got, want) {
		t.Errorf("get at %s = %d bytes, %v; want the blob of %d", n.cfg.Self.ID, len(got), err, len(want))
	}
}

// randomBlob returns n random bytes, their digest and their piece list.
func randomBlob(n int) ([]byte, oci.Digest, *piece.List) {
	data := make([]byte, n)
	r := rand.NewChaCha8([32]byte{byte(n), byte(n >> 8), byte(n >> 16)})
	_, _ = r.Read(data)
	d := oci.FromBytes(oci.SHA256, data)
	return data, d, listOf(d, data, "issuer")
}

// listOf returns the complete piece list of data.
func listOf(d oci.Digest, data []byte, issuer string) *piece.List {
	l := piece.Issue(d, int64(len(data)), piece.SizeFor(int64(len(data))), issuer)
	h := piece.NewHasher(l)
	for i := range l.Count() {
		off, n := l.Bounds(i)
		_ = h.Piece(data[off : off+n])
	}
	return l
}

// listWithoutMidstates returns the list as it was when it was issued, before the first piece was hashed.
func listWithoutMidstates(t *testing.T, l *piece.List) *piece.List {
	t.Helper()
	l, err := piece.FromHeader(l.Header())
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// leavePieces stores pieces of a blob, as a fetch that was given up does.
func leavePieces(t *testing.T, s *blobstore.Store, l *piece.List, data []byte, pieces ...int) {
	t.Helper()
	p, err := s.OpenPartial(l)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	for _, i := range pieces {
		off, n := l.Bounds(i)
		if err := p.WritePiece(i, data[off:off+n]); err != nil {
			t.Fatal(err)
		}
	}
}

// views caches the rings by their members, because building the same ring for each node of a large farm is slow.
var views sync.Map

func viewOf(members []member.Member) *ring.View {
	key := fmt.Sprintf("%#v", members)
	view, ok := views.Load(key)
	if !ok {
		view = ring.NewBuilder(64).Update(members)
		views.Store(key, view)
	}
	return view.(*ring.View)
}
