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
	// renewManifestAfter is the age from which a remembered manifest is recorded again when a client fetches it.
	renewManifestAfter = time.Minute
	// maxRecentRepositories bounds the repositories whose latest manifests are remembered, and maxRecentManifests those
	// of one repository.
	maxRecentRepositories, maxRecentManifests = 1024, 16
	// maxNamedBlobs bounds what is remembered of one manifest, and so the layers that are prefetched for it.
	maxNamedBlobs = 128
)

// servedManifests remembers what the manifests name that this host's clients have just received. A client is about to
// request those blobs, and may not be able to get them elsewhere.
type servedManifests struct {
	mu     sync.Mutex // makes an update of recent atomic
	recent *lru.Cache[oci.Repository, []recentManifest]
}

func newServedManifests() *servedManifests {
	return &servedManifests{recent: lru.New[oci.Repository, []recentManifest](maxRecentRepositories, servedFor)}
}

// A recentManifest is a manifest that a client has recently received.
type recentManifest struct {
	digest  oci.Digest
	named   []namedBlob // its config and layers, or the manifests of an index
	at      time.Time
	open    bool // everybody may read it
	isIndex bool
	config  oci.Digest
}

// A namedBlob holds the fields of a descriptor that have a fixed length. The author of a manifest can make the others
// very long.
type namedBlob struct {
	Digest   oci.Digest
	Size     int64 // bytes
	External bool  // the descriptor has URLs, so clients get the blob elsewhere
}

// remember stores in memory which blobs a manifest of repo names, after a client has received the manifest.
// open says that everybody may read the manifest.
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
	for _, b := range named[:min(len(named), maxNamedBlobs)] { // the largest manifests name thousands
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

// isNamedByOpenManifest reports whether d is listed in a manifest of repo that everybody may read and that a client has
// recently received.
func (s *servedManifests) isNamedByOpenManifest(repo oci.Repository, d oci.Digest) bool {
	list, _ := s.recent.Get(repo)
	return slices.ContainsFunc(list, func(one recentManifest) bool {
		return one.open && time.Since(one.at) < servedFor && one.indexOf(d) >= 0
	})
}

// sizeOf returns the size in bytes that a recent manifest of repo gives for d, or 0 when none names d.
func (s *servedManifests) sizeOf(repo oci.Repository, d oci.Digest) int64 {
	list, _ := s.recent.Get(repo)
	for _, one := range list {
		if i := one.indexOf(d); i >= 0 {
			return one.named[i].Size
		}
	}
	return 0
}
