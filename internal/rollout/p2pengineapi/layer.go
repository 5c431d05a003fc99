package p2pengineapi

import "github.com/pullonce/pullonce/internal/oci"

// A LayerQuery is a request for a layer, sent by p2pengine's snapshotter to its node.
type LayerQuery struct {
	// Image is the name of the image being pulled. The node serves only layers in that image's repository.
	Image  string     `json:"image"`
	Digest oci.Digest `json:"digest"` // as in the manifest
	// Original requests the layer itself instead of its unpacked form.
	Original bool `json:"original,omitempty"`
	// HardLink indicates that the snapshotter will hard-link the node's copy of the unpacked layer. Instead of the
	// layer, the node sends newlines to signal progress. The response ends when the file is complete and verified.
	HardLink bool `json:"hard_link,omitempty"`
}

// A Layer describes the content returned for a LayerQuery. For an original layer, only Digest, Size and Farm are set.
// For an unpacked layer, a server supplies all fields.
type Layer struct {
	Digest oci.Digest `json:"digest"`
	Size   int64      `json:"size"` // bytes
	// Farm identifies the farm that supplied this description, so that the snapshotter can recheck layers from a
	// previous farm. Replacing a farm's tokens creates a new farm with a different ID.
	Farm string `json:"farm,omitempty"`
	// DiffID is the digest of the uncompressed tar archive from which the file system was built.
	DiffID oci.Digest `json:"diff_id,omitzero"`
	// Whiteouts indicates that the archive deletes files from lower layers. A base layer with whiteouts must be
	// unpacked by the engine, because engines treat that case specially.
	Whiteouts bool `json:"whiteouts,omitempty"`
	// ImplicitDirs lists the directories that the archive uses before declaring them, or never declares. In the
	// unpacked layer they are owned by root and have mode 0755, whereas an engine would copy the owner and mode from
	// the lower layers. Paths need not be valid UTF-8.
	ImplicitDirs [][]byte `json:"implicit_dirs,omitempty"`
}
