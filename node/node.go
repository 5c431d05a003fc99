package node

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/admin/hosts"
	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/drain"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/faststart"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/pulls/recorder"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Names in the data directory.
const (
	catalogDir    = "catalog"
	addressesFile = "peers"        // gossip addresses of other members
	planFile      = "plan.json"    // the farm's pins and warm images
	savingsFile   = "savings.json" // bytes served and fetched, over restarts
	auditFile     = "audit.log"    // changes made through the admin API
)

// A Node is one running p2pd: all packages, wired together. It has no logic of its own but the order in which they
// start and stop.
type Node struct {
	cfg     Config
	id      string
	server  bool   // the node's role, which is fixed until Run returns
	boot    string // differs with each Open
	started time.Time
	log     *slog.Logger
	metrics *prometheus.Registry

	// The cache.
	self      member.Member  // as at the start
	dirGuard  dirguard.Guard // detects a replaced data directory
	store     *blobstore.Store
	trust     *trust.Trust
	upstreams *mirror.Upstreams
	gossip    *gossip.Gossip
	directory *directory
	network   *peers.Network
	streams   *peers.StreamListener // Raft's connections, which arrive on the peer port
	tracker   *tracker.Tracker
	transfers *transfer.Manager
	mirror    *mirror.Mirror
	copier    *tracker.Copier // nil on an agent
	pulls     *recorder.Recorder
	drainer   *drain.Drainer

	// What the features and the tools for operators add to the cache.
	tasks      []func(context.Context) error
	onStop     []func() // called before the servers stop
	drainParts drain.Parts

	// Their parts.
	catalog   *catalog.Catalog
	authority *access.Authority
	policy    *access.Policy
	guard     *hosted.CatalogGuard
	replicas  *replicas.Replicator
	hosted    *hosted.Registry
	unpacker  *unpack.Unpacker
	layers    *faststart.Sender
	pins      *rollout.Pins
	rollout   *rollout.Service
	operator  *rollout.Operator
	hosts     *hosts.Keeper
	monitor   *monitor.Monitor

	route        *gossip.Route // nil when the configuration has all addresses
	peerListener net.Listener
	peerServer   *grpc.Server
	registry     registryServer
	admin        []*adminServer
	audit        *adminserver.AuditLog
	ready        chan struct{} // closed when the registry and the admin API accept requests
}

// Open locks the data directory, opens the listeners and creates all parts, but starts nothing. If the token is that of
// another farm, Open deletes the old farm's state. The error is an *AddressError when an address is taken, and may be
// ErrTrustSetup. The caller must call Run or Close.
func Open(ctx context.Context, cfg Config, log *slog.Logger) (*Node, error) {
	return open(ctx, cfg, log, (*Node).attachAll)
}

// open creates the cache, and then calls complete, which must call openServers.
func open(
	ctx context.Context, cfg Config, log *slog.Logger, complete func(*Node, context.Context) error,
) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.complete()
	namer := newHostNamer(log.With(slog.String("node", cfg.Name)).Handler())
	n := &Node{
		cfg:     cfg,
		boot:    strings.ToLower(rand.Text()[:16]),
		started: time.Now(),
		log:     slog.New(namer),
		metrics: newMetrics(),
		ready:   make(chan struct{}),
	}
	if err := n.openCache(ctx); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	if err := complete(n, ctx); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	n.directory.onChange = append(n.directory.onChange, func() { namer.setMembers(n.gossip.Members()) })
	return n, nil
}

// openCache creates each part of the cache after those that it uses.
func (n *Node) openCache(ctx context.Context) (err error) {
	// Identity and disk.
	if err := n.openDataDir(); err != nil {
		return err
	}
	if err := n.openTrust(); err != nil {
		return err
	}
	if err := n.openStore(); err != nil {
		return err
	}
	if err := n.adoptDataDir(); err != nil {
		return err
	}

	// The farm.
	n.findAddress(ctx)
	if n.self, err = n.listenForPeers(ctx); err != nil {
		return err
	}
	if err := n.openGossip(n.self); err != nil {
		return err
	}
	if err := n.openNetwork(n.self); err != nil {
		return err
	}

	// Content.
	if err := n.openTransfer(n.self); err != nil {
		return err
	}
	n.openMirror()
	n.pulls = recorder.New(n.transfers.Origin, n.log)
	n.openPeerServer()
	n.registerMetrics()
	return nil
}

// attachAll adds the three features and the tools for operators to the cache.
func (n *Node) attachAll(ctx context.Context) error {
	if err := n.attachCatalog(); err != nil {
		return err
	}
	if err := n.attachHosted(); err != nil {
		return err
	}
	n.attachFastStart()
	n.attachRollout()
	if err := n.openServers(ctx); err != nil {
		return err
	}
	return n.attachAdmin(ctx)
}

// openServers creates the last parts of the cache, which need to know what the features have added.
func (n *Node) openServers(ctx context.Context) error {
	n.openDrain()
	return n.openRegistry(ctx)
}

// Close releases the listeners and the data directory. Run does so by itself when it returns. Close may be called
// twice.
func (n *Node) Close() error {
	var errs []error
	listeners := n.registry.all()
	if n.peerListener != nil {
		listeners = append(listeners, n.peerListener)
	}
	for _, a := range n.admin {
		if a.listener != nil {
			listeners = append(listeners, a.listener)
		}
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

// Reload reads credentials and certificates again, and may be called at any time. It logs what it cannot read, and
// keeps the old value. It also renews the registry's certificate for the addresses that the host has now.
func (n *Node) Reload() {
	if err := n.upstreams.Reload(); err != nil {
		n.log.Error("cannot reload an upstream's certificates, keeping the previous certificates",
			slog.Any("error", err))
	}
	if n.registry.certificate != nil {
		if err := n.registry.certificate.Reload(); err != nil {
			n.log.Error("cannot reload the registry's certificate, using the old one", slog.Any("error", err))
		}
	}
	if err := n.updateRegistryNames(); err != nil {
		n.log.Error("cannot renew the registry's certificate", slog.Any("error", err))
	}
}

// Ready returns a channel that is closed when the registry and the admin API accept requests. The node may not have
// found its farm by then.
func (n *Node) Ready() <-chan struct{} { return n.ready }

// IsServer reports whether the node's role is server, and not agent.
func (n *Node) IsServer() bool { return n.server }

// ID returns the node's ID, which stays the same over restarts.
func (n *Node) ID() string { return n.id }

// Name returns the name by which people see the node.
func (n *Node) Name() string { return n.gossip.Self().Label() }

// RegistryAddresses returns the addresses that the registry listens on.
func (n *Node) RegistryAddresses() []string {
	var out []string
	for _, l := range n.registry.listeners {
		out = append(out, l.Addr().String())
	}
	return out
}

// ContainerAddress returns the address of the listener for containers, or "" if there is none.
func (n *Node) ContainerAddress() string {
	if n.registry.containers == nil {
		return ""
	}
	return n.registry.containers.Addr().String()
}

// GossipAddress returns the address that other nodes can join by. It blocks until gossip has started.
func (n *Node) GossipAddress() string {
	<-n.gossip.Started()
	return n.gossip.Self().GossipAddr
}

// Ring returns the hash of the ring as this node sees it, and the number of its members.
func (n *Node) Ring() (hash uint64, members int) {
	view := n.directory.View()
	return view.Hash(), view.Len()
}

// Transfer returns the statistics of the blobs that this node has moved since its start.
func (n *Node) Transfer() transfer.Stats { return n.transfers.Stats() }
