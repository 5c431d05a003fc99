package imageapi

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// The values of Host.Step.
const (
	Queued    = "queued"    // the cache has the images, and the host waits for a slot
	Unpacking = "unpacking" // the engine pulls them
)

// An Engine is a host's report about its container engine, for the repositories of a command. Nobody verifies it.
type Engine struct {
	ID string `json:"id"` // of the node
	// Name is "docker", "podman" or "containerd". Without p2pengine it is "", and only NoMirror is known.
	Name  string `json:"name,omitempty"`
	Error string `json:"error,omitempty"` // why the engine does not respond
	// NoMirror says that the engine is known not to pull through its node. Pins have no effect there.
	NoMirror bool `json:"no_mirror,omitempty"`
	// Tags maps each pinned tag that the engine has to the engine's own digest, which is zero for an image that was
	// built on the host.
	Tags map[oci.Image]oci.Digest `json:"tags,omitempty"`
	// Running counts the running containers, by image name with digest.
	Running map[oci.Image]int `json:"running,omitempty"`
}

// IsKnown reports whether anything is known about the engine.
func (e Engine) IsKnown() bool { return e.Name != "" || e.NoMirror }

// An EngineStatus is the part of Engine that everybody may read.
type EngineStatus struct {
	Name     string `json:"name,omitempty"`
	Error    string `json:"error,omitempty"`
	NoMirror bool   `json:"no_mirror,omitempty"`
	// FastStart says that p2pengine runs its snapshotter.
	FastStart bool `json:"fast_start,omitempty"`
	// MountError says why the snapshotter cannot mount unpacked layers.
	MountError string `json:"mount_error,omitempty"`
	// NoSnapshotter says that the host should have fast start, but its engine does not use the snapshotter.
	NoSnapshotter bool `json:"no_snapshotter,omitempty"`
	// MissedPins lists the shortened digests of the pins whose tags have another digest in the engine.
	MissedPins []string `json:"missed_pins,omitempty"`
	// RunsPins has the shortened digests of the pins of which containers run some version. The value is true if one of
	// them runs an earlier version.
	RunsPins map[string]bool `json:"runs_pins,omitempty"`
	// BlockedRunning and BlockedTagged list the shortened digests of the blocked images that containers run, and that
	// the engine has under the tag by which they were blocked.
	BlockedRunning []string `json:"blocked_running,omitempty"`
	BlockedTagged  []string `json:"blocked_tagged,omitempty"`
}

// ShortDigest returns the first characters of the image's digest. A status shows that instead of the name, because
// everybody on the host can read it and names can be private.
func ShortDigest(image oci.Image) string { return fmt.Sprintf("%.19s", image.Digest) }

// An Unkept is a pinned or running image that a server should keep but has no space for.
type Unkept struct {
	Digest string `json:"digest"` // shortened
	Pinned bool   `json:"pinned,omitempty"`
	Reason string `json:"reason"`
}

// MaxUnkept is the largest number of Unkept images that a server reports. Pinned ones come first.
const MaxUnkept = 100

// A PinEnd says when a pin ends.
type PinEnd struct {
	Digest string    `json:"digest"` // shortened
	At     time.Time `json:"at"`
}
