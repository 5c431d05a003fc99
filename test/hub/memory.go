package hub

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"sync"

	"github.com/opencontainers/go-digest"
)

type repository struct {
	blobs     map[digest.Digest]bool
	manifests map[digest.Digest]manifest
	tags      map[string]digest.Digest
}

type manifest struct {
	mediaType string
	raw       []byte
}

// A blob holds content either in memory (data) or in a file (path).
type blob struct {
	data []byte
	path string
	size int64
}

type nopCloser struct{ io.ReadSeeker }

func (nopCloser) Close() error { return nil }

func newMemory(dir string) *memory {
	return &memory{
		dir:     dir,
		blobs:   map[digest.Digest]*blob{},
		repos:   map[string]*repository{},
		uploads: map[string]*upload{},
	}
}

func (m *memory) unlink(repo string, d digest.Digest) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.repo(repo).blobs, d)
}

func (m *memory) blob(repo string, d digest.Digest) *blob {
	m.mu.RLock()
	defer m.mu.RUnlock()
	r := m.repos[repo]
	if r == nil || !r.blobs[d] {
		return nil
	}
	return m.blobs[d]
}

func (m *memory) putManifest(repo, reference, mediaType string, raw []byte) (digest.Digest, error) {
	d := digest.FromBytes(raw)
	tag := reference
	if refDigest, err := digest.Parse(reference); err == nil {
		if refDigest.Algorithm().FromBytes(raw) != refDigest {
			return "", fmt.Errorf("put manifest %s: its bytes are of %s", refDigest, d)
		}
		d = refDigest
		tag = ""
	}
	if mediaType == "" {
		return "", errors.New("put manifest: no media type")
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	r := m.repo(repo)
	r.manifests[d] = manifest{mediaType: mediaType, raw: raw}
	if tag != "" {
		r.tags[tag] = d
	}
	return d, nil
}

// manifest finds a manifest by tag or digest.
func (m *memory) manifest(repo, reference string) (manifest, digest.Digest, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()

	r := m.repos[repo]
	if r == nil {
		return manifest{}, "", false
	}

	d, err := digest.Parse(reference)
	if err != nil {
		d = r.tags[reference]
	}
	found, ok := r.manifests[d]
	return found, d, ok
}

func (m *memory) deleteTag(repo, tag string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.repo(repo).tags, tag)
}

func (m *memory) catalog() []string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Sorted(maps.Keys(m.repos))
}

// memory is a backend that keeps manifests in memory, and blobs in memory or in files.
type memory struct {
	dir string // directory for pushed blobs; if empty, they stay in memory

	mu      sync.RWMutex
	blobs   map[digest.Digest]*blob
	repos   map[string]*repository
	uploads map[string]*upload
	next    int
}

// open returns a reader for the blob's content. The caller must close it.
func (b *blob) open() (io.ReadSeekCloser, error) {
	if b.path == "" {
		return nopCloser{bytes.NewReader(b.data)}, nil
	}
	return os.Open(b.path)
}

// repo returns the named repository, creating it if necessary. The caller must hold m.mu.
func (m *memory) repo(name string) *repository {
	r := m.repos[name]
	if r == nil {
		r = &repository{
			blobs:     map[digest.Digest]bool{},
			manifests: map[digest.Digest]manifest{},
			tags:      map[string]digest.Digest{},
		}
		m.repos[name] = r
	}
	return r
}

// addRepoLink adds blob b to a repository under digest d. If the digest is already stored, the existing content is
// kept.
func (m *memory) addRepoLink(repo string, d digest.Digest, b *blob) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.blobs[d] == nil {
		m.blobs[d] = b
	}
	m.repo(repo).blobs[d] = true
}

// mount links blob d into repo. It returns false if the source repository does not contain the blob.
func (m *memory) mount(repo, from string, d digest.Digest) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	source := m.repos[from]
	if source == nil || !source.blobs[d] {
		return false
	}
	m.repo(repo).blobs[d] = true
	return true
}

// deleteManifest deletes a tag or, if reference is a digest, the manifest and all its tags. It reports whether the
// reference existed.
func (m *memory) deleteManifest(repo, reference string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	r := m.repo(repo)
	d, err := digest.Parse(reference)
	if err != nil {
		_, ok := r.tags[reference]
		delete(r.tags, reference)
		return ok
	}

	_, ok := r.manifests[d]
	delete(r.manifests, d)
	maps.DeleteFunc(r.tags, func(_ string, tagged digest.Digest) bool { return tagged == d })
	return ok
}

// tags returns the sorted tags of a repository, or false if the repository does not exist.
func (m *memory) tags(repo string) (tags []string, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	r := m.repos[repo]
	if r == nil {
		return nil, false
	}
	return slices.Sorted(maps.Keys(r.tags)), true
}

// ServeHTTP serves requests that the Hub has already authorized.
func (m *memory) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	q := parseV2(r.Method, r.URL.Path)
	switch q.kind {
	case Manifest:
		m.serveManifest(w, r, q)
	case Blob:
		m.serveBlob(w, r, q)
	case Upload:
		m.serveUpload(w, r, q)
	case Tags:
		m.serveTags(w, r, q)
	case Catalog:
		writeJSON(w, http.StatusOK, map[string]any{"repositories": m.catalog()})
	default:
		http.NotFound(w, r)
	}
}
