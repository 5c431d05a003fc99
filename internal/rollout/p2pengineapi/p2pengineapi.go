// Package p2pengineapi defines the messages exchanged between a node and the p2pengine on its host.
//
// Start with [Report] and [Orders]. p2pengine posts a Report to the node's Unix socket and receives Orders, the list of
// images that the engine must have, in response. The request is a long poll: the node waits up to [MaxWait] for
// Orders.Version to differ from Report.Version. If p2pengine's state changes in the meantime, it cancels the request
// and posts again. While it waits for a slow engine, it repeats its last Report. Both messages carry the full state, so
// either program can restart at any time. All messages are plain values.
package p2pengineapi

import (
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// MaxWait is how long a node delays its response while the orders are unchanged.
const MaxWait = 10 * time.Second

// Orders lists the images that the engine must have. It is derived from the farm's plan, which only servers change.
type Orders struct {
	// Version changes whenever the orders or the plan change. It is never empty.
	Version string  `json:"version"`
	Images  []Order `json:"images,omitempty"`
	// Pins lists all pinned and blocked tags, with their digests. p2pengine reports their state in Report.Tags, but
	// changes only the tags in Order.Tags.
	Pins []oci.Image `json:"pins,omitempty"`
	// Earlier maps each pinned tag to its previous digests, by which p2pengine recognizes it under unknown addresses.
	Earlier map[oci.Image][]oci.Digest `json:"earlier,omitempty"`
	// Naming lets p2pengine recognize the other names that the engine has for these images.
	Naming Naming `json:"naming,omitzero"`
}

// Validate checks that all images in o have digests and that all tags are valid. This matters because p2pengine runs as
// root and uses these names in the URL paths of engine API requests.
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

// An Order specifies one image that the engine must have.
type Order struct {
	Image oci.Image `json:"image"` // with a digest, without a tag
	// Grant is a secret that lets a local client read the image's repository, even if it is private. It is limited to
	// one repository because it can leak: Docker also sends it to any external layer URLs in a manifest.
	Grant string `json:"grant"`
	// Pull allows the engine to pull the image if it is missing. It is false until the node has cached all layers and,
	// if parallel pulls are limited, acquired a slot from the leader.
	Pull bool `json:"pull,omitempty"`
	// Bytes is the compressed size of the image.
	Bytes int64 `json:"bytes,omitempty"`
	// Tags lists the tags to apply to the image as soon as the engine has it. They belong to the image's repository.
	Tags []string `json:"tags,omitempty"`
	// Applied lists the Tags that p2pengine has already applied for the current deployment, according to its reports.
	// It moves these tags again only if they are missing or were replaced by a pull, so that it keeps local builds.
	Applied []string `json:"applied,omitempty"`
}

// Pin returns the name of o's image with the given tag and the digest.
func (o Order) Pin(tag string) oci.Image {
	return oci.Image{Repository: o.Image.Repository, Tag: tag, Digest: o.Image.Digest}
}

// A Report describes the engine's images and running containers.
type Report struct {
	// Version is the Orders.Version that p2pengine last received from the node, or "" if it has received none. Before
	// collecting the other fields, p2pengine tags the images that the engine already has, as specified by Order.Tags in
	// that message. It does not wait for pulls to finish.
	Version string `json:"version"`
	// Engine is "docker", "podman" or "containerd".
	Engine string `json:"engine"`
	// FastStart indicates that p2pengine is running its snapshotter.
	FastStart bool `json:"fast_start,omitempty"`
	// MountError explains why the snapshotter cannot mount unpacked layers. The engine then unpacks all layers itself.
	MountError string `json:"mount_error,omitempty"`
	// Error explains why the engine is not responding. If it is set, the following fields are empty.
	Error string `json:"error,omitempty"`
	// OtherSnapshotter indicates that containerd is known to use a snapshotter other than p2pengine's for pod images.
	OtherSnapshotter bool `json:"other_snapshotter,omitempty"`
	// NoMirror indicates that the engine is known to bypass the node.
	NoMirror bool `json:"no_mirror,omitempty"`
	// Images has the state of each Order.Image.
	Images map[oci.Image]ImageState `json:"images,omitempty"`
	// Tags reports which image each tag in Orders.Pins points to in the engine. Keys are names without a digest, and
	// tags that the engine lacks are omitted. Each value is the image's digest, or zero if it has none, as with a local
	// build. If the image has several digests, the pinned digest is preferred. If the tag has several names in the
	// engine, a name that differs from Orders.Pins is preferred.
	Tags map[oci.Image]oci.Digest `json:"tags,omitempty"`
	// TagNames has the details for each tag that differs from Orders.Pins. It maps all of the engine's names for the
	// tag to the farm's name, with the digest that the engine has under that name.
	TagNames map[string]oci.Image `json:"tag_names,omitempty"`
	// NoTagList indicates that the engine cannot list its tags, so Tags may omit some of their names.
	NoTagList bool `json:"no_tag_list,omitempty"`
	// Running holds the number of running containers for each image. Keys are image names as used in the farm, with a
	// digest and no tag. Images without a digest are omitted.
	Running map[oci.Image]int `json:"running,omitempty"`
}

// An ImageState is the progress of an Order.
type ImageState struct {
	// Present indicates that the engine has unpacked the image.
	Present bool `json:"present,omitempty"`
	// Error explains why the last pull or tag update failed. p2pengine clears it when it starts a retry.
	Error string `json:"error,omitempty"`
}
