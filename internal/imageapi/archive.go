package imageapi

import "github.com/pullonce/pullonce/internal/oci"

// Imported is the kind of an upstream image that was imported from an archive. Listings of Cached images include
// imported images.
const Imported = "imported"

// An Export selects the images for an archive, either by name or by kind.
type Export struct {
	// Images are names as in Request.
	Images []string `json:"images,omitempty"`
	// Platforms restricts Images to these platforms, such as "linux/arm64". If empty, all platforms are exported.
	Platforms []string `json:"platforms,omitempty"`
	Hosted    bool     `json:"hosted,omitempty"`   // all hosted images
	Imported  bool     `json:"imported,omitempty"` // all imported images
}

// An Exported describes an archive.
type Exported struct {
	Images int `json:"images"` // including signatures and other referrers
	// Warnings describes the images or referrers that are missing from the archive, and why.
	Warnings []string `json:"warnings,omitempty"`
}

// An Import holds the options for reading an archive.
type Import struct {
	// Name replaces the repositories in the archive, and the tag if Name has one.
	Name string
	// Partial allows importing an index even if some of its platforms are missing from the archive.
	Partial bool
	// Replace allows the archive to move pinned and hosted tags. Their pins move with them.
	Replace bool
}

// A Replacement is a tag that an import moves to another digest.
type Replacement struct {
	Name   oci.Image  `json:"name"` // with the digest in the archive
	Old    oci.Digest `json:"old"`
	Kind   string     `json:"kind"` // the tag's kind before the import
	Pinned bool       `json:"pinned,omitempty"`
}

// State returns "pinned" for a pinned tag, and otherwise its kind.
func (r Replacement) State() string {
	if r.Pinned {
		return "pinned"
	}
	return r.Kind
}
