package imageapi

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// The values of Host.Step.
const (
	Queued    = "queued"    // the images are cached and the host is waiting for a slot
	Unpacking = "unpacking" // the engine is pulling the images
)

// An Engine is a host's unverified report on its container engine, limited to the repositories in a command.
type Engine struct {
	ID string `json:"id"` // node ID
	// Name is "docker", "podman" or "containerd". Without p2pengine it is "", and only NoMirror is known.
	Name  string `json:"name,omitempty"`
	Error string `json:"error,omitempty"` // why the engine does not respond
	// NoMirror indicates that the engine is known not to pull through its node. Pins have no effect there.
	NoMirror bool `json:"no_mirror,omitempty"`
	// Tags maps each pinned tag that the engine has to the engine's own digest, which is zero for an image that was
	// built on the host.
	Tags map[oci.Image]oci.Digest `json:"tags,omitempty"`
	// Running counts the running containers, by image name with digest.
	Running map[oci.Image]int `json:"running,omitempty"`
}

// IsKnown reports whether anything is known about the engine.
func (e Engine) IsKnown() bool { return e.Name != "" || e.NoMirror }

// An EngineStatus is the publicly visible status of a host's engine.
type EngineStatus struct {
	Name     string `json:"name,omitempty"`
	Error    string `json:"error,omitempty"`
	NoMirror bool   `json:"no_mirror,omitempty"`
	// FastStart indicates that p2pengine is running its snapshotter.
	FastStart bool `json:"fast_start,omitempty"`
	// MountError explains why the snapshotter cannot mount unpacked layers.
	MountError string `json:"mount_error,omitempty"`
	// NoSnapshotter indicates that the host should have fast start, but its engine does not use the snapshotter.
	NoSnapshotter bool `json:"no_snapshotter,omitempty"`
	// MissedPins lists the short digests of pins whose tags point to a different digest in the engine.
	MissedPins []string `json:"missed_pins,omitempty"`
	// RunsPins has an entry, keyed by short digest, for each pin whose current or earlier image is running in a
	// container. The value is true if any container is running an earlier image.
	RunsPins map[string]bool `json:"runs_pins,omitempty"`
	// BlockedRunning lists the short digests of blocked images that containers are running. BlockedTagged does the same
	// for images that the engine still has under the blocked tag.
	BlockedRunning []string `json:"blocked_running,omitempty"`
	BlockedTagged  []string `json:"blocked_tagged,omitempty"`
}

// ShortDigest returns the image's abbreviated digest. Status reports show it instead of the name, because any user on
// the host can read them and names may be private.
func ShortDigest(image oci.Image) string { return fmt.Sprintf("%.19s", image.Digest) }

// An Unkept is a pinned or running image that a server should keep but has no space for.
type Unkept struct {
	Digest string `json:"digest"` // see ShortDigest
	Pinned bool   `json:"pinned,omitempty"`
	Reason string `json:"reason"`
}

// MaxUnkept is the maximum number of Unkept images that a server reports. Pinned images come first.
const MaxUnkept = 100

// A PinEnd holds a pin's expiry time.
type PinEnd struct {
	Digest string    `json:"digest"` // see ShortDigest
	At     time.Time `json:"at"`
}
