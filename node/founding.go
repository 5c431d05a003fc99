package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/trust"
)

const (
	// invitationTTL and invitationUses bound the token of an Invitation.
	invitationTTL  = time.Hour
	invitationUses = 10
	// foundPoll is how often a node checks whether it belongs to a catalog.
	foundPoll = 500 * time.Millisecond
	// foundDelay is how long the first node in `join` waits for the other ones before it founds a farm without trust. It
	// is longer than gossip takes to try a lost member again.
	foundDelay = 35 * time.Second
	// noCatalogAlarm is the time without a catalog after which a node of a farm raises an alarm.
	noCatalogAlarm = 20 * time.Second
)

// An Invitation contains the settings that another host needs to join the farm.
type Invitation struct {
	Join    string    // gossip address of this node, for `join`
	Token   string    // join token; "" when the farm's certificates do not come from the farm
	Expires time.Time // of the token
	Uses    int       // nodes that can join with the token
	RootKey string    // path of the file with the farm's root key; "" when there is none
}

// foundCatalog founds the farm's catalog if this node may do so by itself. A member that may not do so raises an alarm after
// noCatalogAlarm. foundCatalog returns nil when the node belongs to a catalog or ctx ends. It fails when the catalog's files
// cannot be written.
func (m *membership) foundCatalog(ctx context.Context) error {
	began := time.Now()
	tick := time.NewTicker(foundPoll)
	defer tick.Stop()
	for m.catalog.ID() == "" {
		if m.mayFound(ctx, time.Since(began)) {
			err := m.catalog.Found(ctx)
			if err != nil && ctx.Err() == nil && !errors.Is(err, catalog.ErrExists) {
				return err
			}
		} else if (m.trust == nil || m.trust.IsMember()) && time.Since(began) > noCatalogAlarm {
			m.setWaiting("no node in join has a catalog: run `p2pctl init` on the farm's first node")
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
	m.setWaiting("")
	return nil
}

// mayFound reports whether this node may found the catalog without an operator. A node without `join` may, if it has never
// met another node. With trust.mode none, the first node in `join` also may, once the others are there or it has been up for
// foundDelay. A node that hosts content of a lost catalog never may: an operator recovers that catalog.
func (m *membership) mayFound(ctx context.Context, uptime time.Duration) bool {
	seeds := m.cfg.Gossip.Seeds
	switch {
	case m.guard.Check("") != nil:
		return false
	case len(seeds) == 0:
		return len(readKnownAddresses(m.cfg.DataDir)) == 0
	case m.trust != nil || !m.gossip.IsSelf(ctx, seeds[0]):
		return false
	}
	others, self := 0, m.gossip.Self().ID
	for _, other := range m.gossip.Members() {
		if other.Alive() && other.ID != self {
			others++
		}
	}
	return others > 0 && others >= len(seeds)-1 || uptime >= foundDelay
}

// initFarm founds a farm on this node: first the CA, then the catalog. It keeps a CA or catalog that the node already has.
// It returns an invitation for other hosts when the catalog has a leader. trusted is how many nodes of the farm become
// trusted, this one included, or 0 for the default. The error is ErrFarmExists when this node belongs to a farm with other
// nodes, or a host in `join` belongs to a farm.
func (m *membership) initFarm(ctx context.Context, trusted int) (Invitation, error) {
	m.changing.Lock()
	defer m.changing.Unlock()
	if m.catalog.ID() != "" && len(m.directory.Others()) > 0 {
		return Invitation{}, fmt.Errorf("found a farm: %w: this node is a member of it", ErrFarmExists)
	}
	// Another trusted node may have revoked nodes meanwhile. Only the commands that replace a catalog ask for such changes.
	if m.catalog.ID() == "" && m.trust != nil && len(m.trust.State().Trusted) > 1 {
		return Invitation{}, fmt.Errorf("found a farm: %w: this node is a member of it; for a lost catalog see p2pctl catalog --help", ErrFarmExists)
	}
	if err := m.foundCA(ctx); err != nil {
		return Invitation{}, err
	}
	if m.catalog.ID() == "" {
		err := m.catalog.Found(ctx)
		if errors.Is(err, catalog.ErrExists) && m.catalog.ID() == "" {
			return Invitation{}, fmt.Errorf("%w: %w", ErrFarmExists, err)
		}
		if err != nil && !errors.Is(err, catalog.ErrExists) { // else foundCatalog was faster
			return Invitation{}, err
		}
	}
	select {
	case <-m.founded:
	default:
		close(m.founded)
	}
	if err := m.awaitLeader(ctx); err != nil {
		return Invitation{}, fmt.Errorf("found a farm: %w", err)
	}
	if trusted > 0 && m.trust != nil && m.trust.Mode() == trust.Auto {
		if err := m.trust.SetTrustedPlaces(ctx, trusted-1); err != nil {
			return Invitation{}, err
		}
	}
	return m.invite(ctx)
}

// foundCA creates the CA of a new farm unless this node has a certificate already. The error is ErrFarmExists when a host in `join`
// belongs to another farm. Without trust it does nothing.
func (m *membership) foundCA(ctx context.Context) error {
	if m.trust == nil {
		return nil
	}
	if host := m.hostOfOtherFarm(ctx); host != "" {
		return fmt.Errorf("found a farm: %w: %s in join belongs to it", ErrFarmExists, host)
	}
	if m.trust.Certificate() != nil {
		return nil
	}
	if err := m.trust.Found(); err != nil {
		return err
	}
	m.trust.apply(m.trust.State())
	return nil
}

// awaitLeader blocks until the catalog has a leader. It fails when ctx ends or the catalog fails.
func (m *membership) awaitLeader(ctx context.Context) error {
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for {
		_, err := m.catalog.Index(ctx)
		if !errors.Is(err, catalog.ErrNoQuorum) {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-tick.C:
		}
	}
}

// invite returns what other hosts need to join this node's farm. It creates a token if the farm has its own CA, and fails when the
// catalog cannot store the token.
func (m *membership) invite(ctx context.Context) (Invitation, error) {
	i := Invitation{Join: m.gossip.Self().GossipAddr}
	if m.trust == nil || m.trust.Mode() != trust.Auto {
		return i, nil
	}
	token, info, err := m.trust.CreateToken(ctx, invitationTTL, invitationUses, false)
	if err != nil {
		return i, err
	}
	i.Token, i.Expires, i.Uses, i.RootKey = token.Text(), info.Expires, invitationUses, m.trust.RootKeyFile()
	return i, nil
}

// InitFarm makes this node the first one of a farm, although `join` may be set, and returns what other hosts need to join.
// Hosted content stays. A node that is the only one of its farm keeps that farm. trusted is how many nodes of the farm become
// trusted, this one included, or 0 for trust.DefaultTrusted. The error is ErrFarmExists when this node belongs to a farm with other
// nodes, or when a host in `join` belongs to a farm. Run must be running.
func (n *Node) InitFarm(ctx context.Context, trusted int) (Invitation, error) {
	return n.membership.initFarm(ctx, trusted)
}

// InitOffline founds a farm in the data directory of cfg, without a running node, and returns a token for other hosts. The
// node that starts with this directory is the farm's first one. trusted is how many nodes of the farm become trusted, this one included,
// or 0 for trust.DefaultTrusted. Invitation.Join is empty: the node has no address yet. It fails when another node uses the directory.
func InitOffline(ctx context.Context, cfg Config, trusted int, log *slog.Logger) (Invitation, error) {
	n, err := Open(ctx, offline(cfg), log)
	if err != nil {
		return Invitation{}, err
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- n.Run(running) }()
	select {
	case err := <-ended:
		return Invitation{}, err
	case <-n.Ready():
	}
	i, err := n.InitFarm(ctx, trusted)
	i.Join = ""
	stop()
	return i, errors.Join(err, <-ended)
}

// offline returns cfg for a node that other hosts cannot reach: it listens on free ports of 127.0.0.1 and joins no farm.
func offline(cfg Config) Config {
	const anyPort = "127.0.0.1:0"
	cfg.Registry.Listen, cfg.OptionalListen, cfg.RegistryTLS = []string{anyPort}, nil, RegistryTLS{}
	cfg.PeerListen, cfg.PeerAdvertise, cfg.AdminListen, cfg.AdminSocket = anyPort, anyPort, "", ""
	cfg.MetricsListen = ""
	cfg.Gossip.Listen, cfg.Gossip.Advertise, cfg.Gossip.Seeds = anyPort, "", nil
	return cfg
}

// LeaveFarm makes Run give up the node's farm, with its certificate and its replica of the catalog, and return ErrRestart.
// After the restart the node joins or founds a farm like a new one; content that was hosted here is deleted unless the new
// farm's catalog names it. Unless force is set, the error is ErrOnlyCopy when the content would be lost, and ErrRootKey when the
// farm's root key would be.
func (n *Node) LeaveFarm(force bool) error { return n.membership.leaveFarm(force) }
