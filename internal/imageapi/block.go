package imageapi

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxReasonBytes limits the reason of a Block.
const MaxReasonBytes = 200

// A Block makes every node reject a digest, under any name.
type Block struct {
	Digest oci.Digest `json:"digest"`
	// Manifests are blocked too, because Digest is an index that lists them. Anybody can list an innocent image in an
	// index, so they are blocked only in Repositories.
	Manifests    []oci.Digest `json:"manifests,omitempty"`
	Repositories []string     `json:"repositories,omitempty"`
	// Incomplete says that the farm could not read the manifest, or that it lists too many others, so Manifests may be
	// incomplete.
	Incomplete bool `json:"incomplete,omitempty"`
	// Name is the repository and the tag that the operator gave. It is zero if the operator gave a bare digest.
	Name   oci.Image `json:"name,omitzero"`
	Reason string    `json:"reason"` // clients see it
	Since  time.Time `json:"since"`
}

// Covers reports whether the block applies to the digest of image in its repository. An image without a repository
// stands for any.
func (b Block) Covers(image oci.Image) bool {
	if b.Digest == image.Digest {
		return true
	}
	if !slices.Contains(b.Manifests, image.Digest) {
		return false
	}
	return image.Repository == oci.Repository{} || slices.Contains(b.Repositories, image.Repository.String())
}

// Digests returns all digests to which the block applies.
func (b Block) Digests() []oci.Digest { return append([]oci.Digest{b.Digest}, b.Manifests...) }
