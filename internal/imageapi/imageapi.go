// Package imageapi defines the requests and results for image commands such as p2pctl warm, pin and image.
//
// Start with [Command], [Request] and [Result], which are plain values that the admin API sends as JSON. Packages
// rollout and hosted implement the commands.
package imageapi

import (
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Commands return these errors, or oci.ErrNotFound for an unknown image. Test for them with errors.Is.
var (
	// ErrInvalid means that the request contains an invalid name or option.
	ErrInvalid = errors.New("invalid")
	// ErrRefused means that the state of the farm or upstream prevents the request. The message gives the reason.
	ErrRefused = errors.New("refused")
	// ErrNotServer means that the node is an agent.
	ErrNotServer = errors.New("this host is an agent: run this on a server")
	// ErrNoResponse is returned together with oci.ErrNotFound when an unreachable host may have the image.
	ErrNoResponse = errors.New("a host did not respond")
)

// A Command identifies an image operation. Its value is the last element of the admin API path. Each command is
// documented on the corresponding rollout.Operator method.
type Command string

// Commands supported by the admin API.
const (
	Warm         Command = "warm"
	Progress     Command = "progress"
	Report       Command = "report"
	ReleaseHolds Command = "release-holds"
	SetKeep      Command = "keep"
	Unkeep       Command = "unkeep"
	SetPin       Command = "pin"
	Unpin        Command = "unpin"
	List         Command = "list"
	Inspect      Command = "inspect"
	History      Command = "history"
	Previous     Command = "previous"
	Retag        Command = "retag"
	Remove       Command = "remove"
	ListDeleted  Command = "list-deleted"
	Restore      Command = "restore"
	Erase        Command = "erase"
	EraseDeleted Command = "erase-deleted"
	SetBlock     Command = "block"
	Unblock      Command = "unblock"
)

// A Request holds the parameters of a command. [Command.Fields] lists the fields that each command accepts.
type Request struct {
	// Images lists names in the syntax of oci.Names.Image. Digests may be abbreviated to six or more hex digits.
	// SetBlock, Unblock and Inspect take one image, which may be a full digest without a repository.
	Images []string `json:"images,omitempty"`
	// Hosts selects the hosts to warm: "all" or "", "50%", "zone=a", "role=agent", or a comma-separated list of node
	// IDs, host names and zones.
	Hosts string `json:"hosts,omitempty"`
	// Platforms lists the platforms to fetch, such as "linux/arm64". By default, each host fetches its native platform.
	Platforms []string `json:"platforms,omitempty"`
	// MinHostsPercent is the minimum percentage (0 to 100) of the selected hosts that must be able to store the images.
	MinHostsPercent float64 `json:"min_hosts_percent,omitempty"`
	// TTLSeconds is how long the images stay warm or pinned. For a pin, 0 means no expiry.
	TTLSeconds float64 `json:"ttl_seconds,omitempty"`
	// Extend prevents the request from shortening an existing warm-up job for the same images, hosts and platforms. The
	// job expires at its current expiry time or the requested time, whichever is later.
	Extend bool `json:"extend,omitempty"`
	// Hold temporarily pins the tags to their old digests while the hosts are warmed. The ReleaseHolds command removes
	// these pins. They also expire after about a minute unless renewed through IfPinned.
	Hold bool `json:"hold,omitempty"`
	// FollowPins makes Warm use a tag's pinned digest, if any, instead of querying the upstream.
	FollowPins bool `json:"follow_pins,omitempty"`
	// Engine makes each host's container engine pull the images too. A host is then ready only when its engine has the
	// images.
	Engine bool `json:"engine,omitempty"`
	// Parallel limits how many engines pull concurrently. It is a number, a percentage of the hosts such as "25%", or
	// empty for no limit.
	Parallel string `json:"parallel,omitempty"`
	// User is the authenticated user, recorded in the pin history. It is "" for a server operator.
	User string `json:"-"`
	// IfPinned makes SetPin fail if any of the listed pins has changed. Progress and SetPin also renew any of these
	// pins that are about to expire.
	IfPinned []oci.Image `json:"if_pinned,omitempty"`
	// RolledBack tells SetPin that it performs a rollback from the listed versions, as returned by Previous. Warm with
	// Hold then rejects a tag without a digest if it resolves to one of them, for as long as the tag stays pinned.
	RolledBack []oci.Image `json:"rolled_back,omitempty"`
	// Kind filters a listing to Hosted or Cached images. If it is empty, both kinds are listed.
	Kind string `json:"kind,omitempty"`
	// KeepPins makes SetBlock do nothing if blocking the image would remove a pin.
	KeepPins bool `json:"keep_pins,omitempty"`
	// Reason explains why an image is blocked.
	Reason string `json:"reason,omitempty"`
	// Deployment identifies the deployment that Warm starts, SetPin completes, or Report describes with Outcome.
	Deployment Deployment `json:"-"`
	Outcome    Outcome    `json:"outcome,omitzero"`
}

// The kinds of images.
const (
	Hosted = "hosted" // pushed to the farm
	Cached = "cached" // from an upstream
)

// A Result is the response to a command. Each command sets some of the fields.
type Result struct {
	Images  []Image `json:"images,omitempty"`
	Pins    []Pin   `json:"pins,omitempty"`
	History []Push  `json:"history,omitempty"` // newest first
	Blocks  []Block `json:"blocks,omitempty"`
	// KeepRules lists the keep rules, sorted by name.
	KeepRules []Keep `json:"keep_rules,omitempty"`
	// Unpinned lists the pins that a block removed.
	Unpinned []oci.Image `json:"unpinned,omitempty"`
	// RolledBack lists the version that a rollback to the result of Previous would leave; see Request.RolledBack.
	RolledBack []oci.Image `json:"rolled_back,omitempty"`
	// RunsOn lists the IDs of nodes where p2pengine reports a container running the inspected image, under any name.
	RunsOn []string `json:"runs_on,omitempty"`
	// Replaced lists the tags that an import moved to a different digest.
	Replaced []Replacement `json:"replaced,omitempty"`
	// Lost lists the images that are still lost after a repair, unless they are blocked.
	Lost []oci.Image `json:"lost,omitempty"`
	// RemovalRecorded indicates that the catalog has recorded a cached image's removal for the hosts that missed it.
	RemovalRecorded bool `json:"removal_recorded,omitempty"`
	// RestorableUntil is when the deletion of a hosted or imported image becomes permanent. It is zero if a catalog
	// leader from an earlier release has deleted the image.
	RestorableUntil time.Time `json:"restorable_until,omitzero"`
	// Deleted lists the images that can be restored, most recently deleted first.
	Deleted []Deletion `json:"deleted,omitempty"`
	// Skipped lists the tags that Restore left unchanged, with the digests that they had before their deletion.
	Skipped []oci.Image `json:"skipped,omitempty"`
	Erasure *Erasure    `json:"erasure,omitempty"`
	// Started indicates that warming has begun. It is false if too few hosts can store the images.
	Started bool `json:"started,omitempty"`
	// Hosts reports the progress of each host being warmed, sorted by ID.
	Hosts []Host `json:"hosts,omitempty"`
	// Failed lists the members that did not respond or reported an error.
	Failed []Host `json:"failed,omitempty"`
	// Gone lists the offline members of a farm whose hosts are expected to come and go. Only List sets this field, and
	// it omits these members from Failed.
	Gone []Host `json:"gone,omitempty"`
	// Engines lists the available engine reports, sorted by node ID.
	Engines []Engine `json:"engines,omitempty"`
	// Truncated indicates that there are more images than fit into one response.
	Truncated bool `json:"truncated,omitempty"`
}

// An Image describes a tag, or a manifest without a tag.
type Image struct {
	Name oci.Image `json:"name"` // includes the digest
	Kind string    `json:"kind,omitempty"`
	// Pull is the digest reference to pass to docker pull on a host in the farm.
	Pull string `json:"pull,omitempty"`
	// Private indicates that clients need upstream credentials to pull the image. Only commands that change the farm,
	// such as SetPin, set this field.
	Private bool `json:"private,omitempty"`
	// Bytes is the total size of the image's manifests, configs and layers. For a cached image, it is the largest size
	// reported by a host, and may not cover every platform.
	Bytes int64 `json:"bytes,omitempty"`
	// SharedBytes is the portion of Bytes that is shared with other images.
	SharedBytes int64 `json:"shared_bytes,omitempty"`
	// Hosts lists the IDs of the nodes that have every layer for at least one platform.
	Hosts     []string  `json:"hosts,omitempty"`
	WarmUntil time.Time `json:"warm_until,omitzero"`
	// Kept indicates that the image stays warm indefinitely; see Keep.
	Kept bool `json:"kept,omitempty"`
	// Receiving is the number of nodes that are downloading one of the layers.
	Receiving int `json:"receiving,omitempty"`
}

// A Pin fixes a tag to one digest across the farm.
type Pin struct {
	Name  oci.Image `json:"name"`           // includes the tag and digest
	Until time.Time `json:"until,omitzero"` // expiry by the catalog leader's clock; zero means never
	// Held indicates a temporary pin that lasts only during a deployment; see Request.Hold.
	Held bool `json:"held,omitempty"`
	// Former indicates a pin of the farm that this host has left. It applies only on this host, until the catalog is
	// restored. A compromised server may have forged it.
	Former bool `json:"former,omitempty"`
}

// A Keep is a rule that keeps an image warm on current and future hosts. If Name is a tag, the rule uses the pinned
// digest if there is one, and otherwise follows the upstream.
type Keep struct {
	Name       string     `json:"name"`            // includes a tag or a digest
	Digest     oci.Digest `json:"digest,omitzero"` // digest currently kept warm, if any
	Hosts      string     `json:"hosts"`           // as in Request.Hosts
	Engine     bool       `json:"engine,omitempty"`
	Configured bool       `json:"configured,omitempty"` // set by warm.keep rather than by a command
	Error      string     `json:"error,omitempty"`      // why the last refresh failed
}

// A Push is an entry in the history of a tag: a push, a retag or a pin.
type Push struct {
	Digest  oci.Digest `json:"digest"`
	Time    time.Time  `json:"time,omitzero"`     // zero when it was not recorded
	User    string     `json:"user,omitempty"`    // "" for an anonymous client
	Node    string     `json:"node,omitempty"`    // node that received the push or command
	Retag   bool       `json:"retag,omitempty"`   // an operator moved the tag
	Current bool       `json:"current,omitempty"` // the tag has this digest now
	Removed bool       `json:"removed,omitempty"` // the repository no longer has the manifest
	Blocked bool       `json:"blocked,omitempty"` // the digest or one of its platforms is blocked
	Pin     bool       `json:"pin,omitempty"`     // the tag was pinned at this digest
	// Name is the repository and tag of the push or pin. It is set only in the history of a digest.
	Name oci.Image `json:"name,omitzero"`
	// TagDeleted is set on the last push of a tag that has been deleted since.
	TagDeleted bool `json:"tag_deleted,omitempty"`
	// RemovedBy describes who removed the manifest, or else the tag, if that is recorded. It is hidden from deployers.
	RemovedBy string `json:"removed_by,omitempty"`
	// EngineHosts selects the hosts whose engines pulled the image when it was pinned. It uses the syntax of
	// Request.Hosts, except that "" means no hosts.
	EngineHosts string `json:"engine_hosts,omitempty"`
}

// A Host reports one node's progress in warming images.
type Host struct {
	ID    string `json:"id"`
	Ready bool   `json:"ready"`          // images are on disk (or in the engine, for Request.Engine)
	Step  string `json:"step,omitempty"` // with Request.Engine: Queued, Unpacking or ""
	Bytes int64  `json:"bytes"`          // bytes on disk so far
	Total int64  `json:"total"`          // total bytes; 0 until the node has the manifests
	Error string `json:"error,omitempty"`
	// ErrorPermanent indicates that Error is caused by the image itself, so retrying will not help.
	ErrorPermanent bool `json:"error_permanent,omitempty"`
}

// Enough reports whether count/all is at least the given percentage. It returns false if all is 0.
func Enough(count, all int, percent float64) bool {
	return all > 0 && float64(count)*100 >= percent*float64(all)
}

// Ready returns the number of r.Hosts that are ready.
func (r Result) Ready() int {
	n := 0
	for _, h := range r.Hosts {
		if h.Ready {
			n++
		}
	}
	return n
}

// A Decision is the retention outcome for a hosted tag, or for a manifest if Name has no tag.
type Decision struct {
	Name   oci.Image `json:"name"`
	Remove bool      `json:"remove"`
	Reason string    `json:"reason"`
}

// A Retention is the result of applying the retention rules.
type Retention struct {
	Tags      int `json:"tags"`      // number of tags removed
	Manifests int `json:"manifests"` // number of manifests removed
	Kept      int `json:"kept"`      // tags and manifests kept in repositories that have a rule
	// Decisions lists up to MaxListed decisions, removals first.
	Decisions []Decision `json:"decisions,omitempty"`
}

// MaxListed is the maximum number of images or decisions in one node's response.
const MaxListed = 5000

// Sizes accumulates the total and shared sizes of images. To bound memory use, it does not store each image's blob
// list, which a client could make very long.
type Sizes struct {
	bytes, shared map[oci.Digest]int64 // by image
	firstUse      map[oci.Digest]use   // by blob
}

// A use records the first image that referenced a blob. The unshared field holds the blob's size until a second image
// references it.
type use struct {
	image    oci.Digest
	unshared int64
}

// NewSizes returns an empty Sizes.
func NewSizes() Sizes {
	return Sizes{bytes: map[oci.Digest]int64{}, shared: map[oci.Digest]int64{}, firstUse: map[oci.Digest]use{}}
}

// Has reports whether Add was called for the image.
func (s Sizes) Has(image oci.Digest) bool {
	_, ok := s.bytes[image]
	return ok
}

// Add adds the size of a blob or manifest, in bytes, to an image's total. Call it once for each blob in the image. If
// exists is false, the blob is not tracked for sharing, so that bogus digests consume no memory.
func (s Sizes) Add(image, blob oci.Digest, size int64, exists bool) {
	s.bytes[image] += size
	if !exists {
		return
	}

	first, isShared := s.firstUse[blob]
	if !isShared {
		s.firstUse[blob] = use{image, size}
		return
	}

	s.shared[image] += size
	s.shared[first.image] += first.unshared
	s.firstUse[blob] = use{image: first.image}
}

// Fill sets the Bytes and SharedBytes fields of each image to the accumulated totals.
func (s Sizes) Fill(images []Image) {
	for i, image := range images {
		images[i].Bytes = s.bytes[image.Name.Digest]
		images[i].SharedBytes = s.shared[image.Name.Digest]
	}
}
