package ingest

import (
	"context"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// An Upstream reads blobs from the registries outside the farm.
type Upstream interface {
	// Blob opens a part of a blob. It uses only credentials that r permits. It fails with the upstream's error, such as
	// oci.ErrNotFound or oci.ErrUnauthorized. The caller closes the Body.
	//
	// When the blob ends before the part begins, the error is an *oci.MismatchError.
	Blob(ctx context.Context, r Access, d oci.Digest, part Range) (Body, error)
	// Flow describes all downloads of this node from the upstream of a repository.
	Flow(oci.Repository) Flow
}

// A Range is the part of a blob that one request reads. A negative number of bytes means the rest of the blob.
type Range struct {
	Offset, Length int64
	// Total is how many bytes from Offset the caller needs, including those of its later requests. If the read depends
	// on a client's credential, the response has all of them: the node cannot renew that credential, and a registry
	// checks it only at the start of a request.
	Total int64
}

// exactRange returns the Range of n bytes from off, whichever credential reads them.
func exactRange(off, n int64) Range { return Range{Offset: off, Length: n, Total: n} }

// A Flow describes the downloads of one node from one upstream.
type Flow struct {
	Bytes    int64         // received since the node started
	Limited  bool          // a configured rate or status 429 holds them back now
	Patience time.Duration // how long they may be silent or slow before the successor tries the upstream
	Silence  time.Duration // how long all requests to the upstream have been without a response
}

// An Access is a repository together with the credential for reading a blob from it.
type Access struct {
	Repository oci.Repository
	// Node is the peer that requested the blob, or "" for this node's own clients. On behalf of a peer, only public
	// content and what its Token permits may be read.
	Node  string
	Token string // allows pulls from Repository; a secret. "" for none

	Anonymous bool // the client has no login, so only what every client may use is allowed
}

// A Body is the response to Upstream.Blob.
type Body struct {
	io.ReadCloser
	End  int64 // offset after the last byte of the response; negative means the end of the blob
	Size int64 // bytes of the whole blob; negative when the upstream did not say
	Skip int64 // bytes before the wanted ones that are read and dropped, since the upstream does not support ranges
}
