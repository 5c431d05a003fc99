package blobstore

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// maxMetadataBytes is the maximum size of a metadata file that the store reads. A file with maxRepoLinks links is
	// less than a quarter of this size.
	maxMetadataBytes = 16 << 20
	// maxRepoLinks is the maximum number of repository links per blob. A limit is needed because anyone can add a blob
	// to any number of repositories on a public upstream.
	maxRepoLinks = 1000
)

// An Origin describes where a blob came from. The store merges it into the blob's metadata.
type Origin struct {
	// Repository, if set, is a repository known to contain the blob. The store links the blob to it.
	Repository oci.Repository
	MediaType  string // empty if unknown
	Hosted     bool   // pushed to the farm; never evicted, because it cannot be fetched again
}

// metadata holds the blob attributes that cannot be derived from its contents. It is stored in a JSON file next to the
// blob. RepoLinks must not be modified in place, because copies share it.
type metadata struct {
	Size      int64            `json:"size"`
	MediaType string           `json:"media_type,omitempty"`
	Origin    oci.Repository   `json:"origin,omitzero"`
	Hosted    bool             `json:"hosted,omitempty"` // packaging/scripts/postrm searches for this field
	RepoLinks []oci.Repository `json:"links,omitempty"`  // repositories through which the blob may be read, sorted

	unknown string // unrecognized JSON fields, preserved for forward compatibility
}

func (m metadata) marshal() []byte {
	raw, err := json.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("blobstore: cannot encode metadata: %v", err)) // unreachable for strings and numbers
	}
	if m.unknown != "" {
		raw = fmt.Appendf(raw[:len(raw)-1], ",%s}", m.unknown)
	}
	return append(raw, '\n')
}

// unknownFields returns the unrecognized fields in the metadata file raw, as JSON text without the enclosing braces.
func unknownFields(raw []byte) string {
	var fields map[string]json.RawMessage
	if json.Unmarshal(raw, &fields) != nil || fields == nil {
		return ""
	}

	for field := range reflect.TypeFor[metadata]().Fields() {
		known, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		maps.DeleteFunc(fields, func(name string, _ json.RawMessage) bool { return strings.EqualFold(name, known) })
	}

	object, _ := json.Marshal(fields) // cannot fail: the values are valid JSON
	return string(object[1 : len(object)-1])
}

// parseMetadata decodes a metadata file. It sorts the repository links and drops incomplete and duplicate ones.
func parseMetadata(raw []byte) (metadata, error) {
	var m metadata
	if len(raw) > maxMetadataBytes {
		return metadata{}, fmt.Errorf("metadata is too large (%d bytes)", len(raw))
	}
	if err := json.Unmarshal(raw, &m); err != nil {
		return metadata{}, fmt.Errorf("metadata: %w", err)
	}
	if m.Size < 0 {
		return metadata{}, fmt.Errorf("metadata specifies an invalid blob size of %d", m.Size)
	}

	if !bytes.Equal(raw, m.marshal()) { // look for unknown fields only if re-encoding changes the data
		m.unknown = unknownFields(raw)
	}

	m.RepoLinks = slices.DeleteFunc(m.RepoLinks, func(r oci.Repository) bool {
		return r.Upstream == "" || r.Path == ""
	})
	slices.SortFunc(m.RepoLinks, compareRepositories)
	m.RepoLinks = slices.Clip(slices.Compact(m.RepoLinks))
	if len(m.RepoLinks) == 0 {
		m.RepoLinks = nil
	}

	return m, nil
}

func compareRepositories(a, b oci.Repository) int {
	return cmp.Or(strings.Compare(a.Path, b.Path), strings.Compare(a.Upstream, b.Upstream))
}

// hasRepoLink reports whether the blob may be read through repo.
func (m metadata) hasRepoLink(repo oci.Repository) bool {
	_, ok := slices.BinarySearchFunc(m.RepoLinks, repo, compareRepositories)
	return ok
}

// withRepoLink returns a copy of m with a link to repo added. It returns m unchanged if the limit of maxRepoLinks has
// been reached.
func (m metadata) withRepoLink(repo oci.Repository) metadata {
	at, ok := slices.BinarySearchFunc(m.RepoLinks, repo, compareRepositories)
	if !ok && len(m.RepoLinks) < maxRepoLinks && repo.Upstream != "" && repo.Path != "" {
		m.RepoLinks = slices.Insert(slices.Clone(m.RepoLinks), at, repo)
	}
	return m
}

func (m metadata) withoutRepoLink(repo oci.Repository) metadata {
	if at, ok := slices.BinarySearchFunc(m.RepoLinks, repo, compareRepositories); ok {
		m.RepoLinks = slices.Delete(slices.Clone(m.RepoLinks), at, at+1)
	}
	return m
}

// equal reports whether m and other have the same media type, hosted flag and number of links. The links themselves are
// not compared, so equal cannot detect a change that both adds and removes links.
func (m metadata) equal(other metadata) bool {
	return len(m.RepoLinks) == len(other.RepoLinks) && m.MediaType == other.MediaType && m.Hosted == other.Hosted
}

// withOrigin returns a copy of m with the repository link and media type from o. It never overwrites m.Origin or clears
// m.Hosted.
func (m metadata) withOrigin(o Origin) metadata {
	m.MediaType = cmp.Or(o.MediaType, m.MediaType)
	m.Origin = cmp.Or(m.Origin, o.Repository)
	m.Hosted = m.Hosted || o.Hosted
	return m.withRepoLink(o.Repository)
}

// merged returns a copy of m with the repository links of other added. Empty fields are filled in from other. The
// result is hosted if either input is hosted.
func (m metadata) merged(other metadata) metadata {
	m.MediaType = cmp.Or(m.MediaType, other.MediaType)
	m.Origin = cmp.Or(m.Origin, other.Origin)
	m.Hosted = m.Hosted || other.Hosted
	m.unknown = cmp.Or(m.unknown, other.unknown)
	for _, repo := range other.RepoLinks {
		m = m.withRepoLink(repo)
	}
	return m
}

// A stamp identifies one version of a metadata file. The store compares stamps to detect whether the copy in the index
// is out of date.
type stamp struct {
	ModTime int64 // Unix nanoseconds
	Size    int64
}

// An indexedBlob is the index entry for a committed blob.
type indexedBlob struct {
	lastUse  int64 // Unix seconds
	stamp    stamp // metadata file version
	metadata metadata
}

func (k indexedBlob) marshal() []byte {
	b := binary.BigEndian.AppendUint64(nil, uint64(k.lastUse))
	b = binary.BigEndian.AppendUint64(b, uint64(k.stamp.ModTime))
	b = binary.BigEndian.AppendUint64(b, uint64(k.stamp.Size))
	return append(b, k.metadata.marshal()...)
}

func parseIndexedBlob(raw []byte) (indexedBlob, bool) {
	if len(raw) < 24 {
		return indexedBlob{}, false
	}

	m, err := parseMetadata(raw[24:])
	return indexedBlob{
		lastUse: int64(binary.BigEndian.Uint64(raw)),
		stamp: stamp{
			ModTime: int64(binary.BigEndian.Uint64(raw[8:])),
			Size:    int64(binary.BigEndian.Uint64(raw[16:])),
		},
		metadata: m,
	}, err == nil
}
