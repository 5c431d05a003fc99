package imageapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Swarm shows the progress of all hosts with one image, and who sent them the bytes.
type Swarm struct {
	Image  oci.Image `json:"image"`
	At     time.Time `json:"at"`
	Layers []Layer   `json:"layers,omitempty"` // with the configs
	// Platforms has the indexes into Layers for each platform whose manifest is in the farm.
	Platforms [][]int     `json:"platforms,omitempty"`
	Hosts     []SwarmHost `json:"hosts,omitempty"` // sorted by ID
}

// A Layer is a blob of an image.
type Layer struct {
	Digest oci.Digest `json:"digest"`
	Size   int64      `json:"size"`
}

// A SwarmHost is the report of one node about an image. Nobody verifies it.
type SwarmHost struct {
	ID     string          `json:"id"`
	Layers []LayerProgress `json:"layers,omitempty"` // in the order of Swarm.Layers; none when the node did not respond
	// FromPeers has the bytes that other nodes have sent, by their IDs. A node remembers the sources of its latest
	// downloads only.
	FromPeers    map[string]int64 `json:"from_peers,omitempty"`
	FromUpstream int64            `json:"from_upstream,omitempty"`
	Limit        int64            `json:"limit,omitempty"` // limits.download, in bytes a second
	Error        string           `json:"error,omitempty"`
	Engine       Engine           `json:"engine,omitzero"`
}

// LayerProgress says how much of a layer a node has.
type LayerProgress struct {
	Bytes     int64 `json:"bytes"`
	Receiving bool  `json:"receiving,omitempty"`
	// Pieces divides an incomplete layer into up to MaxSections sections. Each has a digit, from 0 (no piece is there)
	// to 9 (all are).
	Pieces string `json:"pieces,omitempty"`
}

// MaxSections is the largest length of LayerProgress.Pieces.
const MaxSections = 48

// A Listing has the images that a reader of the dashboard may see.
type Listing struct {
	Result
	Hidden int `json:"hidden"` // number of images that need the admin token
	// WithoutHosted says that hosted images are missing, because the catalog did not respond.
	WithoutHosted bool `json:"without_hosted,omitempty"`
}
