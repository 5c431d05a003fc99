package mirror

import (
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// visibilityRecord is the kind of record under which the store keeps visibilities.
	visibilityRecord = "visibility"
	// maxVisibilities bounds the repositories whose visibility is kept in memory.
	maxVisibilities = 20_000
	// publicFor is how long a repository counts as public before the upstream is asked again.
	publicFor = time.Hour
	// privateAtLeast is the minimum time for which a repository counts as private. The usual time is the tag_ttl of its upstream.
	privateAtLeast = time.Second
	// maxVisibilityAge is the age up to which requests use an answer while it is renewed in the background.
	maxVisibilityAge = 2 * time.Hour
	// retryVisibilityAfter is how long the last answer is used after the upstream could not be asked.
	retryVisibilityAfter = 5 * time.Second
	// writeVisibilityEvery is how often an unchanged visibility is written to disk.
	writeVisibilityEvery = publicFor / 10
)

// A visibility says who may read a repository, and when the upstream showed it.
type visibility struct {
	Kind tracker.Visibility `json:"kind"`
	// FarmMayRead says of a repository that is not public that the farm's own credential can read it.
	FarmMayRead bool      `json:"farm,omitempty"`
	At          time.Time `json:"at"`
	Via         []string  `json:"via,omitempty"` // the nodes that have passed this on; none if this node asked the upstream
	// Digest is set in the answer about one tag; see setFor. That answer opens no other digest of the tag.
	Digest oci.Digest `json:"digest,omitzero"`

	// tag is the answer that a check has found open to every client, if its target was a tag. The cache does not keep it.
	tag resolvedTag
}

// via implements answer.
func (v visibility) via() []string { return v.Via }

// public reports whether everybody may read the repository.
func (v visibility) public() bool { return v.Kind == tracker.Public }

// appliesTo reports whether v, the visibility of a tag, counts while the tag has the digest d.
func (v visibility) appliesTo(d oci.Digest) bool { return v.Digest.IsZero() || v.Digest == d }

// addTo returns a with its visibility fields set from v, and with the nodes of v.Via appended to a.Via.
func (v visibility) addTo(a tracker.Answer) tracker.Answer {
	a.Visibility, a.FarmMayRead, a.VisibilityAge = v.Kind, v.FarmMayRead, age(v.At)
	a.Via = append(slices.Clip(a.Via), v.Via...)
	return a
}

// visibilityIn returns the visibility in another node's answer, with its age converted to this node's time.
func visibilityIn(a tracker.Answer) visibility {
	return visibility{Kind: a.Visibility, FarmMayRead: a.FarmMayRead, At: time.Now().Add(-a.VisibilityAge), Via: a.Via}
}

// visibilities caches who may read which repository. It keeps the private reads in the store.
type visibilities struct {
	store  *blobstore.Store
	log    *slog.Logger
	tagTTL func(oci.Repository) time.Duration
	isOpen func(oci.Repository, visibility) bool

	mu    sync.Mutex // makes an update of an answer atomic
	cache *answerCache[oci.Repository, recentVisibility]
}

type recentVisibility struct {
	visibility
	Written time.Time `json:"written,omitzero"` // when it was written to disk; zero: it was not
	retryAt time.Time // the upstream could not be asked; it is not asked again before
}

func newVisibilities(store *blobstore.Store, trusted trustedNodes, tagTTL func(oci.Repository) time.Duration,
	isOpen func(oci.Repository, visibility) bool, log *slog.Logger,
) *visibilities {
	return &visibilities{
		store: store, log: log, tagTTL: tagTTL, isOpen: isOpen,
		cache: newAnswerCache[oci.Repository, recentVisibility](visibilityRecord, maxVisibilities, store, trusted, log),
	}
}

// get returns the cached visibility of repo, however old it is. fresh is true when it may be used without asking the upstream
// again. known is false when nothing is cached.
func (vs *visibilities) get(repo oci.Repository) (v visibility, fresh, known bool) {
	r, ok := vs.cache.get(repo)
	if !ok {
		return visibility{}, false, false
	}
	lifetime := publicFor
	if !r.public() {
		lifetime = max(privateAtLeast, vs.tagTTL(repo))
	}
	return r.visibility, time.Since(r.At) <= lifetime || time.Now().Before(r.retryAt), true
}

// listsOf returns the key for the visibility of the lists of repo. No repository can have this name.
func listsOf(repo oci.Repository) oci.Repository {
	return oci.Repository{Upstream: repo.Upstream, Path: repo.Path + ":lists"}
}

// objectOf returns the key for the visibility of one tag, manifest or blob of repo. No repository can have this name.
func objectOf(repo oci.Repository, target access.Target) oci.Repository {
	return oci.Repository{Upstream: repo.Upstream, Path: visibilityKey(repo, target)}
}

// addPrivateRead records that this node may have content of repo that needs a credential. From then on, an answer that opens repo to
// every client counts for its own target only. It blocks until the first record is on disk. Disk errors are only logged.
func (vs *visibilities) addPrivateRead(repo oci.Repository) {
	if err := vs.store.AddPrivateRead(repo); err != nil {
		vs.log.Warn("private read not stored", slog.Any("error", err))
	}
}

// getFor returns the cached visibility of one target of repo; fresh and known are as in get. For a list it returns the visibility of
// lists, if that is newer. After addPrivateRead, an open or unknown repository needs a later answer from setFor for each other target.
// Without such an answer, getFor returns Private, and fresh is false.
func (vs *visibilities) getFor(repo oci.Repository, target access.Target) (v visibility, fresh, known bool) {
	v, fresh, known = vs.get(repo)
	if isList(target) {
		if lists, fresh, known := vs.get(listsOf(repo)); known && lists.At.After(v.At) {
			return lists, fresh, true
		}
		return v, fresh, known
	}
	read := vs.store.LastPrivateRead(repo)
	if !read.IsZero() && (!known || vs.isOpen(repo, v)) {
		if own, fresh, _ := vs.get(objectOf(repo, target)); own.At.After(read) {
			return own, fresh, true
		}
		// At this age, callers wait for the upstream's answer.
		return visibility{Kind: tracker.Private, At: read.Add(-maxVisibilityAge)}, false, true
	}
	return v, fresh, known
}

// setFor caches the visibility that the upstream has shown for a target. Upstreams may have other rules for lists than for pulls.
// So a public list counts for lists only, and a refused one is not cached. After a private read, an answer about a tag counts only for
// the digest in v.tag.
func (vs *visibilities) setFor(repo oci.Repository, target access.Target, v visibility) {
	checked := v.tag.Descriptor.Digest
	if v.tag = (resolvedTag{}); !isList(target) {
		vs.set(repo, v)
		if vs.isOpen(repo, v) && !vs.store.LastPrivateRead(repo).IsZero() {
			v.Digest = checked
			vs.set(objectOf(repo, target), v)
		}
	} else if v.public() {
		vs.set(listsOf(repo), v)
	}
}

// claim notes that claimant needs the visibilities that getFor reads for the target; see answerCache.claim.
func (vs *visibilities) claim(repo oci.Repository, target access.Target, claimant string) {
	vs.cache.claim(repo, claimant)
	if isList(target) {
		vs.cache.claim(listsOf(repo), claimant)
	} else if !vs.store.LastPrivateRead(repo).IsZero() {
		vs.cache.claim(objectOf(repo, target), claimant)
	}
}

// isPublic reports whether repo was public when the upstream was asked last.
func (vs *visibilities) isPublic(repo oci.Repository) bool {
	v, _, _ := vs.get(repo)
	return v.public()
}

// set caches the visibility of repo in memory, unless a newer one is cached. It writes it to disk after a change and from time
// to time.
func (vs *visibilities) set(repo oci.Repository, v visibility) {
	before, _, known := vs.get(repo)
	vs.mu.Lock()
	r, _ := vs.cache.recent.Get(repo)
	if r.At.After(v.At) {
		vs.mu.Unlock()
		return
	}
	changed := !known || before.Kind != v.Kind || before.FarmMayRead != v.FarmMayRead || before.Digest != v.Digest
	write := changed || v.At.Sub(r.Written) >= writeVisibilityEvery
	if r.visibility, r.retryAt = v, (time.Time{}); write {
		r.Written = v.At
	}
	vs.cache.set(repo, r)
	vs.mu.Unlock()
	if write {
		vs.cache.write(repo, r)
	}
}

// retryLater makes the cached visibility of repo count as fresh for retryVisibilityAfter. Call it when the upstream does not answer.
func (vs *visibilities) retryLater(repo oci.Repository) {
	vs.mu.Lock()
	defer vs.mu.Unlock()
	if r, ok := vs.cache.recent.Get(repo); ok {
		r.retryAt = time.Now().Add(retryVisibilityAfter)
		vs.cache.set(repo, r)
	}
}

// age returns how long ago t was. Nodes send each other ages, because their clocks may differ.
func age(t time.Time) time.Duration { return max(0, time.Since(t)) }

// checkLastVisibility returns v, the last known visibility of repo, for use while the upstream does not answer. If v opens repo to every
// client, it fails with cause, the upstream's error, for a tag or digest that v does not cover. The repository may be private by now, and
// the read could use any credential. For a tag in an open repository, the result also holds the last known digest. If that digest has
// expired, checkLastVisibility caches it as stale.
func (m *Mirror) checkLastVisibility(repo oci.Repository, target access.Target, v visibility, cause error) (visibility, error) {
	if !m.upstreams.isOpen(repo, v) || isList(target) {
		return v, nil
	}
	if _, covered := m.cover(repo, target, v); target.Manifest.Tag != "" && !covered {
		_, _ = m.staleTag(newTagKey(repo, target.Manifest.Tag, target.Accept), cause)
	}
	v, covered := m.cover(repo, target, v)
	if !covered {
		return v, cause
	}
	return v, nil
}

// KnownPublic reports whether repo was public when the upstream was asked last, and this node has read nothing private from it.
func (u *Upstreams) KnownPublic(repo oci.Repository) bool {
	return u.visibilities.isPublic(repo) && u.visibilities.store.LastPrivateRead(repo).IsZero()
}
