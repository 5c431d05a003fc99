package replicas

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

var errNotLost = errors.New("the server has the blob")

// ConfirmLoss reports whether every known server confirms that it has no replica of d. Unlike IsLost, it returns false
// while a server that may have a replica is unavailable, and after any error. An agent queries a server.
func (r *Replicator) ConfirmLoss(ctx context.Context, d oci.Digest) bool {
	if self, _ := r.roster.member(r.cfg.Node); self.Server {
		return r.confirmLoss(ctx, d)
	}

	// The choice of server does not matter, because the result is true only if all servers respond.
	members := r.members()
	i := slices.IndexFunc(members, func(m member.Member) bool { return m.Server && m.Alive() })
	if i < 0 {
		return false
	}

	var reply *replicaspb.ConfirmLossReply
	err := r.peers.do(ctx, members[i], func(ctx context.Context, c call) error {
		return c.within(stallTimeout, func() (err error) {
			reply, err = c.ConfirmLoss(ctx, &replicaspb.ConfirmLossRequest{Digest: d.String()})
			return err
		})
	})
	return err == nil && reply.GetLost()
}

// confirmLoss implements ConfirmLoss on a server. It fetches the inventories again, because d may have been pushed or
// imported since the last check.
func (r *Replicator) confirmLoss(ctx context.Context, d oci.Digest) bool {
	if !r.IsLost(d) {
		return false
	}
	servers, ok := r.knownServers(ctx)
	if !ok {
		return false
	}

	checks, ctx := errgroup.WithContext(ctx)
	for _, s := range servers {
		checks.Go(func() (err error) {
			if s.isSelf {
				s.inventory = r.local.inventory()
			} else {
				s.inventory, err = r.peers.list(ctx, s.Member, s.inventory)
			}
			if err == nil && s.has(keyOf(d)) {
				return errNotLost
			}
			return err
		})
	}
	return checks.Wait() == nil
}

// knownServers returns the servers in the catalog, in gossip and in the host list, except those that have left the
// farm. It returns false unless all of them took part in the last inventory check and responded.
//
// It uses all three sources because each can omit a server. The catalog drops a failed server before gossip detects the
// failure, and gossip discards the server after a timeout or when the farm restarts.
func (r *Replicator) knownServers(ctx context.Context) (servers []*server, ok bool) {
	missing, err := r.missingHosts(ctx) // before gossip, so that a server that is just returning appears in one of them
	if err != nil {
		return nil, false
	}

	servers = filter(r.roster.servers(), func(s *server) bool { return s.State != member.Left })
	for _, m := range slices.Concat(missing, r.members()) {
		isInCatalog := slices.ContainsFunc(servers, func(s *server) bool { return s.ID == m.ID })
		if m.Server && m.State != member.Left && !isInCatalog {
			return nil, false
		}
	}

	return servers, !slices.ContainsFunc(servers, func(s *server) bool { return s.inventory.version == 0 })
}
