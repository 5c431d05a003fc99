// Package pulls records where the pulls of this host came from, and what they waited for.
//
// Engines do not say where a pull begins or ends. A pull is a GET of a manifest, and the requests of the same engine for its content
// until 10 s after the last one. Package registryapi reports the requests. Goroutines may share a Recorder.
package pulls

import (
	"time"

	"github.com/pullonce/pullonce/oci"
)

// The results of a pull.
const (
	Running   = "running"   // a request is in progress
	OK        = "ok"        // the engine got all that it asked for
	Failed    = "failed"    // the node could not deliver something
	Refused   = "refused"   // the image does not exist, or the engine may not read it
	Cancelled = "cancelled" // the engine left before the end
)

// The sources of bytes.
const (
	Disk     = "disk"
	Peer     = "peer"
	Upstream = "upstream"
)

// A Pull describes one pull of an image by an engine.
type Pull struct {
	ID      string     `json:"id"`
	Image   string     `json:"image"` // with the tag or digest that the engine asked for; "" when the reader may not know it
	Digest  oci.Digest `json:"digest,omitzero"`
	Engine  string     `json:"engine"` // the first word of the User-Agent, such as docker/27.1.1
	Started time.Time  `json:"started"`
	Seconds float64    `json:"seconds"` // until the end of the last request
	// ManifestSeconds is how long the requests for manifests took together.
	ManifestSeconds float64 `json:"manifest_seconds"`
	Result          string  `json:"result"`
	Error           string  `json:"error,omitempty"`
	Bytes           Bytes   `json:"bytes"`
	Layers          []Layer `json:"layers,omitempty"` // in the order of their first requests; the config is one of them
}

// Bytes counts what an engine has received, by source.
type Bytes struct {
	Disk     int64 `json:"disk"`
	Peer     int64 `json:"peer"`
	Upstream int64 `json:"upstream"`
}

// A Layer describes all requests of a pull for one blob.
type Layer struct {
	Digest oci.Digest `json:"digest,omitzero"`
	Result string     `json:"result"`
	Source string     `json:"source"`          // of most bytes
	Peers  []string   `json:"peers,omitempty"` // IDs of the nodes that sent pieces, the largest sender first
	Bytes  int64      `json:"bytes"`
	// StartSeconds is the time from the start of the pull to the first request. Seconds and FirstByteSeconds count from there.
	StartSeconds     float64 `json:"start_seconds"`
	FirstByteSeconds float64 `json:"first_byte_seconds"`
	Seconds          float64 `json:"seconds"`
	// WaitedFor names what took most of the time, such as "upstream", "peers" or "engine".
	WaitedFor string `json:"waited_for"`
}
