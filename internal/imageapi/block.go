package imageapi

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxReasonBytes is the maximum length of Block.Reason.
const MaxReasonBytes = 200

// A Block makes every node reject a digest, under any name.
type Block struct {
	Digest oci.Digest `json:"digest"`
	// Manifests lists the child manifests if Digest is an index. They are blocked only within Repositories. Otherwise,
	// blocking a malicious index that references a legitimate image would block that image everywhere.
	Manifests    []oci.Digest `json:"manifests,omitempty"`
	Repositories []string     `json:"repositories,omitempty"`
	// Incomplete indicates that some child manifests may not be blocked, for example because the index is unreadable or
	// too large.
	Incomplete bool `json:"incomplete,omitempty"`
	// Name is the repository and tag that the operator specified. It is zero for a bare digest.
	Name   oci.Image `json:"name,omitzero"`
	Reason string    `json:"reason"` // shown to clients
	Since  time.Time `json:"since"`
}

// Covers reports whether the block applies to image. An image without a repository matches any repository.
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
