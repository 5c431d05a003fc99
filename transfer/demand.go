package transfer

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/transfer/ingest"
)

// A demand tracks the users of a swarm and the repositories from which the blob can be fetched. A user is a local
// client, or a registered peer that has not stored the blob yet.
type demand struct {
	hosted   func(oci.Repository) bool
	onWanted func() // called when wanted is set

	started     chan struct{} // closed once the blob must be fetched rather than just served
	firstWanted chan struct{} // closed when wanted is set
	wanted      atomic.Bool   // a local or remote client is waiting, so this is not just a prefetch

	mu       sync.Mutex
	accesses []ingest.Access // repositories and tokens to try, in order
	rejected int             // index of the current entry in accesses; all earlier entries failed
	// confirmed lists the repositories known to contain the blob, according to the upstream or the catalog.
	confirmed []oci.Repository
	size      int64 // size in bytes from the manifest; 0 if unknown
	users     int
	lastUsed  time.Time
	closed    bool
}

func newDemand(hosted func(oci.Repository) bool, onWanted func()) *demand {
	return &demand{hosted: hosted, onWanted: onWanted, started: make(chan struct{}), firstWanted: make(chan struct{})}
}

// add registers a user and reports whether it succeeded. On success, the caller must later call release. It fails if
// the demand is closed, or if w needs a fetch and every repository and token has already failed. The caller must then
// start a new swarm.
func (d *demand) add(w BlobRequest) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	allRejected := len(d.accesses) > 0 && d.rejected >= len(d.accesses)
	if d.closed || (allRejected && !w.serveOnly) {
		return false
	}

	d.users++
	if w.serveOnly {
		return true
	}

	if !slices.Contains(d.accesses, w.access()) {
		d.accesses = append(d.accesses, w.access())
	}

	isLocalClient := w.node == ""
	if d.size == 0 || (isLocalClient && w.Size > 0) {
		d.size = w.Size
	}
	if isLocalClient && d.hosted(w.Repository) {
		d.addConfirmed(w.Repository) // the caller has checked the catalog
	}

	chans.CloseOnce(d.started)
	return true
}

func (d *demand) release() {
	d.keepFor(0)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.users--
}

// keepFor marks the blob as in use for the given duration.
func (d *demand) keepFor(duration time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if until := time.Now().Add(duration); until.After(d.lastUsed) {
		d.lastUsed = until
	}
}

// closeIfIdle closes the demand if it has been unused for longer than duration, and reports whether it is closed.
func (d *demand) closeIfIdle(duration time.Duration) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.closed = d.closed || (d.users == 0 && time.Since(d.lastUsed) > duration)
	return d.closed
}

// closeUnlessStarted closes the demand if no fetch has been requested, and reports whether it is closed.
func (d *demand) closeUnlessStarted() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.closed = d.closed || !d.isStarted()
	return d.closed
}

func (d *demand) isStarted() bool { return chans.IsClosed(d.started) }

// markWanted records that a client is waiting for the blob, which gives it priority over prefetched blobs.
func (d *demand) markWanted() {
	if d.wanted.CompareAndSwap(false, true) {
		close(d.firstWanted)
		d.onWanted()
	}
}

// Wanted implements ingest.Demand.
func (d *demand) Wanted() *atomic.Bool { return &d.wanted }

// Access returns the repository and token currently used for the fetch, or the zero value before the fetch starts.
func (d *demand) Access() ingest.Access {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.accesses) == 0 {
		return ingest.Access{}
	}
	return d.accesses[min(d.rejected, len(d.accesses)-1)]
}

// IsHosted reports whether the blob is fetched through a repository that has no upstream.
func (d *demand) IsHosted() bool { return d.hosted(d.Access().Repository) }

// nextAccess moves on to the next repository and token after a fetch fails with err, and reports whether there is one
// to try. If the upstream rejected the request, the same repository may be tried again with different credentials. If
// the upstream failed, for example because of an outage or a rate limit, the repository is skipped.
func (d *demand) nextAccess(err error) bool {
	_, isFarmError := errors.AsType[oci.FarmError](err)
	_, hasStatus := errors.AsType[*oci.StatusError](err)
	hasFailed := isRateLimit(err) || hasStatus || (errors.Is(err, oci.ErrUnavailable) && !isFarmError)
	if !hasFailed && !isRepositoryError(err) {
		return false
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for d.rejected++; d.rejected < len(d.accesses); d.rejected++ {
		next := d.accesses[d.rejected]
		failsAlike := func(earlier ingest.Access) bool {
			return earlier.Repository == next.Repository && (hasFailed || hasSameCredential(earlier, next))
		}
		if !slices.ContainsFunc(d.accesses[:d.rejected], failsAlike) {
			return true
		}
	}
	return false
}

func hasSameCredential(a, b ingest.Access) bool {
	usesLocalCreds := func(a ingest.Access) bool { return a.Node == "" && !a.Anonymous }
	return a.Token == b.Token && usesLocalCreds(a) == usesLocalCreds(b)
}

// isRepositoryError reports whether a fetch that failed with err might succeed with another repository or other
// credentials. For example, a blob that is missing from a hosted repository may exist in an upstream repository.
func isRepositoryError(err error) bool {
	return oci.IsRejection(err) || errors.Is(err, ingest.ErrNoHolder)
}

// Confirm records that the upstream has served the blob from repo.
func (d *demand) Confirm(repo oci.Repository) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.addConfirmed(repo)
}

func (d *demand) addConfirmed(repo oci.Repository) {
	if !slices.Contains(d.confirmed, repo) {
		d.confirmed = append(d.confirmed, repo)
	}
}

// origin returns the repository to record as the blob's origin. Peers can claim any repository, so it returns the zero
// value unless the upstream or the catalog has confirmed the repository.
func (d *demand) origin() blobstore.Origin {
	repo := d.Access().Repository
	d.mu.Lock()
	defer d.mu.Unlock()
	if !slices.Contains(d.confirmed, repo) {
		return blobstore.Origin{}
	}
	return blobstore.Origin{Repository: repo}
}

// ManifestSize returns the blob's size in bytes according to a manifest, or 0 if it is unknown.
func (d *demand) ManifestSize() int64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.size
}
