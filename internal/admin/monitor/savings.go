package monitor

import (
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// These limits prevent integer overflow when the members' reported savings are summed.
const (
	maxOthers = 32_000  // maximum number of members tracked
	maxBytes  = 1 << 48 // maximum value of a reported counter
)

// history is the state persisted in the history file.
type history struct {
	Day               string                      `json:"day"` // the date, in UTC, that all Today fields refer to
	Own               adminapi.Savings            `json:"own"`
	Others            map[string]adminapi.Savings `json:"others,omitempty"` // the last report of each other member
	LastEngineRequest time.Time                   `json:"last_engine_request,omitzero"`
}

// startDay resets today's counters if the date has changed.
func (h *history) startDay() {
	day := time.Now().UTC().Format(time.DateOnly)
	if day == h.Day {
		return
	}

	h.Day = day
	h.Own.Today = adminapi.Traffic{}
	for id, s := range h.Others {
		s.Today = adminapi.Traffic{}
		h.Others[id] = s
	}
}

// add returns the sum of a and b. It first clamps b's counters to [0, maxBytes].
func add(a, b adminapi.Traffic) adminapi.Traffic {
	a.ServedBytes += min(max(b.ServedBytes, 0), maxBytes)
	a.UpstreamBytes += min(max(b.UpstreamBytes, 0), maxBytes)
	a.SavedBytes = a.ServedBytes - a.UpstreamBytes
	return a
}

// FarmSavings returns the total bandwidth savings of all members. It records the savings that each member reports in s,
// so that the total does not drop when a member later goes down or is removed. Revoked members are excluded because
// they are untrusted.
func (m *Monitor) FarmSavings(s *adminapi.FarmStatus) adminapi.Savings {
	m.mu.Lock()
	defer m.mu.Unlock()

	h := &m.history
	h.startDay()
	if h.Others == nil {
		h.Others = map[string]adminapi.Savings{}
	}

	for _, other := range s.Members {
		_, known := h.Others[other.ID]
		fits := known || len(h.Others) < maxOthers
		if other.Node != nil && other.ID != s.Self && fits {
			h.Others[other.ID] = reported(other.Node)
		}
	}

	if s.Trust != nil {
		for _, id := range s.Trust.Revoked {
			delete(h.Others, id)
		}
	}

	sum := h.Own
	for _, other := range h.Others {
		sum.Total = add(sum.Total, other.Total)
		sum.Today = add(sum.Today, other.Today)
		if !other.Since.IsZero() && other.Since.Before(sum.Since) {
			sum.Since = other.Since
		}
	}
	return sum
}

// reported returns the savings that another member reported. It clears an out-of-range start time, which could
// otherwise make JSON encoding fail.
func reported(n *adminapi.NodeStatus) adminapi.Savings {
	s := adminapi.Savings{Total: n.Savings.Total, Today: n.Savings.Today}
	if since := n.Savings.Since; since.Unix() > 0 && since.Before(time.Now()) {
		s.Since = since.UTC()
	}
	return s
}
