package imageapi

import "github.com/pullonce/pullonce/internal/oci"

// Imported is the kind of an upstream image that was imported from an archive. Listings of Cached images include
// imported images.
const Imported = "imported"

// An Export selects the images for an archive, either by name or by kind.
type Export struct {
	// Images lists the images to export, in the same format as Request.Images.
	Images []string `json:"images,omitempty"`
	// Platforms restricts Images to these platforms, such as "linux/arm64". If empty, all platforms are exported.
	Platforms []string `json:"platforms,omitempty"`
	Hosted    bool     `json:"hosted,omitempty"`   // all hosted images
	Imported  bool     `json:"imported,omitempty"` // all imported images
}

// Exported summarizes the result of an export.
type Exported struct {
	Images int `json:"images"` // including signatures and other referrers
	// Warnings describes the images or referrers that are missing from the archive, and why.
	Warnings []string `json:"warnings,omitempty"`
}

// An Import holds the options for reading an archive.
type Import struct {
	// Name, if set, overrides the repository names in the archive. If it includes a tag, it overrides the tag too.
	Name string
	// Partial allows importing an index even if some of its platforms are missing from the archive.
	Partial bool
	// Replace allows the import to overwrite pinned and hosted tags. Pins are moved to the new digest.
	Replace bool
	// Repair restores the content of the images that the catalog already lists. It changes no tag or pin, and adds no
	// image. It cannot be combined with Name or Replace.
	Repair bool
}

// A Replacement is a tag that an import moves to another digest.
type Replacement struct {
	Name   oci.Image  `json:"name"` // includes the new digest
	Old    oci.Digest `json:"old"`
	Kind   string     `json:"kind"` // the tag's kind before the import
	Pinned bool       `json:"pinned,omitempty"`
}

// State returns "pinned" if the tag is pinned, and r.Kind otherwise.
func (r Replacement) State() string {
	if r.Pinned {
		return "pinned"
	}
	return r.Kind
}
