// Package pulls defines the types that describe an image pull: where its layers came from and what delayed them.
//
// Start reading at Pull, which has a Layer for each blob. A Query selects pulls. All types are plain values, sent as
// JSON through the admin API and between nodes. Package pulls/recorder populates them.
package pulls

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxHistory is the number of recent pulls that a node keeps.
const MaxHistory = 100

// The results of a pull.
const (
	Running   = "running"   // a request is in progress
	OK        = "ok"        // the engine got everything that it requested
	Failed    = "failed"    // the node could not serve a manifest or blob
	Refused   = "refused"   // the image does not exist, or the engine may not read it
	Cancelled = "cancelled" // the engine disconnected early
)

// Sources of layer data.
const (
	None     = "none" // no data was sent
	Disk     = "disk"
	Peer     = "peer"
	Upstream = "upstream"
)

// A Pull describes one pull of an image by an engine.
type Pull struct {
	ID string `json:"id"`
	// Image is the image name that the engine requested, with its tag or digest. It is empty after HideImage.
	Image   string     `json:"image"`
	Digest  oci.Digest `json:"digest,omitzero"`
	Engine  string     `json:"engine"` // the first word of the User-Agent, such as docker/27.1.1
	Started time.Time  `json:"started"`
	Seconds float64    `json:"seconds"` // time from Started to the end of the last request
	// ManifestSeconds is the total duration of the manifest requests.
	ManifestSeconds float64 `json:"manifest_seconds"`
	Result          string  `json:"result"`
	Error           string  `json:"error,omitempty"`
	// NeedsCredentials reports whether the pull was denied because the engine lacked valid credentials for a private
	// image. It is reset after a day, or when the engine gains access to the repository.
	NeedsCredentials bool  `json:"needs_credentials,omitempty"`
	Bytes            Bytes `json:"bytes"`
	Mounted          int   `json:"mounted,omitempty"` // the number of mounted layers
	// Layers is ordered by first request, and includes the config blob.
	Layers []Layer `json:"layers,omitempty"`
}

// HideImage removes everything that could identify the image.
func (p *Pull) HideImage() {
	p.Image = ""
	p.Digest = oci.Digest{}
	p.Error = ""
	for i := range p.Layers {
		p.Layers[i].Digest = oci.Digest{}
	}
}

// Bytes counts what an engine has received, by source.
type Bytes struct {
	Disk     int64 `json:"disk"`
	Peer     int64 `json:"peer"`
	Upstream int64 `json:"upstream"`
}

// A Layer summarizes the requests for one blob within a pull.
type Layer struct {
	Digest oci.Digest `json:"digest,omitzero"`
	Result string     `json:"result"`
	Source string     `json:"source"`          // the source that supplied the most bytes
	Peers  []string   `json:"peers,omitempty"` // IDs of the nodes that sent pieces, most bytes first
	Bytes  int64      `json:"bytes"`
	// Mounted reports whether the host has mounted the unpacked layer. If so, the other fields describe the unpacked
	// layer.
	Mounted bool `json:"mounted,omitempty"`
	// StartSeconds is the time from the start of the pull to the first request. Seconds and FirstByteSeconds are
	// measured from that request.
	StartSeconds     float64 `json:"start_seconds"`
	FirstByteSeconds float64 `json:"first_byte_seconds"`
	Seconds          float64 `json:"seconds"`
	// WaitedFor is the main cause of delay: "upstream", "peers", "lookup", "next_piece" or "engine". It is empty while
	// a request is in progress.
	WaitedFor string `json:"waited_for"`
}

// Total returns the total bytes from all sources.
func (b Bytes) Total() int64 { return b.Disk + b.Peer + b.Upstream }

// Source returns the source that supplied the most bytes, or None if the total is zero.
func (b Bytes) Source() string {
	switch max(b.Disk, b.Peer, b.Upstream) {
	case 0:
		return None
	case b.Upstream:
		return Upstream
	case b.Peer:
		return Peer
	}
	return Disk
}

// Rate returns the layer's transfer rate in MiB/s, or 0 if no time has elapsed.
func (l Layer) Rate() float64 {
	if l.Seconds <= 0 {
		return 0
	}
	return float64(l.Bytes) / (1 << 20) / l.Seconds
}

// A Query selects pulls. The zero Query selects all.
type Query struct {
	ID      string // selects one pull, with its layers
	Image   string // substring of the image name
	Private bool   // the client may see the names of private images
}

// An Origin describes where this node fetched a blob from. The zero Origin means that it has not fetched the blob
// recently.
type Origin struct {
	PeerBytes, UpstreamBytes int64
	Peers                    []string  // ordered by bytes sent, descending
	Last                     time.Time // when the last byte arrived
}
