package record

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An Entry is an upstream's response for a Key. The store keeps it as JSON.
type Entry struct {
	Digest    oci.Digest `json:"digest,omitzero"`
	MediaType string     `json:"media_type,omitempty"` // manifest type as served by this repository
	Size      int64      `json:"size,omitempty"`       // in bytes; -1 if the upstream sent none
	Body      []byte     `json:"body,omitempty"`       // list or manifest content; only lists are cached
	NextPage  string     `json:"next,omitempty"`       // Link header for the next page of tags
	Filtered  bool       `json:"filtered,omitempty"`   // referrers are filtered by artifact type

	Private bool `json:"private,omitempty"` // the request needed a credential
	// Shared means that the request used the farm's credentials in a shared repository.
	Shared bool `json:"shared,omitempty"`
	// Gone means that the upstream denied access to the content or does not have it. It prevents older entries from
	// being served during an outage. See GoneEntry.
	Gone bool `json:"gone,omitempty"`
	// Missing accompanies Gone if an anonymous request for a tag returned "not found", rather than a denial.
	Missing bool `json:"missing,omitempty"`
	// Removed accompanies Gone if the entry is a removal mark rather than a response. See Cache.Remove.
	Removed bool `json:"removed,omitempty"`

	At      time.Time `json:"at"`                // when the upstream was queried, by this node's clock
	Stamp   int64     `json:"stamp,omitempty"`   // Unix nanoseconds by a server's clock, or 0; see compare
	Expired bool      `json:"expired,omitempty"` // served only during an outage, regardless of age

	RetryAt    time.Time `json:"-"` // earliest time to retry a failed refresh
	StaleCause error     `json:"-"` // why the refresh failed
}

// A GoneReason describes why older entries must no longer be served.
type GoneReason int

const (
	RejectedAnonymous      GoneReason = iota // authenticated clients may still have access
	MissingWithCredentials                   // an authenticated request returned "not found"
	Forbidden                                // blocked by upstream policy (412 or 451)
	TagMoved                                 // the tag changed, and its new digest is unknown
)

// GoneEntry returns an entry that invalidates older entries. It applies to all requests if Private is set, and only to
// anonymous requests otherwise.
func GoneEntry(why GoneReason, at time.Time) Entry {
	return Entry{Gone: true, Private: why != RejectedAnonymous, At: at}
}

func (e Entry) IsAnonymousRejection() bool  { return e.Gone && !e.Private }
func (e Entry) IsGoneWithCredentials() bool { return e.Gone && e.Private }

// IsFromPin reports whether e only records the digest that hosts pulled while a tag was pinned. See Images.NotePin.
func (e Entry) IsFromPin() bool { return e.Gone && !e.Digest.IsZero() }

// IsFromWarm reports whether the entry e for k came from ExpireTag rather than from an upstream response. ExpireTag
// creates such entries when a tag is warmed.
func IsFromWarm(k Key, e Entry) bool {
	return k.Kind == tracker.ResolveTag && e.MediaType == "" && !e.Gone
}

// IsStale reports whether the last attempt to refresh e failed.
func (e Entry) IsStale() bool { return !e.RetryAt.IsZero() }

// ForPeer converts e into a response for another node. It sends an age instead of At, because clocks may differ.
func (e Entry) ForPeer() tracker.Response {
	return tracker.Response{
		Digest:     e.Digest,
		MediaType:  e.MediaType,
		Size:       e.Size,
		Body:       e.Body,
		LinkHeader: e.NextPage,
		Filtered:   e.Filtered,
		Private:    e.Private,
		Shared:     e.Shared,
		Gone:       e.Gone,
		Missing:    e.Missing,
		Removed:    e.Removed,
		Stamp:      e.Stamp,
		Age:        max(0, time.Since(e.At)),
	}
}

// FromPeer converts a server's response into an entry, subtracting its age from now to get the timestamp.
func FromPeer(e tracker.Response, now time.Time) Entry {
	return Entry{
		Digest:    e.Digest,
		MediaType: e.MediaType,
		Size:      e.Size,
		Body:      e.Body,
		NextPage:  e.LinkHeader,
		Filtered:  e.Filtered,
		Private:   e.Private,
		Shared:    e.Shared,
		Gone:      e.Gone,
		Missing:   e.Missing,
		Removed:   e.Removed,
		Stamp:     e.Stamp,
		At:        now.Add(-e.Age),
	}
}

func (e Entry) AgreesWith(other Entry) bool {
	sameContent := e.Digest == other.Digest && e.MediaType == other.MediaType && e.Size == other.Size
	sameAccess := e.Private == other.Private && e.Shared == other.Shared && e.Gone == other.Gone
	return sameContent && sameAccess && e.Removed == other.Removed
}
