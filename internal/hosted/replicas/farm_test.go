package replicas

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// A farm is a set of servers that use real stores and real gRPC in a synctest bubble. It also acts as a fake catalog
// and membership list. It does not detect failures, so tests must call announce to change a member's state.
type farm struct {
	t         *testing.T
	tune      func(*Config)
	tuneStore func(*blobstore.Config)
	sent      atomic.Int64 // total bytes transferred on all connections
	streams   atomic.Int64 // streaming RPCs that the servers have received
	calls     atomic.Int64 // unary RPCs that the servers have received

	mu          sync.Mutex
	nodes       map[string]*node // most recent instance of each server, by ID
	listed      []string
	members     map[string]member.Member
	content     content
	ownerErr    error
	onLinkQuery func() // called by HaveRepoLinks during garbage collection
}

const (
	// repairDelay is shorter than the default, because simulating each periodic check takes real CPU time.
	repairDelay = 30 * time.Second
	// settleTime is long enough for several periodic checks and the resulting repairs to complete.
	settleTime = 10 * time.Second
)

// content is an immutable snapshot of the digests in the fake catalog. It implements Content.
type content struct {
	index   uint64
	digests []oci.Digest
}

func (c content) Index() uint64                 { return c.index }
func (c content) Digests() iter.Seq[oci.Digest] { return slices.Values(c.digests) }
func (c content) Holds(d oci.Digest) bool       { return slices.Contains(c.digests, d) }
func (c content) Retains(d oci.Digest) bool     { return c.Holds(d) }
func (content) Kept() iter.Seq[oci.Digest]      { return slices.Values([]oci.Digest{}) }

func (content) Parts(_ string, d oci.Digest) []oci.Digest { return []oci.Digest{d} }

// withFarm starts n servers named s1, s2 and so on, waits until they are ready, and runs test.
func withFarm(t *testing.T, n int, tune func(*Config), test func(*testing.T, *farm)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &farm{t: t, tune: tune, nodes: make(map[string]*node), members: make(map[string]member.Member)}
		for i := range n {
			f.add(fmt.Sprintf("s%d", i+1)).awaitReady()
		}
		test(t, f)
	})
}

func (f *farm) withLock(do func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	do()
}

func (f *farm) ID() string { return "catalog" }

func (f *farm) Servers() (ids []string) {
	f.withLock(func() { ids = slices.Clone(f.listed) })
	return ids
}

func (f *farm) Local() (c Content) {
	f.withLock(func() { c = f.content })
	return c
}

func (f *farm) Index(context.Context) (uint64, error) { return f.Local().Index(), nil }

func (f *farm) CheckOwner() (err error) {
	f.withLock(func() { err = f.ownerErr })
	return err
}

func (f *farm) HaveRepoLinks(_ context.Context, digests []oci.Digest) (linked []bool, _ error) {
	for _, d := range digests {
		linked = append(linked, f.Local().Holds(d))
	}
	if f.onLinkQuery != nil {
		f.onLinkQuery()
	}
	return linked, nil
}

func (f *farm) member(id string) (m member.Member, known bool) {
	f.withLock(func() { m, known = f.members[id] })
	return m, known
}

func (f *farm) node(id string) (n *node) {
	f.withLock(func() { n = f.nodes[id] })
	return n
}

// live returns the running servers.
func (f *farm) live() (all []*node) {
	f.withLock(func() { all = slices.Collect(maps.Values(f.nodes)) })
	return slices.DeleteFunc(all, func(n *node) bool { return n.stopped.Load() })
}

func (f *farm) link(d oci.Digest) {
	f.withLock(func() { f.content = content{f.content.index + 1, append(slices.Clip(f.content.digests), d)} })
}

// holders returns the number of running servers that store d as a hosted blob.
func (f *farm) holders(d oci.Digest) (count int) {
	for _, n := range f.live() {
		if n.hasReplica(d) {
			count++
		}
	}
	return count
}

// wantHolders fails the test unless every blob in the catalog has between lo and hi replicas, inclusive.
func (f *farm) wantHolders(when string, lo, hi int) {
	f.t.Helper()
	for d := range f.Local().Digests() {
		if got := f.holders(d); got < lo || got > hi {
			f.t.Fatalf("%s: %d servers store blob %s; want %d to %d", when, got, d, lo, hi)
		}
	}
}

// repaired returns the number of replicas that the live servers have fetched.
func (f *farm) repaired() (sum int64) {
	for _, n := range f.live() {
		sum += n.Stats().Repaired
	}
	return sum
}

// A node is one instance of a server. Restarting the server creates a new node.
type node struct {
	*Replicator
	f        *farm
	id, dir  string
	store    *blobstore.Store
	listener *bufconn.Listener
	kill     func()
	stopped  atomic.Bool
	hangs    atomic.Bool // if set, incoming RPCs block until they are cancelled
}

// add starts a server with an empty disk.
func (f *farm) add(id string) *node {
	// Prefer tmpfs, because the stores sync every blob and a busy disk would slow the tests down.
	dir, err := os.MkdirTemp("/dev/shm", "replicas")
	if err != nil {
		dir = f.t.TempDir()
	}
	f.t.Cleanup(func() { _ = os.RemoveAll(dir) })

	f.withLock(func() { f.listed = append(f.listed, id) })
	return f.start(id, dir)
}

func (f *farm) start(id, dir string) *node {
	log := slog.New(slog.DiscardHandler)
	storeCfg := blobstore.Default(dir)
	cfg := Default(id)
	cfg.RepairDelay = repairDelay
	if f.tuneStore != nil {
		f.tuneStore(&storeCfg)
	}
	if f.tune != nil {
		f.tune(&cfg)
	}

	n := &node{f: f, id: id, dir: dir, listener: bufconn.Listen(256 << 10)}
	conns := &connections{f: f, open: make(map[string]*grpc.ClientConn)}
	var err error
	if n.store, err = blobstore.Open(storeCfg, log); err != nil {
		f.t.Fatal(err)
	}

	n.Replicator, err = New(cfg, Deps{
		Store:     n.store,
		Catalog:   f,
		Member:    f.member,
		Conn:      conns.get,
		Reachable: f.reachable,
		Changed:   func(oci.Digest) {},
	}, log)
	if err != nil {
		f.t.Fatal(err)
	}

	server := n.newServer()
	f.withLock(func() {
		f.nodes[id] = n
		f.members[id] = member.Member{ID: id, BootID: fmt.Sprint(rand.Uint64()), PeerAddr: id, State: member.Active}
	})

	ctx, cancel := context.WithCancel(context.WithoutCancel(f.t.Context()))
	var tasks sync.WaitGroup
	tasks.Go(func() { _ = server.Serve(n.listener) })
	tasks.Go(func() { _ = n.Run(ctx) })
	n.kill = sync.OnceFunc(func() {
		n.stopped.Store(true)
		cancel()
		server.Stop()
		tasks.Wait()
		conns.close()
		_ = n.store.Close()
	})
	f.t.Cleanup(n.kill)
	return n
}

func (n *node) newServer() *grpc.Server {
	mayHang := func(ctx context.Context) error {
		if n.hangs.Load() {
			<-ctx.Done()
		}
		return ctx.Err()
	}

	unary := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		n.f.calls.Add(1)
		if err := mayHang(ctx); err != nil {
			return nil, err
		}
		return handle(ctx, request)
	}

	stream := func(service any, s grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		n.f.streams.Add(1)
		if err := mayHang(s.Context()); err != nil {
			return err
		}
		return handle(service, s)
	}

	server := grpc.NewServer(grpc.ForceServerCodecV2(bulk.NewCodec()), grpc.WaitForHandlers(true),
		grpc.UnaryInterceptor(unary), grpc.StreamInterceptor(stream))
	n.Register(server)
	return server
}

// reachable reports whether m is running. Like a real probe, it gives gRPC time to reconnect.
func (f *farm) reachable(_ context.Context, m member.Member) bool {
	if f.node(m.ID).stopped.Load() {
		return false
	}
	time.Sleep(time.Second)
	return true
}

// connections holds one node's outgoing gRPC connections.
type connections struct {
	f    *farm
	mu   sync.Mutex
	open map[string]*grpc.ClientConn
}

func (c *connections) get(id string) (_ grpc.ClientConnInterface, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.open[id] == nil {
		c.open[id], err = grpc.NewClient("passthrough:///"+id, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bulk.NewCodec())),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{
					BaseDelay:  400 * time.Millisecond,
					MaxDelay:   400 * time.Millisecond,
					Multiplier: 1,
				},
			}),
			grpc.WithContextDialer(func(ctx context.Context, id string) (net.Conn, error) {
				conn, err := c.f.node(id).listener.DialContext(ctx)
				if err != nil {
					return nil, err
				}
				return countingConn{conn, &c.f.sent}, nil
			}))
	}

	return c.open[id], err
}

func (c *connections) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.open {
		_ = conn.Close()
	}
}

type countingConn struct {
	net.Conn
	bytes *atomic.Int64
}

func (c countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.bytes.Add(int64(n))
	return n, err
}

func (c countingConn) Write(p []byte) (int, error) {
	c.bytes.Add(int64(len(p)))
	return c.Conn.Write(p)
}

// announce sets n's membership state, as if the change had arrived through gossip.
func (n *node) announce(state member.State) {
	n.f.withLock(func() {
		m := n.f.members[n.id]
		m.State = state
		n.f.members[n.id] = m
	})
}

func (n *node) restart() *node {
	n.kill()
	return n.f.start(n.id, n.dir)
}

func (n *node) awaitReady() *node {
	n.f.t.Helper()
	for began := time.Now(); n.Ready() != nil; time.Sleep(50 * time.Millisecond) {
		if time.Since(began) > 2*time.Minute {
			n.f.t.Fatalf("%s: Ready() = %v after 2m; want nil", n.id, n.Ready())
		}
	}
	return n
}

func (n *node) hasReplica(d oci.Digest) bool {
	info, err := n.store.Stat(d)
	return err == nil && info.Hosted
}

func randomBlob(size int) ([]byte, oci.Digest) {
	data := make([]byte, size)
	for i := range data {
		data[i] = byte(rand.Uint32())
	}
	return data, oci.FromBytes(oci.SHA256, data)
}

// replicate stores a new blob on n and replicates it, but does not add it to the catalog.
func (n *node) replicate(size int) (oci.Digest, error) {
	data, d := randomBlob(size)
	ctx := n.f.t.Context()
	return d, errors.Join(n.store.Put(ctx, d, data, blobstore.Origin{Hosted: true}), n.Replicate(ctx, d, ""))
}

// push replicates count new blobs and adds them to the catalog. It returns the last blob's digest.
func (n *node) push(count, size int) (d oci.Digest) {
	n.f.t.Helper()
	for range count {
		var err error
		if d, err = n.replicate(size); err != nil {
			n.f.t.Fatalf("Replicate on %s = %v; want nil", n.id, err)
		}
		n.f.link(d)
	}
	return d
}

// overwrite replaces the content of n's replica of d with size zero bytes, and returns the file's name.
func (n *node) overwrite(d oci.Digest, size int) string {
	n.f.t.Helper()
	file := filepath.Join(n.dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex())
	if err := errors.Join(os.Chmod(file, 0o600), os.WriteFile(file, make([]byte, size), 0o600)); err != nil {
		n.f.t.Fatal(err)
	}
	return file
}
