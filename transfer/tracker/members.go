package tracker

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
)

// Lost returns the nodes that a new search skips because they are unresponsive, down or impaired. It includes dead
// members, which stay on the ring for the gossip hold-down time.
func (t *Tracker) Lost() []string { return slices.Concat(t.deps.Peers.Lost(), t.gone(), t.impaired()) }

// unavailableNodes caches the members that a search avoids, for one ring and membership version.
type unavailableNodes struct {
	view           *ring.View
	version        uint64
	gone, impaired []string
}

// unavailable returns the members that are gone or impaired. The result is needed for every registration, so it is
// cached until the ring or membership changes.
func (t *Tracker) unavailable() *unavailableNodes {
	members := t.deps.Members
	version := members.Version()
	view := members.View()
	if a := t.unavailableCache.Load(); a != nil && a.version == version && a.view == view {
		return a
	}

	a := &unavailableNodes{view: view, version: version}
	for id := range view.IDs() {
		if t.isGonePeer(id) {
			a.gone = append(a.gone, id)
		}
	}
	for _, m := range members.Others() {
		if m.Impaired {
			a.impaired = append(a.impaired, m.ID)
		}
	}

	t.unavailableCache.Store(a)
	return a
}

// impaired returns the live peers that report being impaired. The caller must not modify the result.
func (t *Tracker) impaired() []string { return slices.Clip(t.unavailable().impaired) }

// gone returns the ring members that are no longer running. The caller must not modify the result.
func (t *Tracker) gone() []string { return slices.Clip(t.unavailable().gone) }

func (t *Tracker) isGonePeer(id string) bool { return id != t.cfg.Self.ID && t.isGone(id) }

func (t *Tracker) isGone(id string) bool {
	m, ok := t.deps.Members.Lookup(id)
	return !ok || !m.Alive()
}

// isIsolated reports whether the ring has other members and none of them is reachable.
func (t *Tracker) isIsolated() bool {
	hasOthers := false
	for id := range t.deps.Members.View().IDs() {
		if id == t.cfg.Self.ID {
			continue
		}
		if t.deps.Peers.StatusOf(id) == peers.Responsive && !t.isGone(id) {
			return false
		}
		hasOthers = true
	}

	return hasOthers
}

// serverOwner returns the server that owns key, excluding the given nodes, or "" if none remains. It prefers the ring
// owner if that is a server, and then a server with egress. All nodes make the same choice.
func (t *Tracker) serverOwner(view *ring.View, key string, without []string) string {
	owner := view.OwnerOf(key)
	if t.IsServer(owner) && !slices.Contains(without, owner) {
		return owner
	}

	if next := view.OwnerAmong(t.IsServer, key, without...); next != "" {
		return next
	}
	if next := view.OwnerOfWithout(key, without...); t.IsServer(next) { // no server with egress is left
		return next
	}
	return ""
}

// call makes a short RPC outside of a search. It waits as long as the node responds to pings, up to
// timing.MaxHedgeDelay. It retries once on codes.Unavailable, because the connection may be stale if the node has
// restarted.
func (t *Tracker) call(
	ctx context.Context, m member.Member, call func(context.Context, trackerpb.TrackerClient) error,
) error {
	client, err := t.client(m)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, timing.MaxHedgeDelay)
	defer cancel()

	err = t.deps.Peers.Watch(ctx, m, func(ctx context.Context) error {
		err := call(ctx, client)
		if status.Code(err) == codes.Unavailable {
			err = call(ctx, client)
		}
		return err
	})

	if err == nil {
		t.deps.Peers.MarkAlive(m.ID)
	}
	return err
}

// queryAll runs query for each node in parallel, and returns the successful results.
func queryAll[T any](nodes []member.Member, query func(member.Member) (T, error)) []T {
	var mu sync.Mutex
	var results []T
	var group errgroup.Group
	group.SetLimit(peers.MaxParallel)

	for _, m := range nodes {
		group.Go(func() error {
			if result, err := query(m); err == nil {
				mu.Lock()
				defer mu.Unlock()
				results = append(results, result)
			}
			return nil
		})
	}

	_ = group.Wait() // always nil
	return results
}

// client returns a client that verifies m's ID. It does not contact the node.
func (t *Tracker) client(m member.Member) (trackerpb.TrackerClient, error) {
	c, err := t.deps.Peers.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}
	return trackerpb.NewTrackerClient(peerid.Bind(c, m.ID)), nil
}
