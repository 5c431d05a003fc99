package adminserver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
)

const (
	maxQueries     = 64 // concurrent status queries
	maxPingBacks   = 3  // members asked to connect back to this node
	maxPullQueries = 3  // other members that deniedRepositories queries
)

// QueryFarm queries all members and returns the farm's status, including totals and warnings. Hosts that are missing or
// do not respond within the timeout are listed with an error. Pins of private images are omitted. QueryFarm fails only
// if ctx is done.
func QueryFarm(ctx context.Context, farm Farm, timeout time.Duration) (*adminapi.FarmStatus, error) {
	return queryFarm(ctx, farm, nil, timeout)
}

// queryFarm implements QueryFarm. If private is non-nil, queryFarm also fills in FarmStatus.DeniedPrivateRepositories.
func queryFarm(ctx context.Context, farm Farm, private Pulls, timeout time.Duration) (*adminapi.FarmStatus, error) {
	self := farm.NodeStatus()
	s := &adminapi.FarmStatus{CollectedAt: time.Now().UTC(), Self: self.ID}
	members := farm.Members()
	statuses, waited := gatherMembers(ctx, farm, members, timeout/2)

	queryCtx, cancel := context.WithTimeout(ctx, timeout-waited)
	defer cancel()

	var missing adminapi.MissingHosts
	var listing sync.WaitGroup
	listing.Go(func() { missing = farm.MissingHosts(queryCtx) })
	rest := slices.DeleteFunc(slices.Clone(members), func(m member.Member) bool { return statuses[m.ID] != nil })
	maps.Copy(statuses, queryMembers(queryCtx, farm, rest, self, timeout))
	listing.Wait()
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	for _, m := range allHosts(members, missing.Hosts) {
		if status, ok := statuses[m.ID]; ok {
			s.Members = append(s.Members, *status)
		} else {
			s.Members = append(s.Members, adminapi.MemberStatus{Member: m, Error: "is gone", LastSeen: m.GoneSince})
		}
	}

	if private != nil {
		s.DeniedPrivateRepositories = deniedRepositories(queryCtx, private, s)
	}
	health.AssessFarm(s, self, missing, isUnreachable(queryCtx, farm, self, s.Members))
	health.AssessReboots(s, farm.CatalogStatus())
	s.Savings = farm.FarmSavings(s)
	s.Pins, s.HiddenPins = farm.Pins(ctx, false)
	return s, nil
}

// deniedRepositories queries this node and a few other members for private repositories whose pulls were rejected,
// and returns the sorted names. A member's status does not include these names, because any member or local user can
// read it.
func deniedRepositories(ctx context.Context, private Pulls, s *adminapi.FarmStatus) []string {
	var names []string
	others := 0
	for _, m := range s.Members {
		if m.Node == nil || m.Node.Upstream.DeniedPrivatePulls <= 0 {
			continue
		}

		if m.ID != s.Self {
			others++
			if others > maxPullQueries {
				continue
			}
		}

		list, _ := private.Pulls(ctx, m.ID, pulls.Query{Private: true}) // best effort; the names are optional
		for _, p := range list {
			if image, err := oci.ParseImage(p.Image); err == nil && p.NeedsCredentials {
				names = append(names, image.Repository.String())
			}
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// isUnreachable reports whether other members are unable to connect to this node. It asks only members whose hash ring
// matches this node's, because the rest may not have discovered this node yet.
func isUnreachable(ctx context.Context, farm Farm, self adminapi.NodeStatus, members []adminapi.MemberStatus) bool {
	if self.State != string(member.Active) {
		return false
	}

	failures := 0
	for _, m := range members {
		if m.ID == self.ID || m.Node == nil || m.Node.Ring.Hash != self.Ring.Hash {
			continue
		}

		reached, err := farm.ReachedBy(ctx, m.ID)
		if reached {
			return false
		}
		if err != nil {
			break
		}

		failures++
		if failures == maxPingBacks {
			break
		}
	}

	return failures > 0
}

// gatherMembers calls farm.GatherStatus and returns the statuses by member ID, along with the time spent waiting. The
// caller subtracts this time from its own, longer timeout. The reported time is capped at the timeout argument, so that
// the caller always has time left to query the remaining members.
func gatherMembers(
	ctx context.Context, farm Farm, members []member.Member, timeout time.Duration,
) (_ map[string]*adminapi.MemberStatus, waited time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	start := time.Now()
	gathered := farm.GatherStatus(ctx, members)
	waited = min(time.Since(start), timeout)

	statuses := make(map[string]*adminapi.MemberStatus, len(members))
	for _, m := range members {
		if node, ok := gathered[m.ID]; ok && node.ID == m.ID {
			statuses[m.ID] = &adminapi.MemberStatus{Member: m, LatencyMillis: waited.Milliseconds()}
			setStatus(statuses[m.ID], node)
		}
	}
	return statuses, waited
}

// queryMembers queries the live members directly and returns their statuses by ID. It returns when all members have
// responded or ctx expires. The timeout argument is used only in error messages.
//
// Concurrency is limited to maxQueries slots. A slow query releases its slot early and keeps running, so that hung
// members cannot prevent the others from being queried.
func queryMembers(
	ctx context.Context, farm Farm, members []member.Member, self adminapi.NodeStatus, timeout time.Duration,
) map[string]*adminapi.MemberStatus {
	statuses := make(map[string]*adminapi.MemberStatus, len(members))
	slots := make(chan struct{}, maxQueries)
	deadline, _ := ctx.Deadline()
	slotTime := time.Until(deadline) * maxQueries / time.Duration(2*max(len(members), maxQueries))

	var queries sync.WaitGroup
	defer queries.Wait()

	for _, m := range members {
		if !m.Alive() && m.ID != self.ID {
			continue
		}

		status := &adminapi.MemberStatus{Member: m}
		statuses[m.ID] = status
		if m.ID == self.ID {
			setStatus(status, self)
			continue
		}

		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			status.Error = timeoutError(timeout)
			continue
		}

		queries.Go(func() {
			release := sync.OnceFunc(func() { <-slots })
			defer release()
			defer time.AfterFunc(slotTime, release).Stop()
			queryMember(ctx, farm, status, timeout)
		})
	}
	return statuses
}

// queryMember queries one member and stores its status in m, or the failure in m.Error. The timeout argument is used
// only in error messages.
func queryMember(ctx context.Context, farm Farm, m *adminapi.MemberStatus, timeout time.Duration) {
	start := time.Now()
	node, err := farm.StatusOf(ctx, m.ID)
	m.LatencyMillis = time.Since(start).Milliseconds()

	switch {
	case err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded):
		m.Error = timeoutError(timeout)
	case err != nil:
		m.Error = adminapi.Truncate(err.Error())
	case node.ID != m.ID:
		m.Error = adminapi.Truncate(fmt.Sprintf("a different node responded at this member's address: %q", node.ID))
	default:
		setStatus(m, node)
	}
}

func setStatus(m *adminapi.MemberStatus, node adminapi.NodeStatus) {
	node.Served = node.Served.WithHitRatio()
	m.Answered = true
	m.Node = &node
	m.LastSeen = time.Now().UTC()
}

func timeoutError(timeout time.Duration) string { return fmt.Sprintf("no response within %v", timeout) }
