package record

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Kind is the situation that an entry records.
type Kind int

// Only the entries of the kinds Found, Warmed and Reinstated may be served. The others are "gone": they keep older
// entries from being served during an outage.
const (
	// None is the kind of the zero Entry, which stands for no entry.
	None Kind = iota
	// Found is content that the upstream has supplied.
	Found
	// Warmed is the digest of a tag according to a warm-up job. It has no media type, and is private until the caller
	// gives it the access of its manifest.
	Warmed
	// Reinstated is a private link from the previous farm that the upstream could not confirm. Every other entry
	// outranks it. Operators may read its content although no credentials work for it.
	Reinstated
	// Denied is the rejection of an anonymous request. Clients with credentials may still have access.
	Denied
	// Missing is like Denied, but the upstream has reported that it does not have the tag.
	Missing
	// Withdrawn applies to all clients. A request with credentials has returned "not found", the upstream's policy
	// forbids the content, or the tag has moved to an unknown digest.
	Withdrawn
	// Removed replaces an entry that a server has removed, so that the entry is not copied back.
	Removed
	// Pinned replaces the entry of a tag that was pinned to another digest. Its Digest is the pinned one, which hosts
	// last pulled, but which the upstream may never have had under that tag.
	Pinned
)

// Content is what an upstream has returned for a Key.
type Content struct {
	Digest    oci.Digest `json:"digest,omitzero"`
	MediaType string     `json:"media_type,omitempty"` // manifest type as served by this repository
	Size      int64      `json:"size,omitempty"`       // in bytes; -1 if the upstream sent none
	Body      []byte     `json:"body,omitempty"`       // list or manifest content; only lists are cached
	NextPage  string     `json:"next,omitempty"`       // Link header for the next page of tags
	Filtered  bool       `json:"filtered,omitempty"`   // referrers are filtered by artifact type
}

// Access describes the credentials with which content was read. The zero value means that the content is public.
type Access struct {
	Private bool // the request needed a credential
	Shared  bool // the request used the farm's credentials in a shared repository
}

// An Entry is what the farm knows about a Key. Its kind, access and times change only through this package's
// transitions.
type Entry struct {
	Content

	kind   Kind
	access Access // zero if the entry is gone

	at      time.Time // when the upstream was queried, by this node's clock
	stamp   int64     // Unix nanoseconds by a server's clock, or 0; see Compare and withStamp
	expired bool      // served only during an outage, regardless of age
	// suppliedAt is the original value of at, if the entry was renewed while it had no stamp. See SuppliedAt.
	suppliedAt time.Time

	retryAt    time.Time // earliest time to retry a failed refresh
	staleCause error     // why the refresh failed
}

// Kind returns the situation that e records.
func (e Entry) Kind() Kind { return e.kind }

// HasContent reports whether e is of a kind that may be served.
func (e Entry) HasContent() bool { return e.kind == Found || e.kind == Warmed || e.kind == Reinstated }

// IsGone reports whether e keeps older entries from being served.
func (e Entry) IsGone() bool { return e.IsAnonymousRejection() || e.IsGoneForAll() }

// IsAnonymousRejection reports whether e is gone only for requests without credentials.
func (e Entry) IsAnonymousRejection() bool { return e.kind == Denied || e.kind == Missing }

// IsGoneForAll reports whether e is gone even for requests with credentials.
func (e Entry) IsGoneForAll() bool {
	return e.kind == Withdrawn || e.kind == Removed || e.kind == Pinned
}

// IsPublic reports whether e has content that needed no credentials.
func (e Entry) IsPublic() bool { return e.HasContent() && !e.access.Private }

// IsPrivate reports whether e has content that needed credentials.
func (e Entry) IsPrivate() bool { return e.HasContent() && e.access.Private }

// Access returns the credentials with which e's content was read. It is meaningful only if e has content.
func (e Entry) Access() Access { return e.access }

// At returns when the upstream was queried, by this node's clock.
func (e Entry) At() time.Time { return e.at }

// SuppliedAt is like StampTime, but is unaffected by Renewed.
func (e Entry) SuppliedAt() time.Time {
	if e.suppliedAt.IsZero() {
		return e.StampTime()
	}
	return e.suppliedAt
}

// IsExpired reports whether e may be served only during an outage, regardless of its age.
func (e Entry) IsExpired() bool { return e.expired }

// IsStale reports whether the last attempt to refresh e failed.
func (e Entry) IsStale() bool { return !e.retryAt.IsZero() }

// RetryAt returns the earliest time to retry a failed refresh, or the zero time.
func (e Entry) RetryAt() time.Time { return e.retryAt }

// StaleCause returns why the last attempt to refresh e failed, or nil.
func (e Entry) StaleCause() error { return e.staleCause }

// AgreesWith reports whether e and other give all clients the same result.
func (e Entry) AgreesWith(other Entry) bool {
	sameContent := e.Digest == other.Digest && e.MediaType == other.MediaType && e.Size == other.Size
	sameRejection := e.IsAnonymousRejection() == other.IsAnonymousRejection() &&
		e.IsGoneForAll() == other.IsGoneForAll()
	sameRemoval := (e.kind == Removed) == (other.kind == Removed)
	return sameContent && e.access == other.access && sameRejection && sameRemoval
}
