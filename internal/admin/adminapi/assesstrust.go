package adminapi

import (
	"fmt"
	"slices"
	"time"
)

const (
	// certificateWarning is how long before its end the API warns about a certificate. Nodes renew theirs much earlier.
	certificateWarning = 5 * 24 * time.Hour
	// epochDelay is how long a change of the trust state may take to reach all members before the API warns.
	epochDelay = 2 * time.Minute
	// fewTrusted is the number of trusted nodes below which the API warns, in a farm with at least as many members: the
	// catalog then stops when one of them is lost.
	fewTrusted = 3
)

// FarmTrust summarizes the trust state of the members that answered. CA, Epoch, Revoked and Trusted come from the member
// with the highest epoch.
type FarmTrust struct {
	Modes          map[string]int `json:"modes"` // number of members for each trust mode
	CA             string         `json:"ca"`
	Epoch          uint64         `json:"epoch"`
	CertificateEnd time.Time      `json:"certificate_end,omitzero"` // when the first certificate expires; zero without any
	Revoked        List[string]   `json:"revoked"`
	Trusted        List[string]   `json:"trusted"` // nodes with the right to vote; empty when all have it

	epochSince time.Time // when the first member learned of Epoch
}

// trust returns the summary of the members' trust state, or nil when no member reports a trust mode. CA, Epoch, Revoked and
// Trusted come only from this node and from the nodes that it trusts.
func (s *FarmStatus) trust() *FarmTrust {
	t := &FarmTrust{Modes: map[string]int{}}
	trusted := s.trustedBySelf()
	for n := range s.answers() {
		if n.Trust.Mode == "" {
			continue
		}
		t.Modes[n.Trust.Mode]++
		if end := n.Trust.CertificateEnd; !end.IsZero() && (t.CertificateEnd.IsZero() || end.Before(t.CertificateEnd)) {
			t.CertificateEnd = end
		}
		if n.ID == s.Self || len(trusted) == 0 || slices.Contains(trusted, n.ID) {
			t.add(n.Trust)
		}
	}
	if len(t.Modes) == 0 {
		return nil
	}
	return t
}

// trustedBySelf returns the trusted nodes according to the node that collected the status. It is empty when all nodes are
// trusted.
func (s *FarmStatus) trustedBySelf() []string {
	for n := range s.answers() {
		if n.ID == s.Self {
			return n.Trust.Trusted
		}
	}
	return nil
}

// add merges the trust state of one node into the summary: the one with the highest epoch counts. Call it only for trusted
// nodes. Any other member could hide from the operator who is trusted or revoked.
func (t *FarmTrust) add(n NodeTrust) {
	if n.Epoch > t.Epoch || n.Epoch == t.Epoch && t.CA == "" {
		t.CA, t.Epoch, t.Revoked, t.Trusted, t.epochSince = n.CA, n.Epoch, n.Revoked, n.Trusted, n.EpochSince
	}
	if n.Epoch == t.Epoch && !n.EpochSince.IsZero() && n.EpochSince.Before(t.epochSince) {
		t.epochSince = n.EpochSince
	}
}

// checkTrust adds warnings to s about certificates that were not renewed, about members whose trust state is out of
// date, about members that do not authenticate others, and about too few or too many trusted nodes. The last two do not
// degrade the farm: the operator chose that.
func (s *FarmStatus) checkTrust() {
	if s.Trust == nil {
		return
	}
	for n := range s.answers() {
		if text := certificateProblem(n.Trust.CertificateEnd, s.AskedAt); text != "" {
			s.warn(WarnTrust, n.ID, text)
		}
		if text := s.Trust.epochProblem(n.Trust, s.AskedAt); text != "" {
			s.warn(WarnTrust, n.ID, text)
		}
	}
	if none := s.Trust.Modes[TrustNone]; none > 0 {
		s.notify(WarnTrust, "", fmt.Sprintf("trust mode is none on %d of %d members: anyone who can reach their ports can "+
			"read and offer blobs", none, s.Totals.Answered))
	}
	if text := s.trustedProblem(); text != "" {
		s.notify(WarnTrust, "", text)
	}
}

// trustedProblem returns a warning text when a farm in mode files lists no trusted nodes, so that all are trusted. It also
// returns one when a farm in mode auto has fewer than fewTrusted trusted nodes although it has more members. Otherwise it
// returns "".
func (s *FarmStatus) trustedProblem() string {
	trusted := len(s.Trust.Trusted)
	switch {
	case s.Trust.Modes[trustFiles] > 0 && trusted == 0:
		return "all members are trusted: whoever breaks into one host controls the farm. List the trusted nodes in trust.trusted"
	case s.Trust.Modes[trustAuto] > 0 && trusted > 0 && trusted < min(fewTrusted, len(s.Members)):
		return fmt.Sprintf("only %d of %d nodes may vote: give this right to %d with `p2pctl node trust`, so that the farm survives "+
			"the loss of one", trusted, len(s.Members), fewTrusted)
	}
	return ""
}

// certificateProblem returns a warning when a certificate that ends at end has expired or will expire soon, and
// otherwise "". A zero end means that there is no certificate, which gives no warning.
func certificateProblem(end, now time.Time) string {
	switch {
	case end.IsZero():
	case !end.After(now):
		return "its certificate has expired: " + formatTime(end)
	case end.Sub(now) < certificateWarning:
		return "its certificate was not renewed and expires soon: " + formatTime(end)
	}
	return ""
}

// epochProblem returns a text when the member's trust state has been older than that of other members for more than
// epochDelay, and otherwise "".
func (t *FarmTrust) epochProblem(n NodeTrust, now time.Time) string {
	if n.Mode == TrustNone || n.Epoch >= t.Epoch || t.epochSince.IsZero() || now.Sub(t.epochSince) < epochDelay {
		return ""
	}
	return fmt.Sprintf("its trust state is out of date (epoch %d, others have had epoch %d since %s): it may still accept "+
		"revoked nodes", n.Epoch, t.Epoch, formatTime(t.epochSince))
}

// formatTime returns t in UTC to the minute.
func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }
