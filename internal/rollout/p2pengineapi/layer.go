package p2pengineapi

import "github.com/pullonce/pullonce/internal/oci"

// A LayerQuery names a layer that the snapshotter of p2pengine wants from its node.
type LayerQuery struct {
	// Image is the name under which the engine pulls. The node serves the layer only if that repository has the layer.
	Image  string     `json:"image"`
	Digest oci.Digest `json:"digest"` // as in the manifest
	// Original requests the layer itself instead of its unpacked form.
	Original bool `json:"original,omitempty"`
	// HardLink says that the snapshotter will hard-link the node's file of the unpacked layer. In place of the layer,
	// the node then sends a newline whenever it makes progress. The response ends when the file is complete and
	// verified.
	HardLink bool `json:"hard_link,omitempty"`
}

// A Layer describes the bytes in the response to a LayerQuery. An original layer has only Digest, Size and Farm. For an
// unpacked layer, all fields come from a server.
type Layer struct {
	Digest oci.Digest `json:"digest"`
	Size   int64      `json:"size"` // bytes
	// Farm is the farm whose server has described the layer. A farm with new tokens counts as another farm.
	Farm string `json:"farm,omitempty"`
	// DiffID is the digest of the tar archive from which the server has made the file system.
	DiffID oci.Digest `json:"diff_id,omitzero"`
	// Whiteouts says that the archive deletes files of lower layers. Engines then treat the lowest layer differently.
	Whiteouts bool `json:"whiteouts,omitempty"`
	// ImplicitDirs are the paths of the directories that had no entry before their first child. They belong to root and
	// have mode 0755. An engine would copy the owner and the mode from the lower layers. A path need not be UTF-8.
	ImplicitDirs [][]byte `json:"implicit_dirs,omitempty"`
}
