package record

import (
	"encoding/json"
	"time"

	"github.com/pullonce/pullonce/transfer/tracker"
)

// flags is the form in which the store and other nodes receive an entry's kind and access. No other file interprets it.
//
//	Kind        Flags                     Also
//	Found       the access
//	Warmed      the access                the key is a tag, and the media type is empty
//	Reinstated  the access                the stamp is reinstatedStamp
//	Denied      gone
//	Missing     gone, missing
//	Withdrawn   gone, private
//	Removed     gone, private, removed
//	Pinned      gone, private             the digest is set
type flags struct {
	Private bool `json:"private,omitempty"`
	Shared  bool `json:"shared,omitempty"`
	Gone    bool `json:"gone,omitempty"`
	Missing bool `json:"missing,omitempty"`
	Removed bool `json:"removed,omitempty"`
}

// An encodedEntry is the form of an Entry that the store keeps as JSON.
type encodedEntry struct {
	Content
	flags

	At      time.Time `json:"at"`
	Stamp   int64     `json:"stamp,omitempty"`
	Expired bool      `json:"expired,omitempty"`

	SuppliedAt time.Time `json:"supplied_at,omitzero"`
}

func (e Entry) encode() encodedEntry {
	return encodedEntry{
		Content: e.Content,
		Private: e.access.Private || e.IsGoneForAll(),
		Shared:  e.access.Shared,
		Gone:    e.IsGone(),
		Missing: e.kind == Missing,
		Removed: e.kind == Removed,
		At:      e.at,
		Stamp:   e.stamp,
		Expired: e.expired,

		SuppliedAt: e.suppliedAt,
	}
}

func (s encodedEntry) decode(k Key) Entry {
	e := Entry{Content: s.Content, kind: s.kind(k), at: s.At, suppliedAt: s.SuppliedAt, expired: s.Expired}
	if e.HasContent() {
		e.access = Access{Private: s.Private, Shared: s.Shared}
	}
	return e.withStamp(s.Stamp)
}

func (s encodedEntry) kind(k Key) Kind {
	switch {
	case !s.Gone && k.Kind == tracker.ResolveTag && s.MediaType == "":
		return Warmed
	case !s.Gone:
		return Found // see withStamp for Reinstated
	case s.Removed:
		return Removed
	case s.Private && !s.Digest.IsZero():
		return Pinned
	case s.Private:
		return Withdrawn
	case s.Missing:
		return Missing
	}
	return Denied
}

// Parse decodes the entry for k from the JSON in a record of the store. It returns false if raw is invalid.
func Parse(k Key, raw []byte) (Entry, bool) {
	var s encodedEntry
	if json.Unmarshal(raw, &s) != nil {
		return Entry{}, false
	}
	return s.decode(k), true
}

// ForPeer converts e into a response for another node. It sends an age instead of a time, because clocks may differ.
func (e Entry) ForPeer() tracker.Response {
	s := e.encode()
	return tracker.Response{
		Digest:     s.Digest,
		MediaType:  s.MediaType,
		Size:       s.Size,
		Body:       s.Body,
		LinkHeader: s.NextPage,
		Filtered:   s.Filtered,
		Private:    s.Private,
		Shared:     s.Shared,
		Gone:       s.Gone,
		Missing:    s.Missing,
		Removed:    s.Removed,
		Stamp:      s.Stamp,
		Age:        max(0, time.Since(s.At)),
	}
}

// FromPeer converts a server's response for k into an entry, subtracting its age from now to get its time.
func FromPeer(k Key, r tracker.Response, now time.Time) Entry {
	return encodedEntry{
		Digest:    r.Digest,
		MediaType: r.MediaType,
		Size:      r.Size,
		Body:      r.Body,
		NextPage:  r.LinkHeader,
		Filtered:  r.Filtered,
		Private:   r.Private,
		Shared:    r.Shared,
		Gone:      r.Gone,
		Missing:   r.Missing,
		Removed:   r.Removed,
		Stamp:     r.Stamp,
		At:        now.Add(-r.Age),
	}.decode(k)
}
