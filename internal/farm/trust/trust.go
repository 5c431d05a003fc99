// Package trust makes nodes members of a farm and lets only members talk to each other.
//
// A farm has a certificate authority (CA) of its own. Every member has a certificate that names farm and node, and all
// connections between nodes are mutual TLS 1.3. A node becomes a member with a join token. Certificates last 30 days and are
// renewed without an operator. A revoked node loses its connections at once and can neither renew nor join. A company with a
// PKI of its own can provide certificates in files instead.
//
// All members have the same State: CAs, gossip keys, revocations, and which nodes are trusted with a vote. The catalog keeps
// it with an epoch; a higher epoch replaces a lower one. Voters also have the CA's private key: they issue certificates and
// sign the State. The farm's root key signs the list of CAs, so no ordinary member can forge the State. The root key stays on
// the farm's first node until the operator moves it away.
//
// The parts of a Trust, each with state of its own, from the lowest to the highest:
//
//   - credentials: this node's certificate and State, in memory and on disk
//   - caStore: the CA's private key, on voters
//   - transport and connections: TLS handshakes, and the open connections with members
//   - records, nodeKeys and tokens: what the catalog keeps
//   - memberClient and joinClient: requests to members, and to the join servers of a farm
//   - replica: brings this node's State up to date
//   - issuer and joinServer: issue certificates, for members and for nodes that join
//   - enrollment and registryCertificate: get certificates, for this node and for its registry
//   - syncer, caKeeper and operations: background work, and what an operator can change
package trust

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Catalog is the part of the farm's catalog that trust uses: a linearizable key-value store. Goroutines may share it.
type Catalog interface {
	// Get returns the value of a key and the index of its last change, or nil and 0 when there is none.
	Get(ctx context.Context, key string) (value []byte, index uint64, err error)
	// List returns all entries whose keys begin with prefix.
	List(ctx context.Context, prefix string) ([]Entry, error)
	// Swap sets the value of a key, or deletes the key when value is empty, and returns the new index. It fails with
	// ErrChanged, and changes nothing, unless ifIndex is the index of the entry, or 0 for a new key. After any other error the
	// change may have been made.
	Swap(ctx context.Context, key string, value []byte, ifIndex uint64) (index uint64, err error)
	// Now returns the time of the catalog's leader, so that a wrong clock on one host does no harm.
	Now(ctx context.Context) (time.Time, error)
}

// ErrChanged is returned by Catalog.Swap when somebody else has changed the entry.
var ErrChanged = errors.New("the entry has changed")

// An Entry is one key of a Catalog. Its value must not be modified.
type Entry struct {
	Key   string
	Value []byte
	Index uint64
}

// Membership knows the nodes of the farm. Its methods are called often and must not block.
type Membership interface {
	// Voters returns the voters whose address is known, with this node if it is one.
	Voters() []member.Member
	// Members returns the members that are up.
	Members() []member.Member
	// IsVoter reports whether a node is a voter.
	IsVoter(id string) bool
}

// Dependencies are the parts of the node that a Trust uses. Open only stores them, so they need not work yet.
type Dependencies struct {
	Catalog    Catalog
	Membership Membership
	// Conn returns the gRPC connection to the peer port at an address. The node keeps and closes it.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Changed is called after each change of the farm's State, one call at a time. It may be nil.
	Changed func(State)
	// JoinAddresses returns the gossip addresses of all nodes that this node has ever known, seeds included. The node asks them for
	// a newer State, for example at its start, and for a certificate when no voter issues one. It may be nil.
	JoinAddresses func() []string
}

// A Trust makes one node a member of its farm. Goroutines may share it.
type Trust struct {
	*credentials
	*transport
	*replica
	*joinServer
	*enrollment
	*registryCertificate
	*tokens
	*operations

	log      *slog.Logger
	mode     Mode
	ca       *caStore
	nodeKeys *nodeKeys
	issuer   *issuer
	syncer   *syncer
	caKeeper *caKeeper
}

// Open reads the certificate, the keys and the farm's State from trust/ in the data directory or, in mode FromFiles, from the
// configured files. It creates nothing: a new node becomes a member by Found or Join. Open fails when the configuration is
// invalid, or when a file is damaged or belongs to another node.
func Open(cfg Config, deps Dependencies, log *slog.Logger) (*Trust, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open trust: %w", err)
	}
	cfg = cfg.withDefaults()
	dir := directory(filepath.Join(cfg.Dir, "trust"))
	connections := newConnections()
	creds, err := openCredentials(cfg, dir, connections, log)
	if err != nil {
		return nil, fmt.Errorf("open trust: %w", err)
	}
	t := &Trust{log: log, mode: cfg.Mode, credentials: creds, ca: openCAStore(dir, creds, log)}
	t.transport = newTransport(cfg, creds, connections, log)
	records := records{catalog: deps.Catalog, skipped: new(atomic.Int64)}
	members := &memberClient{self: creds.id, deps: deps}
	join := newJoinClient(creds, t.transport)
	t.nodeKeys = &nodeKeys{cfg: cfg, records: records, membership: deps.Membership, dir: dir, log: log}
	t.replica = newReplica(deps, creds, t.ca, records, members, join, log)
	t.tokens = newTokens(cfg, records, t.replica)
	t.issuer = newIssuer(cfg, creds, t.ca, records, t.tokens, t.nodeKeys, members, t.replica, log)
	t.joinServer = newJoinServer(t.transport, t.issuer, log)
	t.enrollment = &enrollment{cfg: cfg, creds: creds, client: join, issuer: t.issuer, replica: t.replica, log: log, changed: make(chan struct{}, 1)}
	t.registryCertificate = newRegistryCertificate(cfg, dir, creds, t.issuer, t.replica, log)
	t.replica.wakes = []chan<- struct{}{t.enrollment.changed, t.registryCertificate.wake}
	t.operations = &operations{
		cfg: cfg, creds: creds, ca: t.ca, records: records, tokens: t.tokens, nodeKeys: t.nodeKeys, replica: t.replica,
		membership: deps.Membership, log: log,
	}
	t.syncer = &syncer{
		creds: creds, ca: t.ca, records: records, tokens: t.tokens, nodeKeys: t.nodeKeys, replica: t.replica, membership: deps.Membership, log: log,
	}
	t.caKeeper = &caKeeper{creds: creds, ca: t.ca, records: records, nodeKeys: t.nodeKeys, members: members, replica: t.replica, log: log}
	return t, nil
}

// Register adds the service that other members call to the server at the peer port.
func (t *Trust) Register(r grpc.ServiceRegistrar) {
	trustpb.RegisterTrustServer(r, &service{
		creds: t.credentials, ca: t.ca, issuer: t.issuer, replica: t.replica, membership: t.replica.deps.Membership,
	})
}

// Run does all background work and blocks until ctx ends: it answers nodes that join, renews this node's certificates,
// keeps the State up to date, closes connections whose certificates have expired, and retries failed writes. On voters
// it also fetches the CA and replaces gossip keys. On the first node of a farm it stores the CA in the catalog. Errors
// are logged and retried; Run returns the error of ctx.
func (t *Trust) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return t.credentials.retryWrites(ctx) })
	g.Go(func() error { return t.credentials.closeExpired(ctx) })
	g.Go(func() error { return t.syncer.run(ctx) })
	if t.mode == FromFiles {
		g.Go(func() error { return t.credentials.watchFiles(ctx, func() { t.replica.notify(ctx) }) })
		return g.Wait()
	}
	g.Go(func() error { return t.caKeeper.run(ctx) })
	g.Go(func() error { return t.enrollment.keepRenewed(ctx) })
	g.Go(func() error { return t.joinServer.run(ctx) })
	g.Go(func() error { return t.registryCertificate.run(ctx) })
	return g.Wait()
}

// Found makes this node the first member of a new farm: it creates the root key, the CA, the key that encrypts the CA, a
// gossip key and this node's certificate, and writes them to disk. It fails when this node is a member of a farm, when a file
// cannot be written, and in mode FromFiles. The node is then not a member of the new farm. After a failure or a crash,
// Found can be called again.
func (t *Trust) Found() error {
	switch {
	case t.mode == FromFiles:
		return errors.New("found a farm: its CA comes from files")
	case t.Certificate() != nil:
		return errors.New("found a farm: this node is a member of one")
	}
	if err := t.found(); err != nil {
		return fmt.Errorf("found a farm: %w", err)
	}
	return nil
}

// found creates the root key, the CA, the keys and this node's certificate for a new farm, and writes them to disk. The
// certificate is written last, because it makes the node a member. It fails when a file cannot be written; the node is
// then not a member, but some files may exist.
func (t *Trust) found() error {
	cfg := t.credentials.cfg
	ca, err := pki.NewCA(cfg.Farm)
	if err != nil {
		return err
	}
	cas, err := t.credentials.newRoot(pki.CAList{Number: 1, CAs: [][]byte{ca.Certificate()}})
	if err != nil {
		return err
	}
	key := pki.NewSealKey()
	sealed, err := ca.Seal(key)
	if err != nil {
		return err
	}
	if err := t.ca.put(key, sealed); err != nil {
		return err
	}
	csr, err := t.credentials.request()
	if err != nil {
		return err
	}
	r, err := pki.ParseNodeRequest(csr)
	if err != nil {
		return err
	}
	certificate, err := ca.IssueNode(r, cfg.Farm, cfg.validity(1))
	if err != nil {
		return err
	}
	return t.credentials.enroll(State{
		CAList: cas, Epoch: 1, GossipKeys: [][]byte{newGossipKey()}, Trusted: []string{t.credentials.id}, TrustedPlaces: DefaultTrusted - 1,
	}, certificate)
}

// RootKeyFile returns the path of the file with the farm's root key, or "" when this node does not have it. Only the
// node that founded the farm has it, until the operator moves it to a safe place. ReplaceCA needs the key.
func (t *Trust) RootKeyFile() string { return t.credentials.dir.find(rootFile) }

// Leave removes this node from its farm: it closes all connections with members and deletes the certificate, the CA,
// the gossip keys, the registry's certificate and the farm's root key from memory and disk. The node can then found a farm
// or join one. It keeps its ID and its private key, so it can also join the same farm again with a new token. The farm is
// not told; Revoke on another member makes the certificate invalid there.
//
// Leave fails in mode FromFiles, and when a file cannot be deleted. In the second case the node is no member any more,
// and Leave can be called again to delete the rest.
func (t *Trust) Leave() error {
	if t.mode == FromFiles {
		return errors.New("leave the farm: its certificates come from files")
	}
	// The certificate goes first: without it the node is no member, whatever else a crash leaves on disk.
	err := errors.Join(t.credentials.forget(), t.registryCertificate.forget(), t.ca.remove(), t.nodeKeys.removeCopy(),
		t.credentials.dir.remove(rootFile, newCatalogFile))
	t.replica.forget()
	if err != nil {
		return fmt.Errorf("leave the farm: %w", err)
	}
	return nil
}

// DeleteKey deletes this node's private key. Call it after Leave when the node gets another ID. Certificates are public, so
// a shared key lets each holder act under both IDs. It fails when the file cannot be deleted.
func (t *Trust) DeleteKey() error { return t.credentials.dir.remove(keyFile) }

// Alarms returns a message for each problem that needs an operator: files that cannot be written, and a catalog that belongs to another farm. It is
// empty when all is well.
func (t *Trust) Alarms() []string {
	var alarms []string
	for _, text := range []string{t.credentials.writes.alarm(), t.registryCertificate.writes.alarm(), t.replica.otherFarm()} {
		if text != "" {
			alarms = append(alarms, text)
		}
	}
	return alarms
}

// ServeJoin answers one request on a TLS connection that was made to the gossip port. It does not block: Run does the work, and
// closes the connection. Without Run, or when too many connections wait, it is closed at once.
func (t *Trust) ServeJoin(c net.Conn) { t.joinServer.add(c) }
