package mirror

import (
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

const (
	// servedFor is how long a manifest is remembered.
	servedFor = 3 * time.Minute
	// renewManifestAfter is the age after which a tracked manifest is recorded again when a client fetches it.
	renewManifestAfter = time.Minute
	// maxRecentRepositories limits the number of tracked repositories, and maxRecentManifests limits the number of
	// manifests per repository.
	maxRecentRepositories, maxRecentManifests = 1024, 16
	// maxNamedBlobs limits the number of blobs tracked, and therefore prefetched, per manifest.
	maxNamedBlobs = 128
)

// servedManifests tracks the blobs listed in manifests recently served to this host's clients. A client is about to
// request these blobs, and may be unable to get them elsewhere.
type servedManifests struct {
	mu     sync.Mutex // makes an update of recent atomic
	recent *lru.Cache[oci.Repository, []recentManifest]
}

func newServedManifests() *servedManifests {
	return &servedManifests{recent: lru.New[oci.Repository, []recentManifest](maxRecentRepositories, servedFor)}
}

type recentManifest struct {
	digest  oci.Digest
	named   []namedBlob // its config and layers, or the manifests of an index
	at      time.Time
	open    bool // public or shared
	isIndex bool
	config  oci.Digest
}

// A namedBlob holds a descriptor's fixed-size fields. The others are omitted because they can be arbitrarily large.
type namedBlob struct {
	Digest   oci.Digest
	Size     int64 // bytes
	External bool  // the descriptor has URLs, so clients get the blob elsewhere
}

// remember records the blobs listed in a manifest that was served to a client. open indicates that the manifest is
// public or shared.
func (s *servedManifests) remember(repo oci.Repository, served Manifest, open bool) {
	d := served.Digest
	s.mu.Lock()
	defer s.mu.Unlock()
	list, _ := s.recent.Get(repo)
	now := time.Now()
	kept := make([]recentManifest, 0, len(list)+1)
	for _, one := range list {
		if one.digest == d && one.open == open && now.Sub(one.at) < renewManifestAfter {
			return
		}
		if one.digest != d && now.Sub(one.at) < servedFor {
			kept = append(kept, one)
		}
	}
	m, err := oci.ParseManifest(served.MediaType, served.Raw)
	if err != nil {
		return
	}
	named := m.Blobs()
	if m.Index() {
		named = m.Manifests
	}
	one := recentManifest{digest: d, at: now, open: open, isIndex: m.Index()}
	for _, b := range named[:min(len(named), maxNamedBlobs)] { // large manifests list thousands
		one.named = append(one.named, namedBlob{Digest: b.Digest, Size: b.Size, External: len(b.URLs) > 0})
	}
	if m.Config != nil {
		one.config = m.Config.Digest
	}
	kept = append(kept, one)
	s.recent.Set(repo, kept[max(0, len(kept)-maxRecentManifests):])
}

// indexOf returns the position of d in r.named, or -1.
func (r recentManifest) indexOf(d oci.Digest) int {
	return slices.IndexFunc(r.named, func(b namedBlob) bool { return b.Digest == d })
}

// isNamedByOpenManifest reports whether a recently served public or shared manifest of repo lists d.
func (s *servedManifests) isNamedByOpenManifest(repo oci.Repository, d oci.Digest) bool {
	list, _ := s.recent.Get(repo)
	return slices.ContainsFunc(list, func(one recentManifest) bool {
		return one.open && time.Since(one.at) < servedFor && one.indexOf(d) >= 0
	})
}

// sizeOf returns the size of d in bytes according to a recent manifest of repo, or 0 if none lists it.
func (s *servedManifests) sizeOf(repo oci.Repository, d oci.Digest) int64 {
	list, _ := s.recent.Get(repo)
	for _, one := range list {
		if i := one.indexOf(d); i >= 0 {
			return one.named[i].Size
		}
	}
	return 0
}
