package rollout

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Per-image limits, across all platforms. They bound the memory that a client can make a node allocate.
const (
	maxManifests = 1024
	maxBlobs     = 32 << 10 // counted once per manifest that lists the blob
	maxBlobSize  = 1 << 50  // prevents overflow when summing forged sizes
)

var errNoPlatform = errors.New("the image is not available for the platform")

// content describes an image's manifests and blobs for a set of platforms.
type content struct {
	sizes map[oci.Digest]int64 // manifest and blob sizes in bytes
	blobs []oci.Descriptor     // unique configs and layers, with digest, size and layer media type only
	// images lists the blobs of each platform, excluding attestations.
	images [][]oci.Descriptor
	listed int // number of blob references, including duplicates
	// plainConfig is the config descriptor if this is a container image without an index.
	plainConfig oci.Descriptor
	// attested is true if the index has attestations for the requested platforms. The other fields do not include those
	// attestations.
	attested bool
	// otherBuilds lists the manifests that were not chosen, but have the OS and architecture of a requested platform.
	// The other fields do not include them.
	otherBuilds []oci.Digest
}

type manifestReader func(d oci.Digest) (mediaType string, raw []byte, err error)

// readContent returns the manifests and blobs of the image d for the given platforms, or for all platforms if none is
// given. It skips layers that clients download from external URLs. On error it returns partial results.
func readContent(read manifestReader, d oci.Digest, platforms []string) (content, error) {
	return readManifests(read, []oci.Digest{d}, platforms)
}

// readManifests is like readContent, but starts from several manifests.
func readManifests(read manifestReader, queue []oci.Digest, platforms []string) (content, error) {
	return readOutlines(func(d oci.Digest) (*outline, error) { return read.outline(d, platforms) }, queue)
}

// readOutlines is like readManifests, but gets each manifest's outline from read.
func readOutlines(read func(oci.Digest) (*outline, error), queue []oci.Digest) (content, error) {
	c := content{sizes: map[oci.Digest]int64{}}
	var errs []error
	for i := 0; i < len(queue); i++ {
		if i == maxManifests {
			return c, fmt.Errorf("%w: the image has more than %d manifests", oci.ErrTooLarge, maxManifests)
		}
		if _, seen := c.sizes[queue[i]]; seen {
			continue
		}

		o, err := read(queue[i])
		children := c.add(queue[i], o)
		if c.listed > maxBlobs {
			return c, fmt.Errorf("%w: the image has more than %d layers", oci.ErrTooLarge, maxBlobs)
		}

		errs = append(errs, err)
		if len(queue) <= maxManifests {
			queue = append(queue, children...)
		}
	}

	return c, errors.Join(errs...)
}

// add adds the manifest d and its blobs to c, and returns its child manifests. o may be nil.
func (c *content) add(d oci.Digest, o *outline) []oci.Digest {
	if o == nil {
		return nil
	}

	c.sizes[d] = o.size
	if o.isIndex {
		c.attested = c.attested || o.attested
		c.otherBuilds = append(c.otherBuilds, o.otherBuilds...)
		return o.children
	}

	isRoot := len(c.sizes) == 1
	if isRoot {
		c.plainConfig = o.plainConfig
	}
	if isRoot || !o.isAttestation {
		c.images = append(c.images, o.blobs)
	}

	c.listed += len(o.blobs)
	c.blobs = slices.Grow(c.blobs, len(o.blobs))
	for _, b := range o.blobs {
		if _, seen := c.sizes[b.Digest]; !seen {
			c.sizes[b.Digest] = min(b.Size, maxBlobSize)
			c.blobs = append(c.blobs, b)
		}
	}

	return nil
}

// merge adds the sizes and blobs of other to c.
func (c *content) merge(other content) {
	for _, blob := range other.blobs {
		if _, seen := c.sizes[blob.Digest]; !seen {
			c.blobs = append(c.blobs, blob)
		}
	}
	maps.Copy(c.sizes, other.sizes)
}

// An indexEntry is a manifest in an index (OCI image specification, "Image Index Property Descriptions").
type indexEntry struct {
	Digest   oci.Digest
	Platform *platformFields
}

// platformFields holds the platform fields common to index entries and image configurations.
type platformFields struct{ OS, Architecture, Variant string }

// defaultVariants maps each architecture to the variant that engines assume by default.
var defaultVariants = map[string]string{"amd64": "v1", "arm": "v7", "arm64": "v8"}

// matchScore rates how well the entry matches a platform: 2 for an exact match, 1 for a fallback, and 0 for no match.
func (e indexEntry) matchScore(platform string) int {
	os, rest, _ := strings.Cut(platform, "/")
	architecture, variant, _ := strings.Cut(rest, "/")
	isDefault := func(v string) bool { return v == "" || v == defaultVariants[architecture] }

	switch p := e.Platform; {
	case p == nil:
		return 1
	case p.OS != os || p.Architecture != architecture:
		return 0
	case p.Variant == variant, isDefault(p.Variant) && isDefault(variant):
		return 2
	case variant == "":
		return 1
	}
	return 0
}

// choosePlatforms parses raw as an index and returns the best matching manifest for each platform. If platforms is
// empty, it returns all manifests. It returns errNoPlatform if any platform has no match.
func choosePlatforms(raw []byte, platforms []string) (chosen []oci.Digest, err error) {
	var index struct{ Manifests []indexEntry }
	if err := json.Unmarshal(raw, &index); err != nil {
		return nil, fmt.Errorf("%w: %w", oci.ErrManifestInvalid, err)
	}

	if len(platforms) == 0 {
		for _, e := range index.Manifests {
			chosen = append(chosen, e.Digest)
		}
	}

	for _, platform := range platforms {
		best, score := oci.Digest{}, 0
		for _, e := range index.Manifests {
			if e.matchScore(platform) > score {
				best, score = e.Digest, e.matchScore(platform)
			}
		}
		if score == 0 {
			return chosen, fmt.Errorf("%w %s", errNoPlatform, platform)
		}
		chosen = append(chosen, best)
	}

	return chosen, nil
}

// checkConfigPlatform parses raw as an image configuration, and returns errNoPlatform unless it matches every platform.
// A configuration without a platform always matches.
func checkConfigPlatform(raw []byte, platforms []string) error {
	var p platformFields
	_ = json.Unmarshal(raw, &p) // leave it to the engine to report invalid JSON
	if p.OS == "" || p.Architecture == "" {
		return nil
	}

	for _, platform := range platforms {
		if (indexEntry{Platform: &p}).matchScore(platform) == 0 {
			return fmt.Errorf("%w %s: it was built for %.60s",
				errNoPlatform, platform, path.Join(p.OS, p.Architecture, p.Variant))
		}
	}
	return nil
}

// checkPlatforms returns imageapi.ErrInvalid unless each platform has the form os/architecture[/variant].
func checkPlatforms(platforms []string) error {
	const maxBytes = 1 << 10 // leaves room for the images in a deployment's record
	if len(strings.Join(platforms, ",")) > maxBytes {
		return fmt.Errorf("%w platforms: the list exceeds %d bytes", imageapi.ErrInvalid, maxBytes)
	}

	for _, p := range platforms {
		if parts := strings.Split(p, "/"); len(parts) < 2 ||
			len(parts) > 3 || slices.Contains(parts, "") || strings.ContainsAny(p, ", ") {
			return fmt.Errorf("%w platform %.80q: expected OS/ARCH[/VARIANT], such as linux/arm64",
				imageapi.ErrInvalid, p)
		}
	}
	return nil
}
