package catalog

import (
	"context"
	"encoding/binary"
	"time"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Idle agents do not poll the servers. Instead, each server gossips a version number for its state, and an agent calls
// the server only when that number changes (ADR 30). Any member can forge gossip, so version numbers are only an
// optimization and never determine a response to a client.

// delayPerMember spreads out the calls that agents make after a version change. It limits each server to about 200
// calls per second, regardless of farm size.
const delayPerMember = 5 * time.Millisecond

// announce publishes this server's catalog and plan versions through gossip whenever they change. It runs until ctx is
// done.
func (c *Catalog) announce(ctx context.Context) error {
	if c.deps.Announce == nil {
		return nil
	}

	type state struct {
		catalog, plan uint64
		index         uint64 // log index at which plan was computed
	}

	var last state
	for sleep.For(ctx, c.cfg.Poll/2) == nil {
		now := state{catalog: versionOf(c.hello())}
		if r := c.local.current(); r != nil && r.isLeader() {
			view := r.machine.View()
			now.plan = last.plan
			now.index = view.Index()
			if now != last {
				now.plan = planVersion(view.PlanHash())
			}
		}

		if now.catalog != last.catalog || now.plan != last.plan {
			c.deps.Announce(now.catalog, now.plan)
		}
		last = now
	}

	return nil
}

// versionOf returns a hash of a Hello reply. It excludes the time and the log positions, which change constantly.
func versionOf(reply *catalogpb.HelloReply) uint64 {
	stable := proto.CloneOf(reply)
	stable.Applied = min(reply.GetApplied(), 1)
	stable.Commit = 0
	stable.Last = 0
	stable.LastTerm = 0
	stable.Time = 0
	raw, _ := proto.Marshal(stable) // cannot fail: all strings are valid UTF-8
	return xxhash.Sum64(raw)
}

// planVersion returns the first 8 bytes of a Plan.Hash, or 0 if there is no hash.
func planVersion(hash []byte) uint64 {
	if len(hash) < 8 {
		return 0
	}
	return binary.BigEndian.Uint64(hash)
}

// AnnouncesPlan reports whether the leader is alive and gossips a plan version that matches the given Plan.Hash. It
// does not block.
func (c *Catalog) AnnouncesPlan(hash []byte) bool {
	leader, _ := c.deps.Farm.Member(c.route().leader)
	return leader.Alive() && leader.PlanVersion != 0 && leader.PlanVersion == planVersion(hash)
}

// isUnchanged reports whether node's gossiped version matches the version in its cached Hello reply. It always returns
// false on a server.
func (ms *members) isUnchanged(node string) bool {
	if ms.cfg.Server {
		return false // servers also need current log positions
	}
	m, _ := ms.deps.Farm.Member(node)
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return m.Alive() && m.CatalogVersion != 0 && m.CatalogVersion == ms.replies[node].reply.GetVersion()
}
