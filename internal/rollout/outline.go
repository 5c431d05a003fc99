package rollout

import (
	"context"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// An outline holds what one manifest contributes to an image's content. It must not be modified.
type outline struct {
	size    int64 // of the manifest, in bytes
	isIndex bool

	// These fields describe an index.
	children    []oci.Digest
	attested    bool
	otherBuilds []oci.Digest

	// These fields describe an image manifest.
	blobs         []oci.Descriptor
	plainConfig   oci.Descriptor
	isAttestation bool
}

// outline reads and parses the manifest d for the given platforms, or for all platforms if none is given. It returns
// both an outline and an error for an index that lacks one of the platforms.
func (read manifestReader) outline(d oci.Digest, platforms []string) (*outline, error) {
	mediaType, raw, err := read(d)
	if err != nil {
		return nil, err
	}
	return parseOutline(mediaType, raw, platforms)
}

func parseOutline(mediaType string, raw []byte, platforms []string) (*outline, error) {
	m, err := oci.ParseManifest(mediaType, raw)
	if err != nil {
		return nil, err
	}

	o := &outline{size: int64(len(raw)), isIndex: m.Index()}
	if o.isIndex {
		o.children, err = choosePlatforms(raw, platforms)
		if len(platforms) > 0 {
			o.attested = len(attestationsOf(raw, o.children)) > 0
			o.otherBuilds = otherBuilds(raw, platforms, o.children)
		}
		return o, err
	}

	o.isAttestation = isAttestation(m)
	if m.Config != nil && oci.IsConfigType(m.Config.MediaType) {
		o.plainConfig = oci.Descriptor{Digest: m.Config.Digest, Size: m.Config.Size}
	}

	all := m.Blobs()
	o.blobs = make([]oci.Descriptor, 0, len(all))
	for _, b := range all {
		if len(b.URLs) == 0 {
			short := oci.Descriptor{Digest: b.Digest, Size: b.Size} // drop fields of unbounded length
			if oci.IsLayerType(b.MediaType) {
				short.MediaType = b.MediaType
			}
			o.blobs = append(o.blobs, short)
		}
	}
	return o, nil
}

const (
	// maxRememberedParts limits the memory of storedOutlines. Each part takes about 200 bytes; see outline.parts.
	maxRememberedParts = 128 << 10
	// maxPartsPerOutline keeps a few huge manifests from using all of that memory. Engines allow about 128 layers.
	maxPartsPerOutline = 256
)

// storedOutlines remembers the outlines of this node's manifests, so that a listing need not read them all again. It is
// not safe for concurrent use.
//
// When it is full, it remembers no further outlines until sweep has made room. An LRU cache would instead evict each
// outline just before the next listing needs it.
type storedOutlines struct {
	byDigest map[oci.Digest]*storedOutline
	parts    int
}

type storedOutline struct {
	*outline
	mediaType string // as recorded by the store, which can change it
	isUsed    bool   // since the last sweep
}

// parts returns the number of references in o, plus two for its other fields.
func (o *outline) parts() int { return 2 + cap(o.blobs) + len(o.children) }

// read returns the outline of the stored manifest d, for all platforms.
func (s *storedOutlines) read(ctx context.Context, store *blobstore.Store, d oci.Digest) (*outline, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	info, err := store.Stat(d)
	if err != nil {
		return nil, err
	}

	known := s.byDigest[d]
	if known != nil && known.mediaType == info.MediaType {
		known.isUsed = true
		return known.outline, nil
	}

	mediaType, raw, err := store.PeekManifest(d)
	if err != nil {
		return nil, err
	}
	o, err := parseOutline(mediaType, raw, nil)
	if err != nil || known != nil {
		return o, err
	}

	// A damaged manifest may be repaired, so its outline must not outlast this listing.
	fits := o.parts() <= min(maxPartsPerOutline, maxRememberedParts-s.parts)
	if fits && oci.FromBytes(d.Algorithm(), raw) == d {
		if s.byDigest == nil {
			s.byDigest = map[oci.Digest]*storedOutline{}
		}
		s.byDigest[d] = &storedOutline{outline: o, mediaType: info.MediaType, isUsed: true}
		s.parts += o.parts()
	}
	return o, err
}

// sweep forgets the outlines that have not been read since the last sweep.
func (s *storedOutlines) sweep() {
	for d, known := range s.byDigest {
		if !known.isUsed {
			delete(s.byDigest, d)
			s.parts -= known.parts()
		}
		known.isUsed = false
	}
}
