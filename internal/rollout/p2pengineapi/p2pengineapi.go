// Package p2pengineapi defines the messages between a node and the p2pengine on its host.
//
// p2pengine posts a Report to the node's unix socket, and gets Orders in the response. The request is a long poll: the
// node delays the response for up to MaxWait, until the orders differ from Report.Version. When p2pengine has news
// before that, it cancels the request and posts again. Both messages carry the whole state, so either program may
// restart at any time. All types are plain values.
package p2pengineapi

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxWait is how long a node delays its response while the orders are unchanged.
const MaxWait = 10 * time.Second

// Orders say which images the engine must have. They follow from the farm's plan, which only servers change.
type Orders struct {
	// Version is equal for equal orders, and never empty.
	Version string  `json:"version"`
	Images  []Order `json:"images,omitempty"`
	// Pins are all pinned and blocked tags, with their digests. p2pengine only reports on them.
	Pins []oci.Image `json:"pins,omitempty"`
}

// Validate returns an error unless all images in o have digests, and all tags are valid. p2pengine runs as root, and
// puts these names into the paths of its requests to the engine.
func (o Orders) Validate() error {
	for _, order := range o.Images {
		if order.Image.Digest.IsZero() || order.Image.Tag != "" {
			return fmt.Errorf("the node requested an invalid image %s: the reference must include a digest "+
				"and must not include a tag", order.Image)
		}
		for _, tag := range order.Tags {
			if err := oci.CheckTag(tag); err != nil {
				return fmt.Errorf("the node requested an invalid tag for %s: %w", order.Image, err)
			}
		}
	}
	for _, pin := range o.Pins {
		if pin.Digest.IsZero() || pin.Tag == "" {
			return fmt.Errorf("the node reported an invalid pin %s: a pin must include both a tag and a digest", pin)
		}
	}
	return nil
}

// An Order requires one image in the engine.
type Order struct {
	Image oci.Image `json:"image"` // with a digest, without a tag
	// Grant is a secret that lets a client of this host read the image's repository, even a private one. It opens no
	// other, because Docker also sends it to the URLs that a manifest names for its layers.
	Grant string `json:"grant"`
	// Pull allows the pull of an image that the engine lacks. It is false until the node has all layers and holds a
	// slot, if it needs one.
	Pull bool `json:"pull,omitempty"`
	// Bytes is the size of the compressed layers.
	Bytes int64 `json:"bytes,omitempty"`
	// Tags are the engine's own tags in the image's repository that must name the image, as soon as the engine has it.
	Tags []string `json:"tags,omitempty"`
}

// A Report says what the engine has and runs.
type Report struct {
	// Version is that of the last orders, or "". The other fields were read after those orders had arrived, and after
	// their tags were moved. Pulls may still run.
	Version string `json:"version"`
	// Engine is "docker", "podman" or "containerd".
	Engine string `json:"engine"`
	// FastStart says that p2pengine runs its snapshotter.
	FastStart bool `json:"fast_start,omitempty"`
	// MountError says why the snapshotter cannot mount unpacked layers. The engine then unpacks every layer itself.
	MountError string `json:"mount_error,omitempty"`
	// Error says why the engine does not respond. The following fields are then empty.
	Error string `json:"error,omitempty"`
	// OtherSnapshotter says that containerd is known to keep the images of pods in a snapshotter other than
	// p2pengine's.
	OtherSnapshotter bool `json:"other_snapshotter,omitempty"`
	// NoMirror says that the engine is known not to pull through the node.
	NoMirror bool `json:"no_mirror,omitempty"`
	// Images has the state of each Order.Image.
	Images map[oci.Image]ImageState `json:"images,omitempty"`
	// Tags has the digest of each tag in Orders.Pins that the engine has, by the name without a digest. It is the
	// pinned digest whenever the tag names that image, and zero when the image has no digest, as after a build on the
	// host.
	Tags map[oci.Image]oci.Digest `json:"tags,omitempty"`
	// Running counts the running containers by their image. An image has its name in the farm and its digest, but no
	// tag. An image without a digest is left out.
	Running map[oci.Image]int `json:"running,omitempty"`
}

// An ImageState is the progress of an Order.
type ImageState struct {
	// Present says that the engine has unpacked the image.
	Present bool `json:"present,omitempty"`
	// Error says why the last pull, or the move of a tag, has failed. p2pengine retries later, and clears Error when
	// the retry begins.
	Error string `json:"error,omitempty"`
}
