package node

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
)

// Trust configures how the members of the farm prove their identity to each other.
type Trust struct {
	Mode trust.Mode
	// Token, or the content of TokenFile, lets a node without a certificate join, in mode trust.Auto.
	Token, TokenFile string
	Files            trust.Files // in mode trust.FromFiles
	Trusted          []string    // ids of the nodes with the right to vote, in mode trust.FromFiles; all when it is empty
	// CatchUpTimeout is trust.Config.CatchUpTimeout; 0 means its default. It has no key in the configuration file.
	CatchUpTimeout time.Duration
}

// joinToken returns the configured join token. It fails when there is none, when its file cannot be read, or when it is malformed.
func (t Trust) joinToken() (trust.Token, error) {
	text := t.Token
	if text == "" && t.TokenFile != "" {
		raw, err := os.ReadFile(t.TokenFile)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return trust.Token{}, fmt.Errorf("read the join token in trust.token_file: %w", err)
		}
		text = strings.TrimSpace(string(raw))
	}
	if text == "" {
		return trust.Token{}, fmt.Errorf("no join token: run `p2pctl token create` on a member of the farm and write the token to %s, "+
			"or run `p2pctl init` here to found a farm", cmp.Or(t.TokenFile, "trust.token_file"))
	}
	token, err := trust.ParseToken(text)
	if err != nil {
		return token, fmt.Errorf("join token: %w", err)
	}
	return token, nil
}

// awaitOtherToken blocks until the configured join token differs from tried, limit has passed, or ctx ends. It reads the token
// every joinRetry, and ignores read errors.
func (t Trust) awaitOtherToken(ctx context.Context, tried trust.Token, limit time.Duration) {
	for end := time.Now().Add(limit); time.Now().Before(end); {
		select {
		case <-ctx.Done():
			return
		case <-time.After(joinRetry):
		}
		if token, err := t.joinToken(); err == nil && token != tried {
			return
		}
	}
}

// ErrTrustSetup means that the configuration of trust does not fit this node. Starting the node again does not help.
var ErrTrustSetup = errors.New("trust is not set up")

// A farmTrust connects package trust with gossip and the catalog: trust keeps its state in the catalog, and gossip uses the keys and
// the blocklist of that state. A farm with trust.None has no farmTrust; then the pointer is nil.
type farmTrust struct {
	*trust.Trust

	seeds []string
	dir   string // data directory
	log   *slog.Logger

	// openTrust leaves these nil: gossip and the catalog are opened after trust. Trust uses them when it joins or runs.
	gossip  *gossip.Gossip
	catalog *catalog.Catalog
	network *peers.Network
	store   *blobstore.Store

	changedAt atomic.Int64 // time of the last change of the trust state, in nanoseconds since 1970; 0 means none
}

// openTrust reads this node's certificate and its farm's CA. node is the node's ID; it is "" in mode trust.FromFiles, where the
// certificate contains the ID. The error is ErrTrustSetup when the configured files cannot be used.
func openTrust(cfg Config, node string, log *slog.Logger) (*farmTrust, error) {
	t := &farmTrust{seeds: cfg.Gossip.Seeds, dir: cfg.DataDir, log: log}
	var err error
	t.Trust, err = trust.Open(trust.Config{
		Dir: cfg.DataDir, Node: node, Farm: cfg.Farm, Mode: cfg.Trust.Mode, Files: cfg.Trust.Files, Trusted: cfg.Trust.Trusted,
		ExpectedNode: t.nodeAt, CatchUpTimeout: cfg.Trust.CatchUpTimeout,
	}, trust.Dependencies{
		Catalog: trustCatalog{t}, Membership: trustMembership{t}, Changed: t.apply, JoinAddresses: t.joinAddresses,
		Conn: func(address string) (grpc.ClientConnInterface, error) { return t.network.Conn(address) },
	}, log)
	if err != nil && cfg.Trust.Mode == trust.FromFiles {
		err = fmt.Errorf("%w: %w", ErrTrustSetup, err)
	}
	return t, err
}

// secureGossip makes gossip encrypted, and makes it refuse revoked nodes. A node that is no member yet gets a random key, so that it
// exchanges nothing with other nodes.
func (t *farmTrust) secureGossip(g *gossip.Config) {
	g.TLSHandler, g.Blocked = t.ServeJoin, func(m member.Member) bool { return t.IsRevoked(m.ID) }
	g.Key = randomKey()
	if keys := t.GossipKeys(); len(keys) > 0 {
		g.Key = keys[0]
	}
}

// randomKey returns a gossip key that no other node has.
func randomKey() []byte {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // never fails
	return key
}

// apply makes gossip use the keys, the blocklist and the epoch of the trust state s. It also calls cleanUpAfterRevocation. It
// logs errors.
func (t *farmTrust) apply(s trust.State) {
	if keys := t.GossipKeys(); len(keys) > 0 {
		if err := t.gossip.SetKey(keys[0]); err != nil {
			t.log.Error("gossip keys not changed", slog.Any("error", err))
		}
	}
	t.changedAt.Store(time.Now().UnixNano())
	t.gossip.ApplyBlocklist()
	t.cleanUpAfterRevocation(s)
	if err := t.gossip.UpdateSelf(func(m *member.Member) { m.Epoch = s.Epoch }); err != nil {
		t.log.Warn("epoch of the trust state not announced", slog.Any("error", err))
	}
}

// noteEpochs tells package trust the highest epoch that a member announces, so that it fetches a newer trust state soon.
func (t *farmTrust) noteEpochs(members []member.Member) {
	var newest uint64
	for _, m := range members {
		newest = max(newest, m.Epoch)
	}
	t.NoteEpoch(newest)
}

// isFor reports whether a join token belongs to this node's farm.
func (t *farmTrust) isFor(token trust.Token) bool { return t.State().Farm() == token.Fingerprint() }

// joinAddresses returns the gossip addresses of all nodes that this node knows: those in `join`, those of earlier runs, and the
// present members.
func (t *farmTrust) joinAddresses() []string {
	addresses := slices.Concat(t.seeds, readKnownAddresses(t.dir))
	me := t.gossip.Self().ID
	for _, m := range t.gossip.Members() {
		if m.ID != me && m.GossipAddr != "" {
			addresses = append(addresses, m.GossipAddr)
		}
	}
	// The order stays, with seeds and trusted nodes first: silent members must not use up the time of a caller.
	seen := map[string]bool{}
	return slices.DeleteFunc(addresses, func(address string) bool {
		repeated := seen[address]
		seen[address] = true
		return repeated
	})
}

// nodeAt returns the ID of the live member with that peer address. It returns false when there is none, and when several members
// claim the address: otherwise one of them could make this node refuse the connection to the real one.
func (t *farmTrust) nodeAt(address string) (id string, ok bool) {
	for _, m := range t.gossip.Members() {
		if m.PeerAddr != address || !m.Alive() {
			continue
		}
		if ok {
			return "", false
		}
		id, ok = m.ID, true
	}
	return id, ok
}

// trustCatalog implements trust.Catalog by the settings of the farm's catalog.
type trustCatalog struct{ t *farmTrust }

// Get returns the value of a setting and the index of its last change, or nil and 0 when there is none. It fails without a quorum.
func (c trustCatalog) Get(ctx context.Context, key string) (value []byte, index uint64, err error) {
	return c.t.catalog.SettingAt(ctx, key, false)
}

// List returns the settings whose keys begin with prefix. It fails without a quorum.
func (c trustCatalog) List(ctx context.Context, prefix string) ([]trust.Entry, error) {
	settings, err := c.t.catalog.Settings(ctx, prefix, false)
	if err != nil {
		return nil, err
	}
	entries := make([]trust.Entry, 0, len(settings))
	for _, s := range settings {
		entries = append(entries, trust.Entry{Key: s.Key, Value: s.Value, Index: s.Index})
	}
	return entries, nil
}

// Swap writes a setting if the index of its last change is still ifIndex, and returns the new index. It fails with trust.ErrChanged when
// the setting has changed meanwhile, and without a quorum.
func (c trustCatalog) Swap(ctx context.Context, key string, value []byte, ifIndex uint64) (index uint64, err error) {
	r, err := c.t.catalog.Apply(ctx, "", catalog.SwapSetting{Key: key, Value: value, IfIndex: ifIndex})
	if err == nil {
		err = r.Err
	}
	if errors.Is(err, catalog.ErrChanged) {
		err = errors.Join(trust.ErrChanged, err)
	}
	return r.Index, err
}

// Now returns the time of the catalog's leader. It fails without a quorum.
func (c trustCatalog) Now(ctx context.Context) (time.Time, error) { return c.t.catalog.Now(ctx) }

// trustMembership implements trust.Membership by gossip, and by the catalog's list of voters.
type trustMembership struct{ t *farmTrust }

// Voters returns the voters of the catalog whose peer address is known.
func (f trustMembership) Voters() []member.Member {
	var out []member.Member
	for _, v := range f.t.catalog.Status().Voters {
		if m, ok := f.t.gossip.Member(v.Node); ok && m.PeerAddr != "" {
			out = append(out, m)
		}
	}
	return out
}

// Members returns the live members whose peer address is known.
func (f trustMembership) Members() []member.Member {
	var out []member.Member
	for _, m := range f.t.gossip.Members() {
		if m.Alive() && m.PeerAddr != "" {
			out = append(out, m)
		}
	}
	return out
}

// IsVoter reports whether a node is a voter of the catalog.
func (f trustMembership) IsVoter(id string) bool {
	return slices.ContainsFunc(f.t.catalog.Status().Voters, func(v catalog.VoterStatus) bool { return v.Node == id })
}

// withRoles implements peers.Secure. Trusted nodes are the servers.
type withRoles struct{ t *farmTrust }

func (r withRoles) Client(ctx context.Context, raw net.Conn, address, protocol string) (net.Conn, peerid.Peer, error) {
	c, id, err := r.t.Client(ctx, raw, address, protocol)
	return c, peerid.Peer{ID: id, Server: r.t.IsTrusted(id)}, err
}

func (r withRoles) Server(ctx context.Context, raw net.Conn) (net.Conn, peerid.Peer, string, error) {
	c, id, protocol, err := r.t.Server(ctx, raw)
	return c, peerid.Peer{ID: id, Server: r.t.IsTrusted(id)}, protocol, err
}
