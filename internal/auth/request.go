package auth

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Request describes an action that a client wants to perform on a repository. Authorization depends on the
// repository, the action and the caller's credential.
type Request struct {
	// ConfirmAt is nonzero when a server rechecks authorization just before applying a change. The server then reads
	// users and access rules from the catalog leader, because its own replica may be stale. If the client sent a token,
	// the token must be valid at ConfirmAt.
	ConfirmAt time.Time

	Caller     Caller
	Repository oci.Repository
	Action     Action
	// Target is the manifest or blob that the client wants to read. To check the client's access, the node requests
	// Target from the upstream and applies the result to the entire repository.
	Target Target
}

// A Target identifies a manifest or blob in a repository. The zero Target represents the tag and referrer lists.
type Target struct {
	Manifest oci.Reference // a tag or a digest
	Accept   []string      // acceptable media types for a tag; nil accepts all
	Blob     oci.Digest
}
