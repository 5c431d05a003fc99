package imageapi

import "github.com/pullonce/pullonce/internal/oci"

// Imported is the kind of an upstream's image that an operator has imported from an archive. Lists of Cached images
// include these.
const Imported = "imported"

// An Export selects the images for an archive: either Images, or whole kinds.
type Export struct {
	// Images are names as in Request.
	Images []string `json:"images,omitempty"`
	// Platforms limits Images to these platforms, such as "linux/arm64". None means all.
	Platforms []string `json:"platforms,omitempty"`
	Hosted    bool     `json:"hosted,omitempty"`   // all hosted images
	Imported  bool     `json:"imported,omitempty"` // all imported images
}

// An Exported describes an archive.
type Exported struct {
	Images int `json:"images"` // with signatures and other referrers
	// Warnings say which images or referrers the archive lacks, and why.
	Warnings []string `json:"warnings,omitempty"`
}

// An Import holds the options for reading an archive.
type Import struct {
	// Name replaces the repositories in the archive, and the tag if Name has one.
	Name string
	// Partial accepts an index of which the archive has only some platforms.
	Partial bool
	// Replace allows the archive to move pinned and hosted tags. Their pins move with them.
	Replace bool
}

// A Replacement is a tag that an import moves to another digest.
type Replacement struct {
	Name   oci.Image  `json:"name"` // with the digest in the archive
	Old    oci.Digest `json:"old"`
	Kind   string     `json:"kind"` // of the tag before the import
	Pinned bool       `json:"pinned,omitempty"`
}

// State returns "pinned" for a pinned tag, and otherwise its kind.
func (r Replacement) State() string {
	if r.Pinned {
		return "pinned"
	}
	return r.Kind
}
