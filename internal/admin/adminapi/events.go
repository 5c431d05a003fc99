package adminapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/audit"
)

// DefaultEvents and MaxEvents are the default and the maximum of EventQuery.Limit.
const (
	DefaultEvents = 100
	MaxEvents     = 100_000
)

// An EventQuery holds the query parameters of GET /v1/audit. Empty fields select all events.
type EventQuery struct {
	Image string // a repository, an image name or a digest, which may be abbreviated
	User  string // a farm user or local user
	Since time.Time
	Limit int
}

// EventList is the response of GET /v1/audit.
type EventList struct {
	Document
	Events List[audit.Event] `json:"events"` // newest first
	// Truncated is set if older events match too.
	Truncated bool `json:"truncated,omitempty"`
	// Stale is set if recent events may be missing, because the catalog has no quorum.
	Stale bool `json:"stale,omitempty"`
}
