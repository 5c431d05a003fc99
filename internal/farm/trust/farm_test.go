package trust

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	grpccreds "google.golang.org/grpc/credentials"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A virtualFarm is a farm of nodes with real certificates, TLS and gRPC, in memory and in virtual time. It stands in for the catalog and for
// gossip. Addresses are node ids.
type virtualFarm struct {
	t   *testing.T
	cfg Config

	logMu sync.Mutex
	log   bytes.Buffer // of all nodes

	mu          sync.Mutex
	nodes       map[string]*virtualNode
	voters      []string
	catalogDown bool
	files       func(id string) Files      // for mode FromFiles
	swapFault   func(id, key string) error // may make a write to the catalog fail
	silent      map[string]bool            // nodes that gossip lists without an epoch, also while they are stopped
	forgedEpoch uint64                     // what gossip lists as the epoch of silent nodes
	isolated    map[string]bool            // nodes that know nobody by gossip
	catalog     map[string]Entry
	ownCatalogs map[string]map[string]Entry // of nodes that do not use catalog, by node
	index       uint64
	leaderAhead time.Duration // of the clock of the catalog's leader
	reads       atomic.Int64  // of the catalog
}

// A virtualNode is a node of a virtualFarm.
type virtualNode struct {
	*Trust

	farm *virtualFarm
	id   string
	dir  string

	peerPort, gossipPort *bufconn.Listener
	shutdown             func() // nil while the node is stopped; guarded by virtualFarm.mu

	mu      sync.Mutex
	conns   map[string]*grpc.ClientConn
	changed []uint64 // epochs that the node was told of
}

// withFarm runs f in virtual time with a farm that has no nodes yet. At the end it checks that no secret was logged.
func withFarm(t *testing.T, cfg Config, f func(t *testing.T, farm *virtualFarm)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		farm := newFarm(t, cfg)
		defer farm.stop()
		f(t, farm)
		farm.checkLog()
	})
}

func newFarm(t *testing.T, cfg Config) *virtualFarm {
	return &virtualFarm{
		t: t, cfg: cfg, nodes: map[string]*virtualNode{}, catalog: map[string]Entry{}, silent: map[string]bool{}, isolated: map[string]bool{},
	}
}

// checkLog fails the test when the log of the nodes has a key or a token.
func (f *virtualFarm) checkLog() {
	f.t.Helper()
	var secrets [][]byte
	for _, n := range f.nodes {
		secrets = append(secrets, n.GossipKeys()...)
		if s := n.ca.get(); s != nil {
			secrets = append(secrets, s.key[:])
		}
	}
	log := f.logged()
	for _, s := range secrets {
		if strings.Contains(log, hex.EncodeToString(s)) || strings.Contains(log, base64.StdEncoding.EncodeToString(s)) || strings.Contains(log, string(s)) {
			f.t.Error("the log shows a key")
		}
	}
	if strings.Contains(log, tokenPrefix) || strings.Contains(log, "PRIVATE") {
		f.t.Error("the log shows a token or a private key")
	}
}

// start starts a farm whose first node has founded it and whose other nodes have joined. The first voters of them are voters.
func (f *virtualFarm) start(voters int, ids ...string) []*virtualNode {
	f.t.Helper()
	f.setVoters(ids[0])
	first := f.open(ids[0])
	if err := first.Found(); err != nil {
		f.t.Fatal(err)
	}
	first.start()
	synctest.Wait()
	all := []*virtualNode{first}
	for _, id := range ids[1:] {
		n := f.open(id)
		if err := n.Join(f.t.Context(), f.token(first, 1), []string{ids[0]}); err != nil {
			f.t.Fatalf("Join() of %s = %v", id, err)
		}
		n.start()
		all = append(all, n)
	}
	f.setVoters(ids[:voters]...)
	time.Sleep(10 * time.Second)
	synctest.Wait()
	return all
}

func (f *virtualFarm) setVoters(ids ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.voters = ids
}

// setCatalogDown makes the catalog fail, or answer again.
func (f *virtualFarm) setCatalogDown(down bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.catalogDown = down
}

// token returns a token for uses nodes that the node at has created.
func (f *virtualFarm) token(at *virtualNode, uses int) Token {
	f.t.Helper()
	token, info, err := at.CreateToken(f.t.Context(), time.Hour, uses, false)
	if err != nil {
		f.t.Fatalf("CreateToken() = %v", err)
	}
	if info.ID != token.ID() || info.Uses != uses || info.Used != 0 {
		f.t.Fatalf("CreateToken() = %v, %+v; want the same id and %d uses", token, info, uses)
	}
	return token
}

// open opens a node: a new one, or an earlier one with what it has on disk.
func (f *virtualFarm) open(id string) *virtualNode {
	f.t.Helper()
	n := &virtualNode{farm: f, id: id, conns: map[string]*grpc.ClientConn{}}
	f.mu.Lock()
	if old := f.nodes[id]; old != nil {
		n.dir = old.dir
	}
	f.mu.Unlock()
	if n.dir == "" {
		n.dir = f.t.TempDir()
	}
	cfg := f.cfg
	cfg.Dir, cfg.Node, cfg.Farm = n.dir, id, farmName
	cfg.ExpectedNode = func(address string) (string, bool) { return address, true }
	if f.files != nil {
		cfg.Mode, cfg.Files = FromFiles, f.files(id)
	}
	deps := Dependencies{Catalog: nodeCatalog{n}, Membership: n, Conn: n.conn, Changed: n.recordChange, JoinAddresses: f.ids}
	var err error
	if n.Trust, err = Open(cfg, deps, slog.New(slog.NewTextHandler(f, &slog.HandlerOptions{Level: slog.LevelDebug}))); err != nil {
		f.t.Fatal(err)
	}
	n.enrollment.client.dial = f.dial
	f.mu.Lock()
	f.nodes[id] = n
	f.mu.Unlock()
	return n
}

// Write implements io.Writer for the nodes' log.
func (f *virtualFarm) Write(line []byte) (int, error) {
	f.logMu.Lock()
	defer f.logMu.Unlock()
	return f.log.Write(line)
}

func (f *virtualFarm) logged() string {
	f.logMu.Lock()
	defer f.logMu.Unlock()
	return f.log.String()
}

// start starts the node's servers and its background work.
func (n *virtualNode) start() {
	server := grpc.NewServer(grpc.Creds(nodeCreds{n: n}), grpc.WaitForHandlers(true)) // handlers write to n.dir
	n.Register(server)
	n.peerPort, n.gossipPort = bufconn.Listen(1<<16), bufconn.Listen(1<<16)
	ctx, cancel := context.WithCancel(n.farm.t.Context())
	wg, gossipPort := new(sync.WaitGroup), n.gossipPort
	n.farm.mu.Lock()
	n.shutdown = func() {
		cancel()
		server.Stop()
		_ = gossipPort.Close()
		n.closeConnections()
		wg.Wait()
		n.closeConnections()
	}
	n.farm.mu.Unlock()
	wg.Go(func() { _ = server.Serve(n.peerPort) })
	wg.Go(func() { _ = n.Run(ctx) })
	wg.Go(func() {
		for {
			c, err := gossipPort.Accept()
			if err != nil {
				return
			}
			n.ServeJoin(c)
		}
	})
}

// stop stops the node if it runs, without a word to others.
func (n *virtualNode) stop() {
	n.farm.mu.Lock()
	shutdown := n.shutdown
	n.shutdown = nil
	n.farm.mu.Unlock()
	if shutdown != nil {
		shutdown()
	}
}

// restart stops the node and starts it again with what it has on disk.
func (n *virtualNode) restart() *virtualNode {
	n.stop()
	again := n.farm.open(n.id)
	again.start()
	return again
}

func (f *virtualFarm) stop() {
	f.mu.Lock()
	all := slices.Collect(maps.Values(f.nodes))
	f.mu.Unlock()
	for _, n := range all {
		n.stop()
		n.closeConnections()
	}
}

// closeConnections closes all connections of a node, even of one that does not run.
func (n *virtualNode) closeConnections() {
	n.mu.Lock()
	conns := slices.Collect(maps.Values(n.conns))
	n.conns = map[string]*grpc.ClientConn{}
	n.mu.Unlock()
	for _, c := range conns {
		_ = c.Close()
	}
	n.credentials.connections.closeWhere(func(*connection) bool { return true })
}

// ids returns the ids of all nodes.
func (f *virtualFarm) ids() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Sorted(maps.Keys(f.nodes))
}

// node returns a node if it runs, else nil.
func (f *virtualFarm) node(id string) *virtualNode {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := f.nodes[id]; n != nil && n.shutdown != nil {
		return n
	}
	return nil
}

var errConnectionRefused = errors.New("connection refused")

// dial connects to the gossip port of a node.
func (f *virtualFarm) dial(ctx context.Context, address string) (net.Conn, error) {
	n := f.node(address)
	if n == nil {
		return nil, errConnectionRefused
	}
	return n.gossipPort.DialContext(ctx)
}

func (n *virtualNode) recordChange(s State) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.changed = append(n.changed, s.Epoch)
}

// conn returns a gRPC connection to the peer port of a node.
func (n *virtualNode) conn(address string) (grpc.ClientConnInterface, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if c := n.conns[address]; c != nil {
		return c, nil
	}
	c, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(nodeCreds{n: n, address: address}),
		grpc.WithContextDialer(func(ctx context.Context, id string) (net.Conn, error) {
			other := n.farm.node(id)
			if other == nil {
				return nil, errConnectionRefused
			}
			return other.peerPort.DialContext(ctx)
		}), grpc.WithDisableServiceConfig())
	if err == nil {
		n.conns[address] = c
	}
	return c, err
}

// Voters implements Membership.
func (n *virtualNode) Voters() []member.Member {
	return n.visible(n.farm.members(n.farm.voterIDs(), false))
}

// Members implements Membership.
func (n *virtualNode) Members() []member.Member { return n.visible(n.farm.members(n.farm.ids(), true)) }

func (n *virtualNode) visible(list []member.Member) []member.Member {
	n.farm.mu.Lock()
	defer n.farm.mu.Unlock()
	if n.farm.isolated[n.id] {
		return nil
	}
	return list
}

// IsVoter implements Membership.
func (n *virtualNode) IsVoter(id string) bool { return slices.Contains(n.farm.voterIDs(), id) }

func (f *virtualFarm) voterIDs() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.voters)
}

func (f *virtualFarm) members(ids []string, running bool) (list []member.Member) {
	for _, id := range ids {
		n := f.node(id)
		f.mu.Lock()
		silent, epoch := f.silent[id], f.forgedEpoch
		f.mu.Unlock()
		if n == nil && running && !silent {
			continue
		}
		m := member.Member{ID: id, PeerAddr: id}
		if silent {
			m.Epoch = epoch
		} else if n != nil {
			m.Epoch = n.State().Epoch
		}
		list = append(list, m)
	}
	return list
}

// nodeCreds makes gRPC use a node's handshakes, as the peer port does.
type nodeCreds struct {
	n       *virtualNode
	address string
}

type nodeInfo struct{ id string }

func (nodeInfo) AuthType() string { return "test" }

func (i nodeInfo) PeerID() string { return i.id }

func (c nodeCreds) ClientHandshake(ctx context.Context, _ string, raw net.Conn) (net.Conn, grpccreds.AuthInfo, error) {
	conn, id, err := c.n.Client(ctx, raw, c.address, "h2")
	return conn, nodeInfo{id}, err
}

func (c nodeCreds) ServerHandshake(raw net.Conn) (net.Conn, grpccreds.AuthInfo, error) {
	conn, id, _, err := c.n.Server(c.n.farm.t.Context(), raw)
	return conn, nodeInfo{id}, err
}

func (c nodeCreds) Info() grpccreds.ProtocolInfo { return grpccreds.ProtocolInfo{} }

func (c nodeCreds) Clone() grpccreds.TransportCredentials { return c }

func (c nodeCreds) OverrideServerName(string) error { return nil }

// A nodeCatalog is the farm's catalog as one node reaches it: it answers while most voters run and have valid certificates.
type nodeCatalog struct{ n *virtualNode }

var errNoQuorum = errors.New("no quorum")

func (c nodeCatalog) quorum() error {
	f := c.n.farm
	f.mu.Lock()
	down := f.catalogDown || f.isolated[c.n.id] // only gossip has the addresses of the voters
	f.mu.Unlock()
	good := 0
	voters := f.voterIDs()
	for _, id := range voters {
		if n := f.node(id); n != nil && n.IsMember() {
			good++
		}
	}
	if down || good <= len(voters)/2 || !c.n.IsMember() {
		return errNoQuorum
	}
	return nil
}

var errNoSettings = errors.New("the node is not trusted")

// access fails without a quorum, and when no running voter trusts the node: ordinary members can neither read nor write settings.
// It accepts the founder of another farm, so that tests can give two founders one catalog.
func (c nodeCatalog) access() error {
	if err := c.quorum(); err != nil {
		return err
	}
	for _, id := range c.n.farm.voterIDs() {
		if voter := c.n.farm.node(id); voter != nil && (voter.IsTrusted(c.n.id) || voter.State().Farm() != c.n.State().Farm()) {
			return nil
		}
	}
	return errNoSettings
}

// entries returns the content of the node's catalog. The caller holds virtualFarm.mu.
func (c nodeCatalog) entries() map[string]Entry {
	if own := c.n.farm.ownCatalogs[c.n.id]; own != nil {
		return own
	}
	return c.n.farm.catalog
}

// Get implements Catalog.
func (c nodeCatalog) Get(_ context.Context, key string) ([]byte, uint64, error) {
	if err := c.access(); err != nil {
		return nil, 0, err
	}
	f := c.n.farm
	f.reads.Add(1)
	f.mu.Lock()
	defer f.mu.Unlock()
	e := c.entries()[key]
	return bytes.Clone(e.Value), e.Index, nil
}

// List implements Catalog.
func (c nodeCatalog) List(_ context.Context, prefix string) ([]Entry, error) {
	if err := c.access(); err != nil {
		return nil, err
	}
	f := c.n.farm
	f.reads.Add(1)
	f.mu.Lock()
	defer f.mu.Unlock()
	var list []Entry
	for _, key := range slices.Sorted(maps.Keys(c.entries())) {
		if strings.HasPrefix(key, prefix) {
			list = append(list, c.entries()[key])
		}
	}
	return list, nil
}

// Now implements Catalog. The leader's clock may differ from that of all nodes.
func (c nodeCatalog) Now(context.Context) (time.Time, error) {
	c.n.farm.mu.Lock()
	ahead := c.n.farm.leaderAhead
	c.n.farm.mu.Unlock()
	return time.Now().Add(ahead), c.quorum()
}

// Swap implements Catalog.
func (c nodeCatalog) Swap(_ context.Context, key string, value []byte, ifIndex uint64) (uint64, error) {
	if err := c.access(); err != nil {
		return 0, err
	}
	f := c.n.farm
	f.mu.Lock()
	fault := f.swapFault
	f.mu.Unlock()
	if fault != nil {
		if err := fault(c.n.id, key); err != nil {
			return 0, err
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if c.entries()[key].Index != ifIndex {
		return 0, ErrChanged
	}
	f.index++
	if len(value) == 0 {
		delete(c.entries(), key)
		return 0, nil
	}
	c.entries()[key] = Entry{key, bytes.Clone(value), f.index}
	return f.index, nil
}

// record returns the catalog's record of the farm.
func (f *virtualFarm) record() *trustpb.FarmRecord {
	f.t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	r, err := parseRecord(f.catalog[farmKey].Value, checkFarmRecord)
	if err != nil {
		f.t.Fatal(err)
	}
	return r
}

// converged reports whether all running nodes have the catalog's State with a single gossip key, and no rotation is in progress.
func (f *virtualFarm) converged(except ...string) bool {
	record := f.record()
	var key []byte
	for _, id := range f.ids() {
		n := f.node(id)
		if n == nil || slices.Contains(except, id) {
			continue
		}
		s := n.State()
		if key == nil {
			key = s.GossipKeys[0]
		}
		if s.Epoch != record.GetEpoch() || len(s.GossipKeys) != 1 || !bytes.Equal(s.GossipKeys[0], key) {
			return false
		}
	}
	return record.GetRotation().GetStep() == 0 && record.GetRotation().GetRequested() == record.GetRotation().GetStarted()
}

// eventually waits in virtual time until ok returns true, and returns the time that it took. It fails the test after a limit.
func (f *virtualFarm) eventually(limit time.Duration, what string, ok func() bool) time.Duration {
	f.t.Helper()
	began := time.Now()
	for {
		synctest.Wait()
		if ok() {
			return time.Since(began)
		}
		if time.Since(began) > limit {
			f.t.Fatalf("%s: not within %v\n%s", what, limit, f.logged())
		}
		time.Sleep(100 * time.Millisecond)
	}
}
