package replicas

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// An inventory is an immutable list of one server's hosted blobs.
type inventory struct {
	version uint64 // changes with the list; never 0
	keys    []key  // sorted
}

// A server is a snapshot of one server's state, as seen by this node.
type server struct {
	member.Member // only ID is set if the server is unknown to gossip
	isSelf        bool
	missingSince  time.Time // zero while the server responds
	inventory     inventory // empty if the server is missing or has not been polled yet
}

func (s *server) isLive() bool { return s.missingSince.IsZero() }

func (s *server) isLiveOther() bool { return s.isLive() && !s.isSelf }

func (s *server) isLeaving() bool { return s.State == member.Draining || s.State == member.Left }

// isUsable reports whether the server can accept replicas and counts toward the replica total.
func (s *server) isUsable() bool { return s.isLive() && !s.isLeaving() }

// takesPushes reports whether pushes should be replicated to the server. Impaired servers are skipped and fetch their
// replicas later.
func (s *server) takesPushes() bool { return s.isUsable() && !s.Impaired }

func (s *server) has(blob key) bool {
	_, found := slices.BinarySearch(s.inventory.keys, blob)
	return found
}

// A roster tracks the servers and their last known inventories.
type roster struct {
	self   string
	ids    func() []string
	member func(id string) (member.Member, bool)
	local  *localBlobs
	peers  *peers

	mu       sync.Mutex
	last     map[string]*server // result of the last poll, by ID
	dropped  map[string]*server // missing servers that the catalog no longer lists, by ID
	lastJoin time.Time          // when a server last joined the catalog
}

// servers returns the catalog's servers with their last known inventories, sorted by ID. It makes no RPCs.
func (r *roster) servers() []*server {
	r.mu.Lock()
	last := r.last
	r.mu.Unlock()

	var servers []*server
	for _, id := range slices.Compact(slices.Sorted(slices.Values(r.ids()))) {
		s := &server{isSelf: id == r.self}
		s.Member, _ = r.member(id)
		s.ID = id

		if old := last[id]; old != nil && old.BootID == s.BootID {
			s.missingSince = old.missingSince
			s.inventory = old.inventory
		}
		if !s.isSelf && !s.Alive() {
			s.markMissing()
		}

		servers = append(servers, s)
	}

	return servers
}

func (s *server) markMissing() {
	s.inventory = inventory{}
	if s.isLive() {
		s.missingSince = time.Now()
	}
}

// poll fetches the inventory of every server that is alive according to gossip. It returns all servers in the catalog.
func (r *roster) poll(ctx context.Context) []*server {
	servers := r.servers()
	byID := make(map[string]*server, len(servers))
	var calls sync.WaitGroup
	for _, s := range servers {
		byID[s.ID] = s
		if s.isSelf {
			s.inventory = r.local.inventory()
		} else if s.Alive() {
			calls.Go(func() { r.refresh(ctx, s) })
		}
	}
	calls.Wait()

	if ctx.Err() == nil { // a canceled poll would make live servers look missing
		r.record(byID)
	}
	return servers
}

// refresh updates the inventory of s, or marks s as missing.
func (r *roster) refresh(ctx context.Context, s *server) {
	latest, err := r.peers.list(ctx, s.Member, s.inventory)
	if err != nil {
		s.markMissing()
		return
	}
	s.missingSince = time.Time{}
	s.inventory = latest
}

// record saves the result of a poll and tracks which servers have joined or left since the previous poll.
func (r *roster) record(byID map[string]*server) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for id := range byID {
		isNew := r.last != nil && r.last[id] == nil && r.dropped[id] == nil
		if isNew {
			r.lastJoin = time.Now()
		}
		delete(r.dropped, id)
	}

	for id, s := range r.last {
		if byID[id] == nil && !s.isLive() {
			r.dropped[id] = s
		}
	}

	r.last = byID
}

// expectedBack returns the servers that were removed from the catalog but are expected to return. The catalog may
// remove a voter that is merely rebooting, so a removed server keeps its blob assignments until it has been unavailable
// for the given delay.
//
// The result excludes servers that have left the farm or are unknown to gossip. It is empty if a new server has
// recently joined, because that server is assumed to be a replacement.
func (r *roster) expectedBack(delay time.Duration) []*server {
	r.mu.Lock()
	maps.DeleteFunc(r.dropped, func(_ string, s *server) bool { return time.Since(s.missingSince) >= delay })
	dropped := slices.Collect(maps.Values(r.dropped))
	isReplaced := time.Since(r.lastJoin) < delay
	r.mu.Unlock()

	if isReplaced {
		return nil
	}
	return filter(dropped, func(s *server) bool {
		now, isKnown := r.member(s.ID)
		return isKnown && !s.isLeaving() && now.State != member.Left
	})
}
