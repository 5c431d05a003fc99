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
	// Flow returns this node's download statistics for a repository's upstream.
	Flow(oci.Repository) Flow
}

// A Range is the part of a blob that one request reads. A negative number of bytes means the rest of the blob.
type Range struct {
	Offset, Length int64
	// Total is the number of bytes needed from Offset, including later requests. If the download uses a client's
	// credentials, the response covers all Total bytes, because the node cannot renew the credentials and registries
	// check them only at the start of a request.
	Total int64
}

// exactRange returns a Range of exactly n bytes from off, regardless of the credentials used.
func exactRange(off, n int64) Range { return Range{Offset: off, Length: n, Total: n} }

// A Flow describes the downloads of one node from one upstream.
type Flow struct {
	Bytes           int64         // received since the node started
	Limited         bool          // currently throttled by a configured rate limit or status 429
	HedgeDelay      time.Duration // how long downloads may be stalled or slow before the successor tries the upstream
	UnresponsiveFor time.Duration // how long the upstream has been unresponsive
}

// An Access is a repository together with the credential for reading a blob from it.
type Access struct {
	Repository oci.Repository
	// Node is the peer that requested the blob, or "" for this node's own clients. On behalf of a peer, only public
	// content and what its Token permits may be read.
	Node  string
	Token string // secret that authorizes pulls from Repository; may be empty

	Anonymous bool // the client has no credentials, so only access open to all clients is allowed
}

// A Body is the response to Upstream.Blob.
type Body struct {
	io.ReadCloser
	End  int64 // offset after the last byte of the response; negative means the end of the blob
	Size int64 // total blob size in bytes; negative if unknown
	Skip int64 // leading bytes discarded because the upstream does not support ranges
}
