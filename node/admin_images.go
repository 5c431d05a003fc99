package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// publicCheckTimeout is how long a request waits for the servers to report which hosted repositories are public.
const publicCheckTimeout = 500 * time.Millisecond

// RunImageCommand implements adminserver.Images.
func (o adminBackend) RunImageCommand(
	ctx context.Context, c imageapi.Command, q imageapi.Request,
) (imageapi.Result, error) {
	op := o.n.operator
	commands := map[imageapi.Command]func(context.Context, imageapi.Request) (imageapi.Result, error){
		imageapi.Warm:         op.Warm,
		imageapi.Progress:     op.Progress,
		imageapi.Report:       op.Report,
		imageapi.SetPin:       op.Pin,
		imageapi.Unpin:        op.Unpin,
		imageapi.List:         o.listImages,
		imageapi.Inspect:      op.Inspect,
		imageapi.History:      op.History,
		imageapi.Previous:     op.Previous,
		imageapi.Retag:        op.Retag,
		imageapi.Remove:       o.removeImage,
		imageapi.ListDeleted:  op.ListDeleted,
		imageapi.Restore:      op.Restore,
		imageapi.Erase:        op.Erase,
		imageapi.EraseDeleted: op.EraseDeleted,
		imageapi.SetBlock:     op.Block,
		imageapi.Unblock:      op.Unblock,
		imageapi.ReleaseHolds: op.ReleaseHolds,
		imageapi.SetKeep:      op.Keep,
		imageapi.Unkeep:       op.Unkeep,
	}

	result, err := commands[c](ctx, q)
	return result, o.imageError(err)
}

// listImages lists the farm's images. If hosts are expected to come and go, it reports gone members separately from
// failures, unless no other member responded: this node may then be partitioned.
//
// Commands that change pins or blocks must not do the same, because a gone host may be partitioned and still serving.
func (o adminBackend) listImages(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	result, err := o.n.operator.List(ctx, q)
	if err != nil || !o.n.cfg.Hosts.ExpectsChurn() {
		return result, err
	}

	others := map[string]member.State{}
	for _, m := range o.Members() {
		if m.ID != o.n.id && m.State != member.Left {
			others[m.ID] = m.State
		}
	}
	if len(result.Failed) >= len(others) {
		return result, nil
	}

	var failed []imageapi.Host
	for _, h := range result.Failed {
		if others[h.ID] == member.Gone {
			result.Gone = append(result.Gone, h)
		} else {
			failed = append(failed, h)
		}
	}
	result.Failed = failed
	return result, nil
}

// removeImage removes an image. For a cached image, the failures include the hosts that only the catalog knows, such as
// those that stayed off after a power failure. Unlike a pin or a block, a removal does not reach them when they return.
func (o adminBackend) removeImage(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	result, err := o.n.operator.Remove(ctx, q)
	isCached := func(i imageapi.Image) bool { return i.Kind == imageapi.Cached }
	if err != nil || !slices.ContainsFunc(result.Images, isCached) {
		return result, err
	}

	missing, _ := o.n.hosts.Missing(ctx) // the image has been removed, even if this list is unavailable
	for _, m := range missing {
		if _, isMember := o.n.gossip.Member(m.ID); !isMember {
			result.Failed = append(result.Failed, imageapi.Host{ID: m.ID, Error: "the node is offline"})
		}
	}
	return result, nil
}

func (o adminBackend) imageError(err error) error {
	if errors.Is(err, adminapi.ErrInvalid) {
		return err
	}
	if errors.Is(err, oci.ErrDenied) || errors.Is(err, oci.ErrUnsupported) { // rejected by an upstream or a block rule
		return fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
	}
	return o.adminError(err)
}

// EngineOrders implements adminserver.Images.
func (o adminBackend) EngineOrders(ctx context.Context, r p2pengineapi.Report) p2pengineapi.Orders {
	o.n.announceFastStart(r)
	return o.n.rollout.EngineOrders(ctx, r)
}

// isPublicImage reports whether an anonymous client on this host could pull the image, according to the farm's records.
// It may query the servers, but never contacts an upstream.
func (n *Node) isPublicImage(ctx context.Context, image oci.Image) bool {
	if n.hosted.Hosts(image.Repository) {
		return adminBackend{n}.knownPublic(ctx, image.Repository)
	}
	return n.mirror.Images().WasOpen(ctx, image.Repository, image.Digest)
}

// Pins implements adminserver.Farm.
func (o adminBackend) Pins(ctx context.Context, private bool) (pins []imageapi.Pin, hidden int) {
	ctx, cancel := context.WithTimeout(ctx, publicCheckTimeout)
	defer cancel()
	isExpired := func(p imageapi.Pin) bool { return !p.Until.IsZero() && time.Now().After(p.Until) }
	former, _ := o.n.pins.FormerRules()
	all := append(o.n.rollout.KnownPins(), former...)
	all = slices.DeleteFunc(all, isExpired) // an idle node may still list expired pins
	pins = slices.DeleteFunc(all, func(p imageapi.Pin) bool {
		return !private && !o.knownPublic(ctx, p.Name.Repository)
	})
	return pins, len(all) - len(pins)
}

// FormerBlocks implements adminserver.Backend.
func (o adminBackend) FormerBlocks() []imageapi.Block {
	_, blocks := o.n.pins.FormerRules()
	return blocks
}

// knownPublic reports whether an anonymous client on this host may pull from repo. It never contacts an upstream, and
// returns false if the answer is unknown.
func (o adminBackend) knownPublic(ctx context.Context, repo oci.Repository) bool {
	if !o.n.hosted.Hosts(repo) {
		return o.n.mirror.KnownPublic(repo)
	}
	pull := auth.Request{Caller: auth.Caller{Local: true}, Repository: repo, Action: auth.Read}
	return o.n.policy.Allow(ctx, pull) == nil
}

// Pulls implements adminserver.Pulls.
func (o adminBackend) Pulls(ctx context.Context, id string, q pulls.Query) ([]pulls.Pull, error) {
	if id == o.n.id {
		return o.localPulls(ctx, q), nil
	}

	m, ok := o.n.gossip.Member(id)
	if !ok {
		return nil, fmt.Errorf("node %q: %w", id, adminapi.ErrUnknownID)
	}

	q.Private = q.Private && o.n.server // only servers may see other hosts' private image names
	var list []pulls.Pull
	raw, err := o.n.network.Pulls(ctx, m, q)
	if err == nil {
		err = peers.DecodeReport(raw, &list)
	}
	if err != nil {
		return nil, shortError(ctx, o.n.cfg.Network, m.PeerAddr, err)
	}

	return list[:min(len(list), pulls.MaxHistory)], nil
}

func (o adminBackend) localPulls(ctx context.Context, q pulls.Query) []pulls.Pull {
	ctx, cancel := context.WithTimeout(ctx, publicCheckTimeout)
	defer cancel()
	return o.n.pulls.List(q, func(repo oci.Repository) bool { return o.knownPublic(ctx, repo) })
}

// pullsJSON returns this host's pull history as JSON, in response to a request from another member.
func (o adminBackend) pullsJSON(ctx context.Context, q pulls.Query) ([]byte, error) {
	return json.Marshal(o.localPulls(ctx, q))
}
