package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/hosted"
)

// Errors of InitFarm and LeaveFarm.
var (
	// ErrFarmExists means that this node belongs to a farm with other nodes, or that a host in `join` has a farm.
	ErrFarmExists = adminapi.ErrFarmExists
	// ErrOnlyCopy means that leaving would lose hosted content: this node is the last one of its farm.
	ErrOnlyCopy = errors.New("this node is the last one of its farm, and images are hosted here")
	// ErrRootKey means that leaving may lose the farm's root key: it is on this node, and the farm has other nodes.
	ErrRootKey = errors.New("the farm's root key is on this host, and would be deleted")
	// ErrRestart is returned by Run after LeaveFarm. The caller opens the node again, see Config.After.
	ErrRestart = errors.New("the node has left its farm and is to start again")
)

const (
	// firstJoinTimeout is how long a node that starts tries to join before it serves pulls alone. joinTryTimeout bounds each
	// later try.
	firstJoinTimeout, joinTryTimeout = 2 * time.Second, 5 * time.Second
	// joinRetry is the pause between two tries, refusedRetry that after the farm refused the node.
	joinRetry, refusedRetry = 2 * time.Second, 30 * time.Second
	// otherFarmPoll is how often a node asks hosts in `join` that are no members whether they have a farm.
	otherFarmPoll = time.Minute
)

// A membership decides which farm this node belongs to.
//
// A node without `join` founds a farm at its first start. A node with `join` waits for a token and joins, or an operator
// founds a farm on it (initFarm). Until then it serves pulls, and the catalog answers nothing.
type membership struct {
	cfg       Config
	log       *slog.Logger
	trust     *farmTrust // nil with trust.None
	gossip    *gossip.Gossip
	directory *directory
	catalog   *catalog.Catalog
	store     *blobstore.Store
	guard     *hosted.CatalogGuard

	changing sync.Mutex    // held while the node joins or founds a farm
	founded  chan struct{} // closed by initFarm
	left     chan struct{} // closed by leaveFarm
	leaving  sync.Once     // closes left

	mu        sync.Mutex
	waiting   string // what the node needs before it belongs to a farm; "" when it belongs to one
	otherFarm string // a host in `join` that belongs to another farm; "" for none
}

// alarms returns the problems of the membership for operators: what the node waits for, and whether a host in `join` has another
// farm.
func (m *membership) alarms() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	var alarms []string
	if m.waiting != "" {
		alarms = append(alarms, "this node belongs to no farm yet: "+m.waiting)
	}
	if m.otherFarm != "" {
		alarms = append(alarms, fmt.Sprintf("%s in join belongs to another farm: run `p2pctl leave` on the nodes of one of the two farms", m.otherFarm))
	}
	return alarms
}

// setWaiting records what the node needs before it belongs to a farm, "" for nothing. It logs a change.
func (m *membership) setWaiting(reason string) {
	m.mu.Lock()
	changed := m.waiting != reason
	m.waiting = reason
	m.mu.Unlock()
	if changed && reason != "" {
		m.log.Warn("node belongs to no farm yet", slog.String("waiting_for", reason))
	}
}

// chooseFarm compares the configuration with the farm that this node belongs to, before the node connects to others. A node
// without `join` founds a farm at its first start. A node with `join` that founded a farm of one earlier leaves that farm
// when there is a token for another one, and deletes its certificate and catalog. If the node has met other nodes or hosts
// content, it only logs a warning. chooseFarm fails when a file cannot be written or deleted.
func chooseFarm(cfg Config, t *farmTrust, store *blobstore.Store, log *slog.Logger) error {
	joins := len(cfg.Gossip.Seeds) > 0
	if t.Certificate() == nil {
		if joins {
			return nil // membership.join does the rest
		}
		return t.Found()
	}
	if !joins {
		return nil
	}
	if token, err := cfg.Trust.joinToken(); err != nil || t.isFor(token) {
		return nil
	}
	if metOthers := len(readKnownAddresses(cfg.DataDir)) > 0; metOthers || store.Usage().Hosted > 0 {
		log.Warn("token is ignored: it belongs to another farm than this node; run `p2pctl leave` to change farms")
		return nil
	}
	log.Info("node leaves the farm that it founded, because there is a token for another one")
	return forgetFarm(cfg.DataDir, t)
}

// forgetFarm deletes the farm's data from the data directory: replica of the catalog, addresses of members, certificate. Nothing that
// uses them may run. t may be nil. It fails when a file cannot be deleted. The certificate stays until the rest is gone.
func forgetFarm(dir string, t *farmTrust) error {
	err := errors.Join(os.RemoveAll(filepath.Join(dir, catalogDir)), os.RemoveAll(filepath.Join(dir, addressesFile)), os.RemoveAll(filepath.Join(dir, planFile)),
		os.RemoveAll(filepath.Join(dir, savingsFile)))
	if err == nil && t != nil && t.Mode() == trust.Auto { // last: without a certificate the node is no member any more
		err = t.Leave()
	}
	if err != nil {
		return fmt.Errorf("leave the farm: %w", err)
	}
	return nil
}

// join makes this node a member of the farm in `join`, before the node gossips if possible. When that fails within a short
// time, it reports the reason in the log and the status, and calls later with a function that continues to try. The node
// serves pulls meanwhile, even when the farm refuses its token: an old token in the configuration must not stop the host's
// pulls. For a member, join passes the trust state to gossip. With trust.mode none it does nothing.
//
// A member then gets the newest trust state from other nodes; see trust.Trust.CatchUpAtStart. So call join before any other
// part of the node runs.
func (m *membership) join(ctx context.Context, later func(func() error)) {
	if m.trust == nil {
		return
	}
	if m.trust.IsMember() {
		m.trust.apply(m.trust.State())
	} else if err := m.tryJoin(ctx, firstJoinTimeout); err != nil {
		m.setWaiting(err.Error())
		later(func() error { m.retryJoin(ctx); return nil })
		return
	}
	m.trust.CatchUpAtStart(ctx, later)
}

// retryJoin tries to join until the node is a member or ctx ends. The operator may bring a token, or replace one that the
// farm refused, at any time.
func (m *membership) retryJoin(ctx context.Context) {
	for {
		tried, _ := m.cfg.Trust.joinToken() // tryJoin reports the error
		err := m.tryJoin(ctx, joinTryTimeout)
		if err == nil || ctx.Err() != nil {
			return
		}
		m.setWaiting(err.Error())
		pause := joinRetry
		if !errors.Is(err, errCannotJoinYet) {
			pause = refusedRetry
		}
		if m.cfg.Trust.awaitOtherToken(ctx, tried, pause); ctx.Err() != nil {
			return
		}
	}
}

// errCannotJoinYet means that a node cannot join now, but may later.
var errCannotJoinYet = errors.New("cannot join yet")

// tryJoin tries to join with the token, or to renew an expired certificate, until timeout. It returns nil when the node is a
// member, errCannotJoinYet when there is no token or no member answers, and else the reason why the farm refused the node.
func (m *membership) tryJoin(ctx context.Context, timeout time.Duration) error {
	m.changing.Lock()
	defer m.changing.Unlock()
	if m.trust.IsMember() {
		return nil
	}
	token, err := m.cfg.Trust.joinToken()
	if err != nil && m.trust.Certificate() == nil {
		return fmt.Errorf("%w: %w", errCannotJoinYet, err)
	}
	trying, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if m.trust.Certificate() == nil {
		err = m.trust.Join(trying, token, m.trust.joinAddresses())
	} else {
		err = m.trust.Renew(trying, m.trust.joinAddresses())
	}
	switch {
	case err != nil && trying.Err() != nil:
		return fmt.Errorf("%w: no node in join answers: %w", errCannotJoinYet, context.Cause(trying))
	case err != nil:
		return fmt.Errorf("become a member of the farm: %w", err)
	}
	m.trust.apply(m.trust.State())
	m.setWaiting("")
	if c := m.trust.Certificate(); c != nil { // nil when the operator has just made the node leave
		m.log.Info("node is a member of the farm", slog.Time("certificate_ends", c.NotAfter))
	}
	return nil
}

// watchOtherFarms asks the hosts in `join` that are no members whether they belong to another farm, until ctx ends. It
// raises an alarm while one does. With trust.mode none or without `join`, it returns at once. Nodes of two farms with trust
// cannot read each other's gossip, so nothing else would tell the operator.
func (m *membership) watchOtherFarms(ctx context.Context) error {
	if m.trust == nil || len(m.cfg.Gossip.Seeds) == 0 {
		return nil
	}
	for {
		other := ""
		if m.trust.IsMember() {
			other = m.hostOfOtherFarm(ctx)
		}
		m.mu.Lock()
		changed := m.otherFarm != other
		m.otherFarm = other
		m.mu.Unlock()
		if changed && other != "" {
			m.log.Error("a host in join belongs to another farm", slog.String("host", other))
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(otherFarmPoll):
		}
	}
}

// hostOfOtherFarm returns a host in `join` that belongs to a farm with another root key, or "". Hosts that do not answer do not
// count. It connects only to hosts that are no live members.
func (m *membership) hostOfOtherFarm(ctx context.Context) string {
	alive := map[string]bool{}
	for _, other := range m.gossip.Members() {
		alive[other.GossipAddr] = other.Alive()
	}
	for _, seed := range m.cfg.Gossip.Seeds {
		if !alive[seed] && m.trust.OtherFarmAt(ctx, seed) {
			return seed
		}
	}
	return ""
}

// leaveFarm asks the node to leave its farm and restart (see awaitLeave), and does not wait. Unless force is set, the error
// is ErrOnlyCopy when hosted content would be lost, and ErrRootKey when other nodes may need the farm's root key.
func (m *membership) leaveFarm(force bool) error {
	others := len(m.directory.Others())
	switch {
	case force:
	case others == 0 && m.store.Usage().Hosted > 0:
		return ErrOnlyCopy
	case others > 0 && m.trust != nil && m.trust.RootKeyFile() != "":
		return fmt.Errorf("%w: %s", ErrRootKey, m.trust.RootKeyFile())
	}
	m.leaving.Do(func() { close(m.left) })
	return nil
}

// awaitLeave blocks until leaveFarm is called, tells the other members that this node does not come back, and returns
// ErrRestart. It returns nil when ctx ends.
func (m *membership) awaitLeave(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-m.left:
	}
	if err := m.gossip.Leave(ctx); err != nil {
		m.log.Warn("other members may not know that this node has left", slog.Any("error", err))
	}
	return ErrRestart
}

// forget deletes the farm's data from the data directory, after leaveFarm. Nothing that uses the data may run. The next farm's
// catalog decides which hosted content is kept. It fails when a file cannot be written or deleted.
func (m *membership) forget() error {
	if err := errors.Join(m.guard.Release(), forgetFarm(m.cfg.DataDir, m.trust)); err != nil {
		return err
	}
	m.log.Info("node has left its farm")
	return nil
}
