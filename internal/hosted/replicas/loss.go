package replicas

import (
	"context"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// checkImageTimeout limits how long an unresponsive server can delay CheckImage.
const checkImageTimeout = 2 * spotCheckTimeout

var errNotLost = errors.New("the server has the blob")

// ConfirmLoss reports whether every known server confirms that it has no replica of d. Unlike IsLost, it returns false
// while a server that may have a replica is unavailable, cannot read it or may still mend it, and after any error. An
// agent queries a server.
func (r *Replicator) ConfirmLoss(ctx context.Context, d oci.Digest) bool {
	return r.queryLoss(ctx, "", d).GetLost()
}

// CheckImage reports whether manifest d of the repository references content of which no live server has an intact
// copy, and whether that loss is confirmed as for ConfirmLoss. It returns false for both if in doubt.
func (r *Replicator) CheckImage(ctx context.Context, repository string, d oci.Digest) (isUnavailable, isLost bool) {
	ctx, cancel := context.WithTimeout(ctx, checkImageTimeout)
	defer cancel()
	reply := r.queryLoss(ctx, repository, d)
	return reply.GetUnavailable() || reply.GetLost(), reply.GetLost()
}

// queryLoss calls assess on a server. It returns nil after an error.
func (r *Replicator) queryLoss(ctx context.Context, repository string, d oci.Digest) *replicaspb.ConfirmLossReply {
	if self, _ := r.roster.member(r.cfg.Node); self.Server {
		return r.assess(ctx, repository, d)
	}

	// The choice of server does not matter, because a loss is confirmed only if all servers respond.
	members := r.members()
	i := slices.IndexFunc(members, func(m member.Member) bool { return m.Server && m.Alive() })
	if i < 0 {
		return nil
	}

	var reply *replicaspb.ConfirmLossReply
	_ = r.peers.do(ctx, members[i], func(ctx context.Context, c call) error {
		return c.within(stallTimeout, func() (err error) {
			reply, err = c.ConfirmLoss(ctx, &replicaspb.ConfirmLossRequest{Digest: d.String(), Repository: repository})
			return err
		})
	})
	return reply
}

// assess implements CheckImage on a server, or ConfirmLoss if repository is empty.
func (r *Replicator) assess(ctx context.Context, repository string, d oci.Digest) *replicaspb.ConfirmLossReply {
	if repository == "" {
		return &replicaspb.ConfirmLossReply{Lost: r.IsLost(d) && r.confirmLoss(ctx, d)}
	}

	part, found := r.findMissing(ctx, r.catalog.Local().Parts(repository, d))
	return &replicaspb.ConfirmLossReply{Unavailable: found, Lost: found && r.confirmLoss(ctx, part)}
}

// findMissing returns one of the parts for which HasCopy is false, if it finds any within the time for one spot check.
func (r *Replicator) findMissing(ctx context.Context, parts []oci.Digest) (_ oci.Digest, found bool) {
	ctx, cancel := context.WithTimeout(ctx, spotCheckTimeout)
	defer cancel()

	for _, isLost := range []bool{true, false} { // known losses first, because reading the others takes time
		for _, part := range parts {
			if ctx.Err() != nil || r.IsLost(part) != isLost {
				continue
			}
			if !r.HasCopy(ctx, part) {
				return part, true
			}
			if isLost { // the copy may only be cached, and the client will not upload another
				_ = r.Confirm(ctx, part)
			}
		}
	}
	return oci.Digest{}, false
}

// confirmLoss reports whether every known server confirms that it has no replica of d. It fetches the inventories
// again, because d may have been pushed or imported since the last check.
func (r *Replicator) confirmLoss(ctx context.Context, d oci.Digest) bool {
	servers, ok := r.knownServers(ctx)
	if !ok {
		return false
	}

	checks, ctx := errgroup.WithContext(ctx)
	for _, s := range servers {
		checks.Go(func() (err error) {
			if r.mayRecoverOn(ctx, s, d) { // before the inventory, so that a recovering replica appears in one of them
				return errNotLost
			}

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

// mayRecover reports whether this server's copy of d is damaged or unreadable, but may count again. Read errors are
// assumed to be temporary for Config.RepairDelay. Damage is assumed to be repairable until a mend has failed although
// all servers responded, unless there is no other server.
func (r *Replicator) mayRecover(d oci.Digest) bool {
	since, isCorrupt := r.local.store.HiddenSince(d)
	if !isCorrupt {
		return !since.IsZero() && time.Since(since) < r.cfg.RepairDelay
	}

	hasOthers := slices.ContainsFunc(r.roster.servers(), func(s *server) bool { return !s.isSelf })
	return hasOthers && !r.isUnmendable(d)
}

// isUnmendable reports whether this server's copy of d is damaged, and a mend has failed although all servers
// responded.
func (r *Replicator) isUnmendable(d oci.Digest) bool {
	since, isCorrupt := r.local.store.HiddenSince(d)
	return isCorrupt && (*r.unmendable.Load())[d].Equal(since)
}

// mayRecoverOn is like mayRecover, but for any server. It returns true if in doubt.
func (r *Replicator) mayRecoverOn(ctx context.Context, s *server, d oci.Digest) bool {
	if s.isSelf {
		return r.mayRecover(d)
	}
	reply, err := r.peers.verify(ctx, s.Member, &replicaspb.VerifyRequest{Digest: d.String(), Spot: true}, 0)
	if err != nil {
		return !isFromPreviousRelease(err)
	}
	return reply.GetUnreadable()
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
