package registrytest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// Memory is an in-memory Registry. Tests inject faults through its hook fields.
type Memory struct {
	mu        sync.Mutex
	Manifests map[oci.Repository]map[string]mirror.Manifest // by tag and by digest
	Blobs     map[oci.Digest][]byte
	links     map[oci.Repository]map[oci.Digest]bool
	Fetched   map[oci.Digest]int64 // bytes read per blob
	Accepted  []string             // Accept list of the last manifest request
	Next      string               // Link header returned by Tags

	allow func(r auth.Request) error // authorization hook; nil allows all
	// Setup is called inside the synctest bubble. Use it to create any channels that the hooks need.
	Setup func()
	Fault func(ctx context.Context) error                              // runs before each response
	Open  func(data []byte) mirror.Blob                                // overrides the blob reader
	Tweak func(mirror.Manifest) (mirror.Manifest, bool)                // modifies outgoing manifests
	Refer func(d oci.Digest, artifactType string) (mirror.Page, error) // implements Referrers
}

func NewMemory() *Memory {
	return &Memory{
		Manifests: map[oci.Repository]map[string]mirror.Manifest{},
		Blobs:     map[oci.Digest][]byte{},
		links:     map[oci.Repository]map[oci.Digest]bool{},
		Fetched:   map[oci.Digest]int64{},
	}
}

func (m *Memory) AddBlob(repo oci.Repository, data []byte) oci.Descriptor {
	d := oci.FromBytes("sha256", data)
	m.Blobs[d] = data
	if m.links[repo] == nil {
		m.links[repo] = map[oci.Digest]bool{}
	}
	m.links[repo][d] = true
	return oci.Descriptor{MediaType: "application/octet-stream", Digest: d, Size: int64(len(data))}
}

func (m *Memory) AddManifest(repo oci.Repository, tag, mediaType string, content any) oci.Descriptor {
	raw, err := json.MarshalIndent(content, "", "   ") // indented so that tests detect re-encoding
	if err != nil {
		panic(err)
	}

	d := oci.FromBytes("sha256", raw)
	if m.Manifests[repo] == nil {
		m.Manifests[repo] = map[string]mirror.Manifest{}
	}
	manifest := mirror.Manifest{MediaType: mediaType, Digest: d, Size: int64(len(raw)), Raw: raw}
	m.Manifests[repo][d.String()] = manifest
	if tag != "" {
		m.Manifests[repo][tag] = manifest
	}
	return oci.Descriptor{MediaType: mediaType, Digest: d, Size: int64(len(raw))}
}

// image is a two-layer, single-platform image wrapped in an index, as is typical on Docker Hub.
type image struct {
	Repo            oci.Repository
	Index, manifest oci.Descriptor
	Config          oci.Descriptor
	Layers          []oci.Descriptor
}

func (m *Memory) AddImage(upstream, path, tag string) image {
	repo := oci.Repository{Upstream: upstream, Path: path}
	img := image{Repo: repo}
	img.Config = m.AddBlob(repo, []byte(`{"architecture":"amd64","os":"linux","for":"`+path+`"}`))
	for i := range 2 {
		img.Layers = append(img.Layers, m.AddBlob(repo, bytes.Repeat(fmt.Appendf(nil, "%s layer %d,", path, i), 4000)))
	}

	img.manifest = m.AddManifest(repo, "", oci.MediaTypeDockerManifest,
		map[string]any{
			"schemaVersion": 2,
			"mediaType":     oci.MediaTypeDockerManifest,
			"config":        img.Config,
			"layers":        img.Layers,
		})
	img.Index = m.AddManifest(repo, tag, oci.MediaTypeDockerList,
		map[string]any{
			"schemaVersion": 2,
			"mediaType":     oci.MediaTypeDockerList,
			"manifests":     []oci.Descriptor{img.manifest},
		})
	return img
}

func (m *Memory) begin(ctx context.Context) error {
	if m.Fault != nil {
		return m.Fault(ctx)
	}
	return ctx.Err()
}

func (m *Memory) Allow(_ context.Context, r auth.Request) error {
	if m.allow != nil {
		return m.allow(r)
	}
	return nil
}

func (m *Memory) Manifest(
	ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
) (mirror.Manifest, error) {
	if err := m.begin(ctx); err != nil {
		return mirror.Manifest{}, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.Accepted = accept
	if m.Manifests[repo] == nil {
		return mirror.Manifest{}, fmt.Errorf("%s: %w", repo, oci.ErrNameUnknown)
	}
	manifest, ok := m.Manifests[repo][ref.String()]
	if !ok {
		return mirror.Manifest{}, fmt.Errorf("%s in %s: %w", ref, repo, oci.ErrNotFound)
	}

	if headOnly {
		manifest.Raw = nil
	}
	if m.Tweak != nil {
		if tweaked, ok := m.Tweak(manifest); ok {
			return tweaked, nil
		}
	}
	return manifest, nil
}

func (m *Memory) StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	if err := m.begin(ctx); err != nil {
		return 0, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.links[repo][d] {
		return 0, fmt.Errorf("%s in %s: %w", d, repo, oci.ErrNotFound)
	}
	return int64(len(m.Blobs[d])), nil
}

func (m *Memory) Blob(ctx context.Context, repo oci.Repository, d oci.Digest, _ bool) (mirror.Blob, error) {
	if _, err := m.StatBlob(ctx, repo, d); err != nil {
		return nil, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.Open != nil {
		return m.Open(m.Blobs[d]), nil
	}
	return &memoryBlob{m: m, d: d, data: m.Blobs[d]}, nil
}

func (m *Memory) Tags(ctx context.Context, repo oci.Repository, n int, last string) (mirror.Page, error) {
	if err := m.begin(ctx); err != nil {
		return mirror.Page{}, err
	}
	if m.Manifests[repo] == nil {
		return mirror.Page{}, oci.ErrNotFound
	}

	tags := []string{}
	for _, tag := range slices.Sorted(maps.Keys(m.Manifests[repo])) {
		if oci.CheckTag(tag) == nil && tag > last && (n == 0 || len(tags) < n) {
			tags = append(tags, tag)
		}
	}

	raw, err := json.Marshal(map[string]any{"name": repo.Path, "tags": tags})
	return mirror.Page{Raw: raw, LinkHeader: m.Next}, err
}

func (m *Memory) Referrers(
	ctx context.Context, _ oci.Repository, d oci.Digest, artifactType string,
) (mirror.Page, error) {
	if err := m.begin(ctx); err != nil {
		return mirror.Page{}, err
	}
	return m.Refer(d, artifactType)
}

// memoryBlob serves in-memory data in small writes.
type memoryBlob struct {
	m    *Memory
	d    oci.Digest
	data []byte
}

func (b *memoryBlob) Size() int64                                      { return int64(len(b.data)) }
func (b *memoryBlob) Ready(ctx context.Context, _ []mirror.Span) error { return ctx.Err() }
func (b *memoryBlob) Close() error                                     { return nil }

func (b *memoryBlob) WriteRange(_ context.Context, w io.Writer, off, n int64) error {
	b.m.mu.Lock()
	b.m.Fetched[b.d] += n
	b.m.mu.Unlock()

	part := b.data[off : off+n]
	for len(part) > 0 {
		k, err := w.Write(part[:min(len(part), 10_000)])
		if err != nil {
			return err
		}
		part = part[k:]
	}
	return nil
}

// UnknownDigest is a digest that matches no content.
const UnknownDigest = "sha256:0000000000000000000000000000000000000000000000000000000000000000"
