package rollout

import (
	"context"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// The server that accepts a command creates its event, and sends it to the leader as a template. The leader adds the
// images, and stores it together with the change. A retried request therefore records nothing twice.

// newEvent returns the template for a change of the given kind. Its Action is empty if the kind is only a step of
// another command, or if package hosted records it.
func newEvent(ctx context.Context, kind rolloutpb.ChangeRequest_Kind) audit.Event {
	return audit.New(ctx, map[rolloutpb.ChangeRequest_Kind]audit.Action{
		changePin:     audit.Pin,
		changeUnpin:   audit.Unpin,
		changeKeep:    audit.Keep,
		changeUnkeep:  audit.Unkeep,
		changeBlock:   audit.Block,
		changeUnblock: audit.Unblock,
	}[kind])
}

// recorded returns do with the event for image, which is number n of q.Images.
func (q change) recorded(do catalog.Action, n int, image oci.Image) catalog.Action {
	if q.Event.Action == "" {
		return do
	}

	e := q.Event.Part(n, q.Event.Action, image)
	e.Hosts = q.Hosts.Text
	if until := q.expiry(); !until.IsZero() {
		e.Reason = "until " + until.Format(time.RFC3339)
	}
	return catalog.WithEvent(do, e)
}

// recordedBlock returns do with the event for q.Block, unless q.Event has its own target.
func (q change) recordedBlock(do catalog.Action) catalog.Action {
	e := q.Event
	if e.Target == "" {
		e = e.On(q.Block.Digest.String())
		if q.Block.Name != (oci.Image{}) {
			e.Images = []oci.Image{q.Block.Name.At(q.Block.Digest)}
		}
	}
	if e.Action == audit.Block {
		e.Reason = q.Block.Reason
	}
	return catalog.WithEvent(do, e)
}
