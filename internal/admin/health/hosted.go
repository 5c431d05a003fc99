package health

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func (s *assessment) checkHosted() {
	h := s.Hosted
	if h == nil {
		return
	}

	if h.Lost > 0 {
		s.warn(adminapi.WarnCopies, "", fmt.Sprintf(
			"no running server has a copy of %d of the hosted blobs; "+
				"start the missing servers, or see Lost images in the runbook", h.Lost))
	}
	if h.AtRiskBlobs > 0 {
		s.warn(adminapi.WarnCopies, "",
			fmt.Sprintf("%d of the hosted blobs could be lost if one more server fails", h.AtRiskBlobs))
	}

	hasFullServer := slices.ContainsFunc(s.Members, func(m adminapi.MemberStatus) bool {
		if !m.Server || m.Node == nil {
			return false
		}
		return m.Node.Store.IsFull() || m.Node.LacksHostedSpace() // reported by checkMember
	})
	if h.UnderreplicatedBlobs > h.Lost+h.AtRiskBlobs && !hasFullServer {
		s.warn(adminapi.WarnCopies, "",
			fmt.Sprintf("the farm has fewer than %d copies of %d of its hosted blobs, and is replicating %d of them",
				h.Copies, h.UnderreplicatedBlobs, h.Repairing))
	}

	if h.AnonymouslyWritable {
		s.notify(adminapi.WarnAccess, "",
			"the farm has no users, so every client on every host can replace or delete hosted images")
	}
	s.checkExpiringAccounts()
	s.checkHostedSettings()
	s.checkRetention()
}

// checkRetention reports the removals that may be mistakes. All servers report them, so it uses only one server's list.
func (s *assessment) checkRetention() {
	for n := range s.statuses() {
		if !n.Server || len(n.RetentionDoubts) == 0 {
			continue
		}

		for _, d := range n.RetentionDoubts {
			report := s.notify
			if d.Likely {
				report = s.warn
			}
			report(adminapi.WarnRetention, "", fmt.Sprintf(
				"retention removed %s, although %s; to undo this before %s, see p2pctl image ls --deleted",
				adminapi.Plural(d.Tags, "tag"), d.Reason, d.Until.UTC().Format(time.RFC3339)))
		}
		return
	}
}

// checkExpiringAccounts adds a notice if accounts are about to expire. It omits their names, because any local user can
// read the status.
func (s *assessment) checkExpiringAccounts() {
	count := 0
	for n := range s.statuses() {
		if n.Hosted != nil && n.Trust.Server {
			count = max(count, n.Hosted.ExpiringAccounts)
		}
	}
	if count > 0 {
		s.notify(adminapi.WarnExpiry, "", adminapi.Plural(count, "account")+" in use will expire within three days")
	}
}

// checkHostedSettings warns when members have different values for hosted.copies or hosted.prefix.
func (s *assessment) checkHostedSettings() {
	copies := map[int]bool{}
	prefixes := map[string]bool{}
	for n := range s.statuses() {
		if n.Hosted != nil {
			copies[n.Hosted.Copies] = true
			prefixes[n.Hosted.Prefix] = true
		}
	}

	if len(copies) > 1 {
		s.warn(adminapi.WarnCopies, "",
			fmt.Sprintf("hosted.copies differs between members: %v", slices.Sorted(maps.Keys(copies))))
	}
	if len(prefixes) > 1 {
		s.warn(adminapi.WarnCopies, "",
			fmt.Sprintf("hosted.prefix differs between members: %q", slices.Sorted(maps.Keys(prefixes))))
	}
}
