package record

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// The functions in this file create and change single entries. They store nothing; see Cache.Set.

// NewFound returns the entry for content that the upstream supplied in response to a request sent at the given time.
func NewFound(content Content, access Access, at time.Time) Entry {
	return Entry{Content: content, kind: Found, access: access, at: at}
}

// NewDenied returns the entry for the rejection of an anonymous request.
func NewDenied(at time.Time) Entry { return Entry{kind: Denied, at: at} }

// NewMissing returns the entry for an anonymous request for a tag that returned "not found".
func NewMissing(at time.Time) Entry { return Entry{kind: Missing, at: at} }

// NewWithdrawn returns an entry that invalidates older entries for all clients.
func NewWithdrawn(at time.Time) Entry { return Entry{kind: Withdrawn, at: at} }

// NewKept returns an entry that stands in for the poll that moved a keep rule to d. since must come from a server's
// clock.
func NewKept(d oci.Digest, since time.Time) Entry {
	return NewFound(Content{Digest: d}, Access{}, since).withStamp(since.UnixNano())
}

// NewReinstated returns an expired link that replaces one from the previous farm. A private link has the kind
// Reinstated, so that a public link outranks it, because a public and a private image can share a layer.
func NewReinstated(content Content, access Access) Entry {
	stamp := time.Now().UnixNano()
	if access.Private {
		stamp = reinstatedStamp
	}
	return NewFound(content, access, time.Unix(0, stamp)).withStamp(stamp).expire()
}

// NewEmbedded returns the link for content that a manifest embeds, with the access and time of the manifest's entry. It
// is expired, because the upstream has not been asked about the content itself. known is the current link, or zero.
func NewEmbedded(content Content, manifest, known Entry) Entry {
	// A private link gets the lowest stamp that replaces the known entry, so that a public link on any other node
	// outranks it. It must not receive reinstatedStamp unless its manifest has, because that stamp grants access.
	stamp := manifest.stamp
	lowest := max(known.stamp, reinstatedStamp) + 1
	if manifest.IsPrivate() && (stamp == 0 || stamp > lowest) {
		stamp = lowest
	}
	return NewFound(content, manifest.access, manifest.at).withStamp(stamp).expire()
}

// WithAccess returns e with another access, such as that of its manifest. It returns e unchanged if it has no content.
func (e Entry) WithAccess(access Access) Entry {
	if e.HasContent() {
		e.access = access
	}
	return e
}

// AsOf returns e with the time and stamp of the entry from which its validity derives.
func (e Entry) AsOf(source Entry) Entry {
	e.at = source.at
	return e.withStamp(source.stamp)
}

// Stale returns e as it is served after a refresh has failed with cause, until the next attempt at retryAt.
func (e Entry) Stale(cause error, retryAt time.Time) Entry {
	e.retryAt = retryAt
	e.staleCause = cause
	return e.expire()
}

// Renewed returns e as if the upstream had just confirmed it, except that its stamp and SuppliedAt do not change.
func (e Entry) Renewed() Entry {
	if e.stamp == 0 {
		e.suppliedAt = e.SuppliedAt()
	}
	e.at = time.Now()
	e.expired = false
	e.retryAt = time.Time{}
	return e
}

func (e Entry) expire() Entry {
	e.expired = true
	return e
}
