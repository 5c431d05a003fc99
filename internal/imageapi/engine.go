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

// An Engine describes a host's container engine. The information is reported by the host and is not verified. It covers
// only the repositories in the request.
type Engine struct {
	ID string `json:"id"` // node ID
	// Name is "docker", "podman" or "containerd". It is empty if the host does not run p2pengine, in which case only
	// NoMirror is meaningful.
	Name  string `json:"name,omitempty"`
	Error string `json:"error,omitempty"` // why the engine does not respond
	// NoMirror indicates that the engine is known to bypass the local node when it pulls, so pins have no effect on it.
	NoMirror bool `json:"no_mirror,omitempty"`
	// Tags maps pinned tags to their digests in the engine, omitting tags that the engine lacks. The digest is zero if
	// the image was built on the host.
	Tags map[oci.Image]oci.Digest `json:"tags,omitempty"`
	// Running is the number of running containers for each image. The keys include the digest.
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
	// NoSnapshotter indicates that fast start is expected on the host, but the engine is not using the p2pengine
	// snapshotter.
	NoSnapshotter bool `json:"no_snapshotter,omitempty"`
	// NoTagList indicates that the engine cannot list its tags, so p2pengine may miss some names of a pinned tag.
	NoTagList bool `json:"no_tag_list,omitempty"`
	// MismatchedPins lists pins, by short digest, for which the engine has a different image under the pinned tag.
	MismatchedPins []string `json:"mismatched_pins,omitempty"`
	// OutdatedByPin has an entry for each pinned tag that has running containers, keyed by the pin's short digest. The
	// value is true if any container runs an older image than the pinned one.
	OutdatedByPin map[string]bool `json:"outdated_by_pin,omitempty"`
	// BlockedRunning lists the blocked images that have running containers. BlockedTagged lists the blocked images that
	// still have the blocked tag in the engine. Both contain short digests.
	BlockedRunning []string `json:"blocked_running,omitempty"`
	BlockedTagged  []string `json:"blocked_tagged,omitempty"`
}

// A Coverage groups the mirrored registries by which pulls an engine is set up to send to its node.
type Coverage struct {
	All        []string `json:"all,omitempty"`         // pulls of public and private images
	PublicOnly []string `json:"public_only,omitempty"` // the engine sends no credentials to the node
	None       []string `json:"none,omitempty"`        // the engine bypasses the node
	Unknown    []string `json:"unknown,omitempty"`     // the node cannot read or interpret the engine's settings
}

// UsesFarm reports whether the engine is known to send any pulls to its node.
func (c Coverage) UsesFarm() bool { return len(c.All) > 0 || len(c.PublicOnly) > 0 }

// ShortDigest returns the image's abbreviated digest. Status reports use it instead of the image name, because any user
// on the host can read the reports and names may be private.
func ShortDigest(image oci.Image) string { return fmt.Sprintf("%.19s", image.Digest) }

// An ImageWithoutSpace describes a pinned or running image that a server cannot keep because it is out of space.
type ImageWithoutSpace struct {
	Digest string `json:"digest"` // see ShortDigest
	Pinned bool   `json:"pinned,omitempty"`
	Reason string `json:"reason"`
}

// MaxImagesWithoutSpace is the maximum number of images without space that a server reports. Pinned images come first.
const MaxImagesWithoutSpace = 100

// A PinExpiry holds a pin's expiry time.
type PinExpiry struct {
	Digest string    `json:"digest"` // see ShortDigest
	At     time.Time `json:"at"`
}
