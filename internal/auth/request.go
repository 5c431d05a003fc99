package auth

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Request describes an action that a client wants to perform on a repository. It is authorized by the repository, the
// action and the caller's credential.
type Request struct {
	// ConfirmAt is set when a server is about to make the change. The leader's users and access rules then apply,
	// because the server's own may be stale. A token must be valid at this time.
	ConfirmAt time.Time

	Caller     Caller
	Repository oci.Repository
	Action     Action
	// Target is what the client wants to read. Permissions belong to the whole repository, but an upstream can only be
	// queried for a specific item.
	Target Target
}

// A Target identifies a manifest or blob in a repository. The zero Target represents the tag and referrer lists.
type Target struct {
	Manifest oci.Reference // a tag or a digest
	Accept   []string      // the media types that the client accepts for a tag; nil: any
	Blob     oci.Digest
}
