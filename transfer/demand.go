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

// A demand records who needs a blob, and through which repositories it can be fetched for them. Its users are the
// clients of this node, and the registered nodes that have not stored the blob yet.
type demand struct {
	hosted   func(oci.Repository) bool
	onWanted func() // called when wanted is set

	started     chan struct{} // closed once the blob must be fetched rather than just served
	firstWanted chan struct{} // closed when wanted is set
	wanted      atomic.Bool   // a local or remote client is waiting, so this is not just a prefetch

	mu       sync.Mutex
	accesses []ingest.Access // repositories and tokens to try, in order
	rejected int             // number of failed accesses, and the index of the current one
	// Repositories that the upstream or the catalog has confirmed to this node as containing the blob.
	confirmed []oci.Repository
	size      int64 // size in bytes from the manifest; 0 if unknown
	users     int
	lastUsed  time.Time
	closed    bool
}

func newDemand(hosted func(oci.Repository) bool, onWanted func()) *demand {
	return &demand{hosted: hosted, onWanted: onWanted, started: make(chan struct{}), firstWanted: make(chan struct{})}
}

// add registers a user, who must later call release. It returns false if the demand is closed or the upstream has
// rejected all earlier users, in which case the caller needs a new swarm.
func (d *demand) add(w Want) bool {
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

// nextAccess switches the fetch to the next repository and token that err may not apply to, and returns false when none
// is left. After a rejection another credential qualifies, but after an upstream failure only a different repository
// does.
func (d *demand) nextAccess(err error) bool {
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	_, isFarmError := errors.AsType[oci.FarmError](err)
	_, hasStatus := errors.AsType[*oci.StatusError](err)
	hasFailed := isLimited || hasStatus || (errors.Is(err, oci.ErrUnavailable) && !isFarmError)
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

// isRepositoryError reports whether err is specific to the repository or the client's permissions, so that the fetch
// may succeed for another repository or client. This includes a hosted blob that no node has, because an upstream may
// have the same digest.
func isRepositoryError(err error) bool {
	return oci.IsRejection(err) || errors.Is(err, ingest.ErrNoHolder)
}

// Confirm records that repo contains the blob, because the upstream served it from there.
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

// origin returns the source to record in the store. It omits an unconfirmed repository, because a peer can specify any
// repository.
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
