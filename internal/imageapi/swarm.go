package imageapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Swarm describes each host's download progress and data sources for one image.
type Swarm struct {
	Image  oci.Image `json:"image"`
	At     time.Time `json:"at"`
	Layers []Layer   `json:"layers,omitempty"` // including configs
	// Platforms lists each platform's layers as indexes into Layers. Platforms whose manifest is not in the farm are
	// omitted.
	Platforms [][]int     `json:"platforms,omitempty"`
	Hosts     []SwarmHost `json:"hosts,omitempty"` // sorted by ID
}

// A Layer identifies one of an image's blobs.
type Layer struct {
	Digest oci.Digest `json:"digest"`
	Size   int64      `json:"size"`
}

// A SwarmHost is one node's unverified report on its download of an image.
type SwarmHost struct {
	ID     string          `json:"id"`
	Layers []LayerProgress `json:"layers,omitempty"` // parallel to Swarm.Layers; empty if the node did not respond
	// FromPeers counts the bytes received from each peer, by node ID. It covers only recent downloads.
	FromPeers    map[string]int64 `json:"from_peers,omitempty"`
	FromUpstream int64            `json:"from_upstream,omitempty"`
	Limit        int64            `json:"limit,omitempty"` // limits.peer_download, in bytes per second
	Error        string           `json:"error,omitempty"`
	Engine       Engine           `json:"engine,omitzero"`
	// Ready is as in Host. Uncounted indicates that the image's deployment does not wait for this node.
	Ready     bool `json:"ready,omitempty"`
	Uncounted bool `json:"uncounted,omitempty"`
}

// LayerProgress describes how much of a layer a node has.
type LayerProgress struct {
	Bytes     int64 `json:"bytes"`
	Receiving bool  `json:"receiving,omitempty"`
	// Pieces is a progress bar for an incomplete layer. The layer is divided into at most MaxSections sections, and
	// each section is shown as a digit from 0 (empty) to 9 (complete).
	Pieces string `json:"pieces,omitempty"`
}

// MaxSections is the maximum length of LayerProgress.Pieces.
const MaxSections = 48

// A Listing contains the images that a dashboard user may see.
type Listing struct {
	Result
	Hidden int `json:"hidden"` // number of images visible only with the admin token
	// WithoutHosted indicates that hosted images are missing, because the catalog did not respond.
	WithoutHosted bool `json:"without_hosted,omitempty"`
}
