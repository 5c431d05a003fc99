package mirror

import (
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/recent"
)

const (
	// servedTTL is how long a manifest is tracked after it is served.
	servedTTL = 3 * time.Minute
	// unconfirmedTTL is how long a rate limit keeps a repository's manifests from counting as evidence of private
	// blobs. It exceeds servedTTL plus the default lifetime of the permission that a client gains during the limit.
	unconfirmedTTL = 10 * time.Minute
	// renewManifestAfter is the minimum interval between resets of a tracked manifest's TTL.
	renewManifestAfter = time.Minute
	// maxRecentRepositories limits the number of tracked repositories, and maxRecentManifests limits the number of
	// manifests per repository.
	maxRecentRepositories, maxRecentManifests = 1024, 16
	// maxListedBlobs limits the number of blobs tracked, and therefore prefetched, per manifest.
	maxListedBlobs = 128
)

// servedManifests tracks the manifests recently served to this host's clients, along with each manifest's blobs.
// Clients are likely to request these blobs next, and may be unable to get them elsewhere.
type servedManifests struct {
	mu     sync.Mutex // serializes updates to recent
	recent *lru.Cache[oci.Repository, []recentManifest]
	// unconfirmed holds the repositories in which an anonymous lookup was recently rate limited. Their manifests may be
	// marked as private although they are public.
	unconfirmed *recent.Set[oci.Repository]
}

func newServedManifests() *servedManifests {
	return &servedManifests{
		recent:      lru.New[oci.Repository, []recentManifest](maxRecentRepositories, servedTTL),
		unconfirmed: recent.NewSet[oci.Repository](unconfirmedTTL),
	}
}

type recentManifest struct {
	digest  oci.Digest
	listed  []listedBlob // its config and layers, or the manifests of an index
	at      time.Time
	open    bool // public or shared
	isIndex bool
	config  oci.Digest
	// embedsConfig is true if the manifest contains its config, which an engine then need not request.
	embedsConfig bool
}

// A listedBlob holds a descriptor's fixed-size fields. The others are omitted because they can be arbitrarily large.
type listedBlob struct {
	Digest   oci.Digest
	Size     int64 // bytes
	External bool  // the descriptor has URLs, so clients get the blob elsewhere
}

// record tracks a manifest that was served to a client. If open is true, the manifest is public or shared.
func (s *servedManifests) record(repo oci.Repository, served Manifest, open bool) {
	d := served.Digest
	now := time.Now()
	list, _ := s.recent.Get(repo)
	for _, one := range list {
		if one.digest == d && one.open == open && now.Sub(one.at) < renewManifestAfter {
			return
		}
	}

	// Parse before locking. Otherwise, a burst of requests would queue here, each with its manifest in memory.
	m, err := oci.ParseManifest(served.MediaType, served.Raw)
	if err != nil {
		return
	}

	listed := m.Blobs()
	if m.Index() {
		listed = m.Manifests
	}

	one := recentManifest{digest: d, at: now, open: open, isIndex: m.Index()}
	for _, b := range listed[:min(len(listed), maxListedBlobs)] { // some manifests list thousands of blobs
		one.listed = append(one.listed, listedBlob{Digest: b.Digest, Size: b.Size, External: len(b.URLs) > 0})
	}
	if m.Config != nil {
		one.config = m.Config.Digest
		one.embedsConfig = slices.ContainsFunc(oci.EmbeddedIn(served.Raw), func(e oci.Embedded) bool {
			return e.Digest == one.config
		})
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	list, _ = s.recent.Get(repo)
	kept := slices.DeleteFunc(slices.Clone(list), func(other recentManifest) bool {
		return other.digest == d || now.Sub(other.at) >= servedTTL
	})
	kept = append(kept, one)
	s.recent.Set(repo, kept[max(0, len(kept)-maxRecentManifests):])
}

func (r recentManifest) indexOf(d oci.Digest) int {
	return slices.IndexFunc(r.listed, func(b listedBlob) bool { return b.Digest == d })
}

// isLikelyPrivate reports whether a recently served private manifest of repo lists d, and no public or shared manifest
// does. It returns false after a recent rate limit, which makes public manifests appear private.
func (s *servedManifests) isLikelyPrivate(repo oci.Repository, d oci.Digest) bool {
	list, _ := s.recent.Get(repo)
	isListed := slices.ContainsFunc(list, func(one recentManifest) bool {
		return time.Since(one.at) < servedTTL && one.indexOf(d) >= 0
	})
	return isListed && !s.isListedInOpenManifest(repo, d) && !s.unconfirmed.Has(repo)
}

// isListedInOpenManifest reports whether a recently served public or shared manifest of repo lists d.
func (s *servedManifests) isListedInOpenManifest(repo oci.Repository, d oci.Digest) bool {
	list, _ := s.recent.Get(repo)
	return slices.ContainsFunc(list, func(one recentManifest) bool {
		return one.open && time.Since(one.at) < servedTTL && one.indexOf(d) >= 0
	})
}

// sizeOf returns the size of d in bytes according to a recent manifest of repo, or 0 if none lists it.
func (s *servedManifests) sizeOf(repo oci.Repository, d oci.Digest) int64 {
	list, _ := s.recent.Get(repo)
	for _, one := range list {
		if i := one.indexOf(d); i >= 0 {
			return one.listed[i].Size
		}
	}
	return 0
}
