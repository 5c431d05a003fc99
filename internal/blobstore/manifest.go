package blobstore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"slices"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

// largeManifest is the size in bytes above which manifests are read one at a time.
const largeManifest = 64 << 10

// PutManifest stores a manifest with the media type and repository link given by o. It returns an *oci.MismatchError if
// raw does not match d, oci.ErrTooLarge if raw is too large, and ErrNotStored if the write fails. After a failed write,
// Manifest still serves the manifest from memory for a while.
func (s *Store) PutManifest(d oci.Digest, raw []byte, o Origin) error {
	if len(raw) > oci.MaxManifestBytes {
		return fmt.Errorf("put manifest %s of %d bytes: %w", d, len(raw), oci.ErrTooLarge)
	}
	if oci.FromBytes(d.Algorithm(), raw) != d {
		return fmt.Errorf("put manifest: %w", &oci.MismatchError{Digest: d, Piece: -1})
	}
	// Cache the manifest before writing it, so that a concurrent Delete removes both copies.
	s.blobs.manifests.put(&manifest{digest: d, mediaType: o.MediaType, raw: raw})
	return s.put(d, raw, o)
}

// FlushManifest writes manifest d to disk if it exists only in memory. That happens while PutManifest is running, or
// after it has failed. FlushManifest does not add a repository link. It returns ErrNotStored if the write fails.
func (s *Store) FlushManifest(d oci.Digest) error {
	m := s.blobs.manifests.get(d)
	if _, err := s.blobs.find(d); err == nil || m == nil {
		return nil
	}
	return s.put(d, m.raw, Origin{MediaType: m.mediaType})
}

// Manifest returns the media type and contents of a stored manifest. Recently used manifests are cached in memory, so
// the caller must not modify raw. If no media type was stored, it is detected from the contents.
//
// Manifest returns oci.ErrNotFound if the manifest is missing or corrupt, and oci.ErrTooLarge if it exceeds the size
// limit. A corrupt manifest is deleted, or quarantined if it is hosted.
func (s *Store) Manifest(d oci.Digest) (mediaType string, raw []byte, err error) {
	if m := s.blobs.manifests.get(d); m != nil {
		s.Touch(d)
		return m.mediaType, m.raw, nil
	}

	b, err := s.Open(d)
	if err != nil {
		return "", nil, fmt.Errorf("manifest: %w", err)
	}
	defer func() { _ = b.Close() }()

	if b.Size() > oci.MaxManifestBytes {
		return "", nil, fmt.Errorf("manifest %s of %d bytes: %w", d, b.Size(), oci.ErrTooLarge)
	}

	if b.Size() > largeManifest {
		s.blobs.manifests.loading.Lock()
		defer s.blobs.manifests.loading.Unlock()
		if m := s.blobs.manifests.get(d); m != nil {
			return m.mediaType, m.raw, nil
		}
	}

	raw = make([]byte, b.Size())
	// Ignore EOF: a truncated file is caught by the digest check below.
	if err := s.dir.ReadAt(b.file, raw, 0); err != nil && !errors.Is(err, io.EOF) {
		s.blobs.checker.markUnverified(b.entry)
		return "", nil, fmt.Errorf("read manifest %s: %w", d, err)
	}

	isCorrupt := oci.FromBytes(d.Algorithm(), raw) != d
	if isCorrupt && b.entry.snapshot().Hosted {
		s.quarantine(s.blobs.checker.verificationOf(b.entry), 0, nil)
		return "", nil, fmt.Errorf("manifest %s: %w", d, oci.ErrNotFound)
	}
	if isCorrupt {
		s.corrupted.Add(1)
		s.log.Warn("stored manifest is corrupt", slog.String("digest", d.String()))
		_, err := s.blobs.removeVersion(b.entry)
		return "", nil, errors.Join(fmt.Errorf("manifest %s: %w", d, oci.ErrNotFound), err)
	}

	m := &manifest{digest: d, mediaType: manifestType(b.entry.snapshot().MediaType, raw), raw: raw}
	s.cacheManifest(m, b.entry)
	return m.mediaType, raw, nil
}

// PeekManifest is like Manifest, but neither updates the last-use time nor verifies the digest. It is intended for
// listing manifests.
func (s *Store) PeekManifest(d oci.Digest) (mediaType string, raw []byte, err error) {
	m, ok := s.blobs.metadata(d)
	if !ok || m.Size > oci.MaxManifestBytes {
		return "", nil, fmt.Errorf("manifest %s: %w", d, oci.ErrNotFound)
	}
	raw, err = s.dir.ReadFile(blobPath(d), oci.MaxManifestBytes)
	return manifestType(m.MediaType, raw), raw, err
}

// manifestType returns the media type of the manifest raw. It returns the stored type if that is a known manifest type.
// Otherwise it prefers the type declared in raw, because metadata files have no checksum and the stored type may be
// corrupt.
func manifestType(stored string, raw []byte) string {
	if stored == "" {
		return oci.DetectManifestType(raw)
	}
	if slices.Contains(oci.ManifestTypes(), stored) {
		return stored
	}

	var own struct{ MediaType string }
	if json.Unmarshal(raw, &own) == nil && slices.Contains(oci.ManifestTypes(), own.MediaType) {
		return own.MediaType
	}
	return stored
}

// cacheManifest adds m to the manifest cache, unless the blob e has since been deleted or replaced.
func (s *Store) cacheManifest(m *manifest, e *entry) {
	defer s.locks.lock(m.digest)()
	if current, err := s.blobs.find(m.digest); err == nil && current == e {
		s.blobs.manifests.put(m)
	}
}

// Put verifies data and stores it as blob d. It is meant for small blobs. If an intact copy exists, Put only merges o
// into its metadata. It returns an *oci.MismatchError if data does not match d, and ErrNotStored if the write fails.
func (s *Store) Put(ctx context.Context, d oci.Digest, data []byte, o Origin) error {
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("put blob %s: %w", d, err)
	}
	if err := s.dir.RunUnlessHung(func() error { return s.dropIfDamaged(ctx, d) }, nil); err != nil {
		return fmt.Errorf("put blob %s: %w: %w", d, ErrNotStored, err)
	}
	return s.put(d, data, o)
}

type manifest struct {
	digest    oci.Digest
	mediaType string
	raw       []byte
}

// A manifestCache is an in-memory LRU cache of manifests, limited by total size.
type manifestCache struct {
	maxBytes int64
	// loading is held while a large manifest is read, so that a burst of requests does not allocate a copy for each.
	loading iolock.Mutex

	mu     sync.Mutex
	recent simplelru.LRUCache[oci.Digest, *manifest] // an interface, to reduce compile time; see package lru
	bytes  int64
}

func newManifestCache(maxBytes int64) *manifestCache {
	c := &manifestCache{maxBytes: maxBytes}
	// NewLRU fails only for a size below 1.
	c.recent, _ = simplelru.NewLRU(math.MaxInt, func(_ oci.Digest, m *manifest) { c.bytes -= m.cost() })
	return c
}

func (c *manifestCache) get(d oci.Digest) *manifest {
	c.mu.Lock()
	defer c.mu.Unlock()
	m, _ := c.recent.Get(d)
	return m
}

// put adds m to the cache and evicts the least recently used manifests if necessary. It ignores a manifest larger than
// half of the limit.
func (c *manifestCache) put(m *manifest) {
	if int64(len(m.raw)) > c.maxBytes/2 {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.recent.Remove(m.digest)
	c.recent.Add(m.digest, m)
	c.bytes += m.cost()

	for c.bytes > c.maxBytes {
		c.recent.RemoveOldest()
	}
}

func (c *manifestCache) remove(d oci.Digest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recent.Remove(d)
}

// cost estimates the memory used by m in bytes, including overhead.
func (m *manifest) cost() int64 { return int64(len(m.raw)) + 512 }
