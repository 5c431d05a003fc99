// Package audit defines the record of a farm's changes: who changed what, and when.
//
// An API server identifies the [Actor] of a request, and stores it in the request's context. The code that makes a
// change calls [New] with that context, and passes the [Event] to the catalog, which stores and replicates it (ADR 57).
//
// The package performs no I/O, and its types are plain values.
package audit

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"strconv"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	idLength = 12
	// maxTextBytes limits each of an event's texts, and maxEventBytes limits the encoded event.
	maxTextBytes, maxEventBytes = 1 << 10, 60 << 10
)

// An Event describes one change. ID, Time and Action identify it: storing an event again replaces the earlier version,
// so a write can be retried, and a long operation can add its result later.
//
// Its texts come from users, so they must be escaped for display. They must never contain a secret.
type Event struct {
	ID     string    `json:"id"`
	Time   time.Time `json:"time"`
	Actor  Actor     `json:"actor"`
	Action Action    `json:"action"`

	// Images lists the affected images, with their tags and digests if these are known.
	Images []oci.Image `json:"images,omitempty"`
	// Omitted is the number of images that did not fit in the stored event.
	Omitted int `json:"omitted_images,omitempty"`
	// Target names what changed if it is not an image, for example an account, a node or a blocked digest.
	Target string `json:"target,omitempty"`
	// Hosts is the host selector of a deployment or keep rule. It is empty for all hosts.
	Hosts string `json:"hosts,omitempty"`
	// Reason explains the change or its result, for example with a retention rule or an error.
	Reason string `json:"reason,omitempty"`

	// End and Result are set only for operations that take time. End is zero until the operation has ended.
	End    time.Time `json:"end,omitzero"`
	Result string    `json:"result,omitempty"`
}

// New returns an event with a new ID, the current time, and the actor in ctx.
func New(ctx context.Context, action Action, images ...oci.Image) Event {
	return Event{
		ID:     strings.ToLower(rand.Text()[:idLength]),
		Time:   time.Now().UTC(),
		Actor:  ActorOf(ctx),
		Action: action,
		Images: images,
	}
}

// On returns a copy of e with the given Target.
func (e Event) On(target string) Event {
	e.Target = target
	return e
}

// OnNode returns a copy of e whose Target is the node with the given ID. name may be empty.
func (e Event) OnNode(name, id string) Event {
	if name == "" {
		return e.On(id)
	}
	return e.On(name + " (" + id + ")")
}

// Because returns a copy of e with the given Reason.
func (e Event) Because(reason string) Event {
	e.Reason = reason
	return e
}

// Part returns the event for change n of a request that makes several changes. Its ID is derived from e.ID, so that
// retrying the request records each change only once.
func (e Event) Part(n int, action Action, images ...oci.Image) Event {
	if n > 0 {
		e.ID += "-" + strconv.Itoa(n)
	}
	e.Action = action
	e.Images = images
	return e
}

// Encode returns e as at most 60 KiB of JSON. It shortens long texts, and omits the images that do not fit.
func (e Event) Encode() []byte {
	for _, text := range []*string{&e.Target, &e.Hosts, &e.Reason, &e.Result, &e.Actor.User} {
		if len(*text) > maxTextBytes {
			*text = strings.ToValidUTF8((*text)[:maxTextBytes], "") + "…"
		}
	}

	for {
		raw, _ := json.Marshal(e) //nolint:errchkjson // it has only texts, numbers and recent times
		if len(raw) <= maxEventBytes || len(e.Images) == 0 {
			return raw
		}

		kept := len(e.Images) * 3 / 4
		e.Omitted += len(e.Images) - kept
		e.Images = e.Images[:kept]
	}
}
