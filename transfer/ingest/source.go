package ingest

import (
	"context"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// An Upstream reads blobs from the registries outside the farm.
type Upstream interface {
	// Blob opens a range of a blob, using only the credentials that r permits. The caller must close the Body.
	//
	// Blob returns upstream errors such as oci.ErrNotFound and oci.ErrUnauthorized. If the range starts beyond the end
	// of the blob, it returns an *oci.MismatchError.
	Blob(ctx context.Context, r Access, d oci.Digest, part Range) (Body, error)
	// Flow returns this node's download statistics for a repository's upstream.
	Flow(oci.Repository) Flow
}

// A Range is the part of a blob to read in one request. A negative Length or Total means the rest of the blob.
type Range struct {
	Offset, Length int64
	// Total is the number of bytes needed from Offset, including later requests. A download that uses a client's
	// credentials fetches Total bytes in one request, because the credentials could expire between requests and the
	// node cannot renew them. Registries check credentials only when a request starts.
	Total int64
}

// exactRange returns a Range of n bytes at offset off, with no later requests planned.
func exactRange(off, n int64) Range { return Range{Offset: off, Length: n, Total: n} }

// A Flow holds a node's download statistics for one upstream.
type Flow struct {
	Bytes           int64         // received since the node started
	Limited         bool          // currently throttled by a configured rate limit or status 429
	HedgeDelay      time.Duration // how long a download may be slow before a trial starts
	UnresponsiveFor time.Duration // how long the upstream has been unresponsive
}

// An Access specifies the repository to download a blob from and the credentials to use.
type Access struct {
	Repository oci.Repository
	// Node is the peer that requested the blob, or "" for a local client. A download for a peer may access only public
	// content and content that Token authorizes.
	Node  string
	Token string // secret that authorizes pulls from Repository; may be empty

	Anonymous     bool // the client has no credentials and may read only content open to all clients
	LikelyPrivate bool // only private manifests list the blob, so try a client's credentials first

	ListedIn oci.Digest // a public manifest that lists the blob, according to the requester; may be zero
}

// A Body is the response to Upstream.Blob.
type Body struct {
	io.ReadCloser
	End  int64 // offset after the last byte of the response; negative means the end of the blob
	Size int64 // total blob size in bytes; negative if unknown
	Skip int64 // leading bytes discarded because the upstream does not support ranges
}
