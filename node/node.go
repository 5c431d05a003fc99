package node

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/admin/pulls/recorder"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/hosts"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// catalogDir is the directory in the data directory that package catalog uses.
const catalogDir = "catalog"

// A Node is one running p2pd: all packages, wired together. It has no logic of its own but the order in which they start and stop.
type Node struct {
	cfg     Config
	id      string
	server  bool // the node's role, which is fixed until Run returns
	boot    string
	started time.Time
	log     *slog.Logger
	metrics *prometheus.Registry

	store     *blobstore.Store
	trust     *trust.Trust
	upstreams *mirror.Upstreams
	gossip    *gossip.Gossip
	hosts     *hosts.Keeper
	directory *directory
	network   *peers.Network
	catalog   *catalog.Catalog
	guard     *hosted.CatalogGuard
	tracker   *tracker.Tracker
	engine    *transfer.Engine
	replicas  *replicas.Replicator
	hosted    *hosted.Registry
	authority *access.Authority
	mirror    *mirror.Mirror
	warmer    *rollout.Warmer
	operator  *rollout.Operator
	drainer   *drain.Drainer
	pulls     *recorder.Recorder
	monitor   *monitor.Monitor

	peer     net.Listener
	peers    *grpc.Server
	registry registryServer
	admin    []adminServer
	ready    chan struct{} // closed when the servers run
}

// Open locks the data directory, opens the listeners and creates all packages. It may change the farm on disk (see
// adoptDataDir), but starts nothing. It fails when another node uses the directory, when an address is taken (*AddressError),
// or when cfg is wrong. The caller calls Run, or Close if it does not.
func Open(ctx context.Context, cfg Config, log *slog.Logger) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	n := &Node{cfg: cfg.complete(), boot: strings.ToLower(rand.Text()[:16]), started: time.Now(), log: log, metrics: newMetrics(), ready: make(chan struct{})}
	for _, open := range []func(context.Context) error{
		n.openTrust, n.openStore, n.adoptDataDir, n.openFarm, n.openHosts, n.openBlobs, n.openRollout, n.openDrain, n.openMonitor, n.openServers, n.openMetrics,
	} {
		if err := open(ctx); err != nil {
			return nil, errors.Join(err, n.Close())
		}
	}
	return n, nil
}

// openStore creates and locks the data directory, and opens the blob store.
func (n *Node) openStore(context.Context) error {
	if err := os.MkdirAll(n.cfg.DataDir, 0o750); err != nil {
		return fmt.Errorf("make data directory: %w", err)
	}
	store := n.cfg.Store
	store.Issuer = n.id
	// The store is opened before the packages that it calls, and runs after they are there.
	store.OnCorrupt = func(d oci.Digest, piece int) {
		if n.engine != nil {
			n.engine.Corrupted(d, piece)
		}
	}
	store.OnEvict = func(d oci.Digest) {
		if n.tracker != nil {
			n.tracker.BlobChanged(d)
		}
	}
	store.MayEvict = func(ctx context.Context, digests []oci.Digest) []oci.Digest {
		if n.tracker == nil {
			return nil
		}
		return n.tracker.MayDrop(ctx, digests)
	}
	var err error
	if n.store, err = blobstore.Open(store, n.log); err != nil {
		return err
	}
	return nil
}

// openFarm opens the peer listener, and creates what connects this node with its farm: gossip, the ring, connections, the
// catalog. It fails with an *AddressError when the address is taken, and when one of the packages refuses its configuration.
func (n *Node) openFarm(ctx context.Context) error {
	listen := net.ListenConfig{Control: peers.SocketOptions}
	var err error
	if n.peer, err = listen.Listen(ctx, network("tcp", n.cfg.PeerListen), n.cfg.PeerListen); err != nil {
		return addressError("peer.listen", n.cfg.PeerListen, err)
	}
	self, err := n.self()
	if err != nil {
		return err
	}
	g := n.cfg.Gossip
	g.ID, g.BootID, g.Farm, g.Zone, g.Version = n.id, n.boot, n.cfg.Farm, n.cfg.Zone, n.cfg.Version
	g.PeerAddr, g.Egress = self.PeerAddr, n.cfg.Egress != EgressNo
	g.Name, g.Server = n.cfg.Name, n.server
	g.AddressFile = filepath.Join(n.cfg.DataDir, addressesFile)
	if n.cfg.Trust.Mode != trust.None {
		n.secureGossip(&g)
	}
	if n.gossip, err = gossip.New(g, n.log); err != nil {
		return err
	}
	n.directory = newDirectory(n.gossip, n.cfg.Partitions, n.log)
	n.directory.onChange = append(n.directory.onChange, n.trust.MembersChanged)

	streams := peers.NewStreamListener(n.peer.Addr())
	connections, options := n.cfg.Peers, peers.Options{
		Streams: streams.Add, Member: n.gossip.Member, Status: adminBackend{n}.statusJSON, Pulls: adminBackend{n}.pullsJSON,
	}
	connections.Self = self
	if n.cfg.Trust.Mode != trust.None {
		options.Secure = n.trust
	}
	if n.network, err = peers.New(connections, options, n.log); err != nil {
		return err
	}
	n.authority = access.NewAuthority(n.cfg.Hosted.Prefix, accessSettings{n}, n.log)
	cfg := n.cfg.Catalog
	cfg.Dir, cfg.Node, cfg.Server = filepath.Join(n.cfg.DataDir, catalogDir), n.id, n.server
	if cfg.Expect == 0 && len(n.cfg.Gossip.Seeds) > 0 {
		cfg.Expect = usualServers
	}
	if n.catalog, err = catalog.Open(cfg, catalog.Parts{
		Farm: n.gossip, Authorizer: n.authority,
		Attachment: n.trust.Revocations, RestoreAttachment: n.trust.MergeRevocations,
		Observer: lateRollout{n}, Latency: &n.network.Latency, Streams: streams, Dial: n.network.DialStream, Conn: n.conn,
	}, n.log); err != nil {
		return err
	}
	return nil
}

// self returns this node as other members see it. It fails when peer.advertise is no address.
func (n *Node) self() (member.Member, error) {
	advertise, err := advertised(n.cfg.PeerAdvertise, n.peer)
	return member.Member{ID: n.id, BootID: n.boot, PeerAddr: advertise, Zone: n.cfg.Zone, Name: n.cfg.Name, Server: n.server}, err
}

// conn returns the gRPC connection to the peer listener at address, without dialling. It fails when the address is invalid or the
// node has stopped.
func (n *Node) conn(address string) (grpc.ClientConnInterface, error) { return n.network.Conn(address) }

// openBlobs creates the parts of the node that fetch, copy and serve blobs. It fails when the configuration of a part is invalid.
func (n *Node) openBlobs(context.Context) error {
	self, err := n.self()
	if err != nil {
		return err
	}
	n.cfg.Mirror.Server = n.server
	if n.upstreams, err = mirror.OpenUpstreams(n.cfg.Mirror, n.store, n.log); err != nil {
		return err
	}
	search, engine := n.cfg.Tracker, n.cfg.Transfer
	search.Self, engine.Self = self, self
	if n.tracker, err = tracker.New(search, tracker.Parts{
		Peers: n.network, Store: n.store, Members: n.directory, Rings: n.directory, Credentials: n.upstreams.Credentials(),
		IsServer: n.isServer,
	}, n.log); err != nil {
		return err
	}
	if n.engine, err = transfer.New(engine, transfer.Parts{
		Store: n.store, Peers: n.network, Tracker: n.tracker, Members: n.directory, Upstream: n.upstreams,
		Connections: n.upstreams.Connections, Credentials: n.upstreams.Credentials(),
		Hosted: func(r oci.Repository) bool { return n.hosted.Hosts(r) },
	}, n.log); err != nil {
		return err
	}
	if err := n.openHosted(); err != nil {
		return err
	}
	n.mirror = mirror.New(n.cfg.Mirror, mirror.Parts{
		Store: n.store, Upstreams: n.upstreams, Owners: n.tracker, Swarms: n.engine, Hosted: n.hosted, Joined: n.directory.joined,
		Pins: lateRollout{n}, HasEgress: func() bool { return n.gossip.Self().Egress }, Metrics: n.metrics,
	}, n.log)
	return nil
}

// openServers creates the servers for other nodes, for container engines and for operators, and opens the listeners of the
// last two. It fails with an *AddressError when an address is taken. It also fails when the registry's configuration or
// certificate, or the admin token, cannot be used.
func (n *Node) openServers(context.Context) error {
	n.openPeerServer()
	n.openAccess()
	if err := n.openRegistryTLS(); err != nil {
		return err
	}
	handler, err := n.newRegistryHandler()
	if err != nil {
		return err
	}
	n.registry.http = registryapi.NewServer(n.cfg.Registry, n.registry.count(handler), n.log)
	if err := n.registry.listen(n.cfg, n.log); err != nil {
		return err
	}
	if err := n.updateRegistryNames(); err != nil {
		return err
	}
	return n.openAdmin()
}

// openPeerServer creates the gRPC server for other nodes with the services of all packages, and registers the metrics of all packages.
func (n *Node) openPeerServer() {
	n.peers = grpc.NewServer(n.network.ServerOptions()...)
	n.network.Register(n.peers)
	n.tracker.Register(n.peers, lateMirror{n}, n.engine)
	n.engine.RegisterService(n.peers)
	n.catalog.Register(n.peers)
	n.replicas.Register(n.peers)
	n.warmer.Register(n.peers)
	n.drainer.Register(n.peers)
	n.hosts.Register(n.peers)
	n.metrics.MustRegister(
		transferCollector(n.engine), upstreamCollector{n.upstreams}, replicasCollector(n.replicas), n.catalog.Collector(), n.gossip.Collector(),
	)
	n.trust.Register(n.peers)
	n.metrics.MustRegister(n.trust.Collector())
}

// Close releases the listeners and the data directory. Run does so by itself when it returns. Close may be called twice.
func (n *Node) Close() error {
	var errs []error
	listeners := n.registry.listeners
	if n.peer != nil {
		listeners = append(listeners, n.peer)
	}
	for _, a := range n.admin {
		listeners = append(listeners, a.listener)
	}
	for _, l := range listeners {
		if err := l.Close(); err != nil && !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if n.catalog != nil {
		errs = append(errs, n.catalog.Close())
	}
	if n.upstreams != nil {
		n.upstreams.Close()
	}
	if n.store != nil {
		errs = append(errs, n.store.Close())
	}
	return errors.Join(errs...)
}

// Ready returns a channel that is closed when the servers run.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// IsServer reports whether the node is a server.
func (n *Node) IsServer() bool { return n.server }

// ID returns the node's ID, which stays the same over restarts.
func (n *Node) ID() string { return n.id }

// RegistryAddresses returns the addresses that the registry listens on.
func (n *Node) RegistryAddresses() []string {
	var out []string
	for _, l := range n.registry.listeners {
		out = append(out, l.Addr().String())
	}
	return out
}

// GossipAddress returns the address that other nodes can join by. It blocks until gossip has started.
func (n *Node) GossipAddress() string {
	<-n.gossip.Started()
	return n.gossip.Self().GossipAddr
}

// Ring returns the hash of the ring as this node sees it, and the number of its members.
func (n *Node) Ring() (hash uint64, members int) {
	view := n.directory.View()
	return view.Hash(), len(view.Members())
}

// Transfer returns the statistics of the blobs that this node has moved since its start.
func (n *Node) Transfer() transfer.Stats { return n.engine.Stats() }

