package auth

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Request describes an action that a client wants to perform on a repository. Authorization depends on the
// repository, the action and the caller's credential.
type Request struct {
	// ConfirmAt is set for the final check just before a server applies a change. That check reads users and access
	// rules from the leader, because the local replica may be stale. If the client sent a token, it must be valid at
	// ConfirmAt.
	ConfirmAt time.Time

	Caller     Caller
	Repository oci.Repository
	Action     Action
	// Target is the item that the client wants to read. Permissions apply to the whole repository, but checking them
	// with an upstream requires requesting a specific item.
	Target Target
}

// A Target identifies a manifest or blob in a repository. The zero Target represents the tag and referrer lists.
type Target struct {
	Manifest oci.Reference // a tag or a digest
	Accept   []string      // acceptable media types for a tag; nil accepts all
	Blob     oci.Digest
}
