// Package hosts tracks which hosts belong to the farm, so that missing hosts can be detected.
//
// Gossip alone is not sufficient: it drops a failed member after a hold-down period, and loses all state in a farm-wide
// power failure. The catalog leader therefore stores a host list in the catalog. A host remains listed until
//
//   - it drains and stops, or is revoked,
//   - a new host takes its name,
//   - an operator removes it ([Keeper.Remove]), or
//   - it has been missing for [Config.ForgetAfter].
//
// The list is only informational: it grants no permissions, and a removed host is listed again if it restarts.
//
// A [Keeper] maintains the list and is safe for concurrent use. Start with [Keeper.Run] and [Keeper.Missing].
package hosts

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
	hostspb "github.com/pullonce/pullonce/proto/hosts"
)

const (
	// settingPrefix is the key prefix for host entries in the catalog settings. It is followed by the host ID.
	settingPrefix = "hosts/"
	// checkInterval is how often the host list is reconciled with gossip when membership is stable.
	checkInterval = 5 * time.Second
	// checkIntervalPerHost scales the check interval in large farms to keep CPU usage constant. The interval is
	// checkIntervalPerHost times the number of members, but at least checkInterval.
	checkIntervalPerHost = 10 * time.Millisecond
	// maxConcurrentWrites limits concurrent catalog writes. Writing concurrently lets Raft batch many hosts into one
	// fsync when a large farm starts.
	maxConcurrentWrites = 32
	// failureDetectionTimeout is how long Remove waits for gossip to mark an unresponsive host as gone. Failure
	// detection takes longer in larger farms; see gossip.LAN.
	failureDetectionTimeout = 3 * time.Minute
)

// Config configures a Keeper. Use Default to obtain the default values.
type Config struct {
	// ForgetAfter is how long a missing host remains in the list. The default is 72 hours.
	ForgetAfter time.Duration
}

// Default returns the default configuration.
func Default() Config { return Config{ForgetAfter: 72 * time.Hour} }

// ExpectsChurn reports whether hosts are expected to be short-lived, in which case a missing host raises no alarm.
func (c Config) ExpectsChurn() bool { return c.ForgetAfter < time.Hour }

// Gossip is the subset of package gossip that a Keeper uses.
type Gossip interface {
	Members() []member.Member // the result must not be modified
	// Remove removes a member in state Gone from the ring.
	Remove(id string)
	// IsBlocked reports whether a node is revoked.
	IsBlocked(member.Member) bool
}

// Settings provides access to the settings stored in the catalog.
type Settings interface {
	// Read returns the settings whose keys begin with prefix, from this server's own replica. It does not block.
	Read(prefix string) ([]catalog.Setting, error)
	// Write stores a setting.
	Write(ctx context.Context, key string, value []byte) error
	// Delete deletes a setting, and records e with it.
	Delete(ctx context.Context, key string, e audit.Event) error
	// IsLeader reports whether this node is the catalog leader.
	IsLeader() bool
}

// Deps holds a Keeper's dependencies.
type Deps struct {
	Self     member.Member
	Gossip   Gossip
	Settings Settings // used only on a server
	// Conn returns the connection to a peer address.
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Reachable reports whether a member is currently responding.
	Reachable func(context.Context, member.Member) bool
}

// A Keeper reads the host list. On the catalog leader, it also keeps the list up to date.
type Keeper struct {
	cfg     Config
	deps    Deps
	log     *slog.Logger
	changed chan struct{}
}

// New returns a Keeper for this node.
func New(cfg Config, deps Deps, log *slog.Logger) *Keeper {
	return &Keeper{cfg: cfg, deps: deps, log: log, changed: make(chan struct{}, 1)}
}

// MembersChanged signals Run to reconcile the host list with gossip immediately. It does not block.
func (k *Keeper) MembersChanged() {
	chans.Notify(k.changed)
}

// Run keeps the host list up to date while this node is the catalog leader. It returns when ctx is done, or immediately
// on an agent.
func (k *Keeper) Run(ctx context.Context) error {
	if !k.deps.Self.Server {
		return nil
	}

	for {
		interval := max(checkInterval, checkIntervalPerHost*time.Duration(len(k.deps.Gossip.Members())))
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(interval):
		case <-k.changed:
		}

		if !k.deps.Settings.IsLeader() {
			continue
		}
		if err := k.update(ctx); err != nil {
			k.log.LogAttrs(ctx, slog.LevelDebug, "cannot update the list of hosts", slog.Any("error", err))
		}
	}
}

// update reconciles the stored host list with gossip. Hosts that are dropped from the list are also removed from the
// ring.
func (k *Keeper) update(ctx context.Context) error {
	stored, err := k.read()
	if err != nil {
		return err
	}

	members := k.deps.Gossip.Members()
	hosts := k.updated(stored, members, time.Now())
	for _, m := range members {
		if hosts[m.ID] == nil {
			k.deps.Gossip.Remove(m.ID)
		}
	}

	writes, ctx := errgroup.WithContext(ctx)
	writes.SetLimit(maxConcurrentWrites)
	for id, h := range hosts {
		if !proto.Equal(h, stored[id]) && ctx.Err() == nil {
			writes.Go(func() error { return k.store(ctx, h) })
		}
	}
	for id, h := range stored {
		if hosts[id] == nil && ctx.Err() == nil {
			writes.Go(func() error { return k.forget(ctx, h) })
		}
	}
	return writes.Wait()
}

func (k *Keeper) store(ctx context.Context, h *hostspb.Host) error {
	value, err := proto.Marshal(h)
	if err != nil {
		return err
	}
	return k.deps.Settings.Write(ctx, settingPrefix+h.Id, value)
}

func (k *Keeper) forget(ctx context.Context, h *hostspb.Host) error {
	e := audit.New(ctx, audit.ForgetNode).OnNode(h.Name, h.Id)
	e.Actor.Host = k.deps.Self.Name
	if err := k.deps.Settings.Delete(ctx, settingPrefix+h.Id, e); err != nil {
		return err
	}
	k.log.LogAttrs(ctx, slog.LevelInfo, "removed host from the host list",
		slog.String("name", h.Name), slog.String("id", h.Id))
	return nil
}

// read returns the list of hosts from this server's replica of the catalog.
func (k *Keeper) read() (list, error) {
	settings, err := k.deps.Settings.Read(settingPrefix)
	if err != nil {
		return nil, err
	}

	hosts := make(list, len(settings))
	for _, s := range settings {
		h := &hostspb.Host{}
		if err := proto.Unmarshal(s.Value, h); err != nil {
			return nil, fmt.Errorf("setting %s: %w", s.Key, err)
		}
		hosts[h.Id] = h
	}
	return hosts, nil
}

// Errors returned by Remove.
var (
	// ErrAlive means that the host is still running.
	ErrAlive = errors.New("the host is running")
	// ErrUnknown means that the host is neither a gossip member nor in the host list.
	ErrUnknown = errors.New("no host has this name or ID")
)

// Remove removes a missing host from the host list and the ring. It must be called on a server. It may return ErrAlive,
// ErrUnknown or catalog.ErrNoQuorum.
func (k *Keeper) Remove(ctx context.Context, id string) error {
	if err := k.awaitGone(ctx, id); err != nil {
		return err
	}

	missing, err := k.Missing(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", catalog.ErrNoQuorum, err)
	}

	inGossip := k.member(id).State == member.Gone
	listed := slices.IndexFunc(missing, func(m member.Member) bool { return m.ID == id })
	if !inGossip && listed < 0 {
		return ErrUnknown
	}

	name := k.member(id).Name
	if listed >= 0 {
		name = missing[listed].Name
	}
	e := audit.New(ctx, audit.RemoveNode).OnNode(name, id)
	if err := k.deps.Settings.Delete(ctx, settingPrefix+id, e); err != nil {
		return err
	}
	k.deps.Gossip.Remove(id)
	return nil
}

// awaitGone waits until gossip has marked the host as gone. Removing the host any earlier would let the leader add it
// back. awaitGone returns ErrAlive if the host is still running.
func (k *Keeper) awaitGone(ctx context.Context, id string) error {
	deadline := time.Now().Add(failureDetectionTimeout)
	for m := k.member(id); m.Alive(); m = k.member(id) {
		if id == k.deps.Self.ID || k.deps.Reachable(ctx, m) || time.Now().After(deadline) {
			return ErrAlive
		}
		if err := sleep.For(ctx, time.Second); err != nil {
			return err
		}
	}
	return nil
}

// member returns the gossip member with the given ID, or the zero Member if there is none.
func (k *Keeper) member(id string) member.Member {
	for _, m := range k.deps.Gossip.Members() {
		if m.ID == id {
			return m
		}
	}
	return member.Member{}
}
