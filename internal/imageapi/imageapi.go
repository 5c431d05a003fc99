// Package imageapi defines the requests and results of an operator's commands for images: warm, pin, and those of
// p2pctl image.
//
// The admin API sends these types as JSON. Packages rollout and hosted do the work. All
// types are plain values.
package imageapi

import (
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Errors of the commands, in addition to oci.ErrNotFound for an unknown image. Match them with errors.Is.
var (
	// ErrInvalid means that a name or an option of the request is wrong.
	ErrInvalid = errors.New("invalid")
	// ErrRefused means that the state of the farm or of the upstream does not allow the request. The text says why.
	ErrRefused = errors.New("refused")
	// ErrNotServer means that the node is an agent.
	ErrNotServer = errors.New("this host is an agent: run this on a server")
	// ErrNoAnswer accompanies oci.ErrNotFound when an unreachable host may have the image.
	ErrNoAnswer = errors.New("a host did not respond")
)

// A Command is the last element of a path of the admin API. The method of rollout.Operator with the same name describes
// each.
type Command string

// The commands.
const (
	Warm     Command = "warm"
	Progress Command = "progress"
	Release  Command = "release"
	SetKeep  Command = "keep"
	Unkeep   Command = "unkeep"
	SetPin   Command = "pin"
	Unpin    Command = "unpin"
	List     Command = "list"
	Inspect  Command = "inspect"
	History  Command = "history"
	Previous Command = "previous"
	Retag    Command = "retag"
	Remove   Command = "remove"
	SetBlock Command = "block"
	Unblock  Command = "unblock"
)

// A Request holds the parameters of a command. Each command uses some of the fields.
type Request struct {
	// Images are names as oci.Names.Image parses them. A digest may be short: six or more hex digits. SetBlock, Unblock
	// and Inspect take one image, which may be a complete digest without a repository.
	Images []string `json:"images,omitempty"`
	// Hosts selects the hosts to warm: "all" or "", "50%", "zone=a", "role=agent", or a comma-separated list of node
	// IDs, host names and zones.
	Hosts string `json:"hosts,omitempty"`
	// Platforms are fetched instead of each host's own, such as "linux/arm64".
	Platforms []string `json:"platforms,omitempty"`
	// Percent is the share of the selected hosts, from 0 to 100, that must be able to store the images.
	Percent float64 `json:"percent,omitempty"`
	// Seconds is how long the images stay warm or pinned. For a pin, 0 means until it is lifted.
	Seconds float64 `json:"seconds,omitempty"`
	// Extend keeps the end of an earlier warm-up job of the same images and hosts, if that is later.
	Extend bool `json:"extend,omitempty"`
	// Hold pins the tags at their old digests before the hosts are warmed. Such a pin ends with Release, or a minute
	// after the last command that has it in IfPinned.
	Hold bool `json:"hold,omitempty"`
	// FollowPins makes Warm take the digest of a pinned tag from its pin, and not from the upstream.
	FollowPins bool `json:"follow_pins,omitempty"`
	// Engine makes the engines of the hosts pull the images too. A host is then ready only when its engine has them.
	Engine bool `json:"engine,omitempty"`
	// Parallel limits the engines that pull at the same time: a number, or a share of the hosts such as "25%". "" means
	// no limit.
	Parallel string `json:"parallel,omitempty"`
	// User is the login that has sent the request, for the history of pins. It is "" for an operator of a server.
	User string `json:"-"`
	// IfPinned are pins that must be unchanged. Otherwise SetPin is refused. Progress and SetPin renew them.
	IfPinned []oci.Image `json:"if_pinned,omitempty"`
	// Kind limits a list to Hosted or to Cached images. "" means both.
	Kind string `json:"kind,omitempty"`
	// KeepPins makes SetBlock change nothing if the block would end a pin.
	KeepPins bool `json:"keep_pins,omitempty"`
	// Reason says why an image is blocked.
	Reason string `json:"reason,omitempty"`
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
	// Keeps are the images that stay warm indefinitely, sorted by name.
	Keeps []Keep `json:"keeps,omitempty"`
	// Unpinned are the pins that a block has ended.
	Unpinned []oci.Image `json:"unpinned,omitempty"`
	// RunsOn are the IDs of the nodes whose p2pengine sees a container of the inspected image, under any name.
	RunsOn []string `json:"runs_on,omitempty"`
	// Replaced are the tags that had other digests before an import.
	Replaced []Replacement `json:"replaced,omitempty"`
	// Started says that the hosts are being warmed. It is false when too few of them can store the images.
	Started bool `json:"started,omitempty"`
	// Hosts is the progress of the hosts that are warmed, sorted by ID.
	Hosts []Host `json:"hosts,omitempty"`
	// Failed are the members that did not respond, or could not do their part.
	Failed []Host `json:"failed,omitempty"`
	// Engines has the hosts that know something about their engines, sorted by ID.
	Engines []Engine `json:"engines,omitempty"`
	// Truncated says that there are more images than fit into one response.
	Truncated bool `json:"truncated,omitempty"`
}

// An Image describes a tag, or a manifest without a tag.
type Image struct {
	Name oci.Image `json:"name"` // with its digest
	Kind string    `json:"kind,omitempty"`
	// Pull is the argument for docker pull on a host of the farm. It names the digest.
	Pull string `json:"pull,omitempty"`
	// Private says that clients need a login for the upstream: the image is neither public nor shared. Only SetPin
	// reports it.
	Private bool `json:"private,omitempty"`
	// Bearer says that the node challenges all clients for a token of the image's upstream (mirror_auth: bearer). Only
	// SetPin reports it.
	Bearer bool `json:"bearer,omitempty"`
	// Bytes is the size of the manifests, configs and layers. For a cached image, it counts only platforms that are on
	// the same host.
	Bytes int64 `json:"bytes,omitempty"`
	// SharedBytes is the part of Bytes that other images need too.
	SharedBytes int64 `json:"shared_bytes,omitempty"`
	// Hosts are the IDs of the nodes that have all layers of at least one platform.
	Hosts     []string  `json:"hosts,omitempty"`
	WarmUntil time.Time `json:"warm_until,omitzero"`
	// Kept says that the image stays warm indefinitely; see Keep.
	Kept bool `json:"kept,omitempty"`
	// Receiving is the number of nodes that are downloading one of the layers.
	Receiving int `json:"receiving,omitempty"`
}

// A Pin holds a tag at one digest.
type Pin struct {
	Name  oci.Image `json:"name"`           // with tag and digest
	Until time.Time `json:"until,omitzero"` // by the clock of the catalog's leader; zero: until it is lifted
	// Held says that the pin only holds the tag while a deployment runs; see Request.Hold.
	Held bool `json:"held,omitempty"`
}

// A Keep is a keep rule: it makes an image stay warm on current and future hosts. A tag follows its pin if it has one,
// and otherwise its upstream.
type Keep struct {
	Name       string     `json:"name"`            // with a tag or a digest
	Digest     oci.Digest `json:"digest,omitzero"` // that the hosts keep now; zero for none
	Hosts      string     `json:"hosts"`           // as in Request.Hosts
	Engine     bool       `json:"engine,omitempty"`
	Configured bool       `json:"configured,omitempty"` // it comes from warm.keep, and not from a command
	Error      string     `json:"error,omitempty"`      // why the farm cannot follow the name now
}

// A Push is an entry in the history of a tag: a push, a retag or a pin.
type Push struct {
	Digest  oci.Digest `json:"digest"`
	Time    time.Time  `json:"time,omitzero"`     // zero when it was not recorded
	User    string     `json:"user,omitempty"`    // "" for a client without a login
	Node    string     `json:"node,omitempty"`    // that received the push or the command
	Retag   bool       `json:"retag,omitempty"`   // an operator moved the tag
	Current bool       `json:"current,omitempty"` // the tag has this digest now
	Removed bool       `json:"removed,omitempty"` // the repository no longer has the manifest
	Blocked bool       `json:"blocked,omitempty"` // the digest or one of its platforms is blocked
	Pin     bool       `json:"pin,omitempty"`     // the tag was pinned at this digest
	// EngineHosts are the hosts whose engines were warmed for the pin, as in Request.Hosts; "" for none.
	EngineHosts string `json:"engine_hosts,omitempty"`
}

// A Host is the progress of one node.
type Host struct {
	ID    string `json:"id"`
	Ready bool   `json:"ready"`          // everything is on its disk or, with Request.Engine, in its engine
	Step  string `json:"step,omitempty"` // with Request.Engine: Queued, Unpacking or ""
	Bytes int64  `json:"bytes"`          // on its disk
	Total int64  `json:"total"`          // 0 while it does not have the manifests
	Error string `json:"error,omitempty"`
	// Final says that the image itself causes Error, so that waiting does not help.
	Final bool `json:"final,omitempty"`
}

// Enough reports whether count is at least percent of all. It is false when all is 0.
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

// A Decision says what the retention rules do with a hosted tag, or with a manifest if Name has no tag.
type Decision struct {
	Name   oci.Image `json:"name"`
	Remove bool      `json:"remove"`
	Reason string    `json:"reason"`
}

// A Retention is the result of applying the retention rules.
type Retention struct {
	Tags      int `json:"tags"`      // removed
	Manifests int `json:"manifests"` // removed
	Kept      int `json:"kept"`      // tags and manifests in repositories that have a rule
	// Decisions has the first MaxListed of them, removals first.
	Decisions []Decision `json:"decisions,omitempty"`
}

// MaxListed is the largest number of images or decisions in the response of one node.
const MaxListed = 5000

// Sizes adds up the sizes of images. It keeps no list of each image's blobs, because clients decide how long those
// lists are.
type Sizes struct {
	bytes, shared map[oci.Digest]int64 // by image
	firstUse      map[oci.Digest]use   // by blob
}

// A use says that an image has a blob. unshared is the part of the blob's size that does not count as shared yet.
type use struct {
	image    oci.Digest
	unshared int64
}

// NewSizes returns Sizes without images.
func NewSizes() Sizes {
	return Sizes{bytes: map[oci.Digest]int64{}, shared: map[oci.Digest]int64{}, firstUse: map[oci.Digest]use{}}
}

// Has reports whether Add was called for the image.
func (s Sizes) Has(image oci.Digest) bool {
	_, ok := s.bytes[image]
	return ok
}

// Add counts a manifest or blob of size bytes for an image. Call it once for each pair. Only a blob that exists can
// count as shared, so that a list of invented digests takes no memory.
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

// Fill sets Bytes and SharedBytes of images, by their digests.
func (s Sizes) Fill(images []Image) {
	for i, image := range images {
		images[i].Bytes, images[i].SharedBytes = s.bytes[image.Name.Digest], s.shared[image.Name.Digest]
	}
}
