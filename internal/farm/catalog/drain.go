package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

const (
	// drainsKey is the setting that has the slots of all nodes that drain.
	drainsKey = "drains"
	// drainPatience bounds a change of the slots: some reads and writes of the catalog.
	drainPatience = 8 * time.Second
	// forgetDrain is how long after the reservation a node that gossip has forgotten keeps its slot. A firmware update takes less.
	forgetDrain = time.Hour
	// maxBootBytes is the length of the longest boot ID that gossip accepts.
	maxBootBytes = 64
	// MaxUnavailable is the largest number of nodes that may drain at the same time.
	MaxUnavailable = 1000
)

// ErrOldRelease means that a node cannot drain because it, or the trusted node that it asks, runs a release without drains.
var ErrOldRelease = errors.New("runs an older release that cannot drain nodes: upgrade it first")

// A DrainLimitError means that a node may not drain now, because others have all slots.
type DrainLimitError struct {
	Nodes []string // that have the slots
	Limit int
}

func (e *DrainLimitError) Error() string {
	return fmt.Sprintf("out of service already: %s; this farm allows %d at a time", strings.Join(e.Nodes, ", "), e.Limit)
}

// ReserveDrain reserves one of the slots that limit how many nodes drain at the same time. boot is the node's boot ID. The
// slot is free again when the node is active after its next start, and after ReleaseDrain. A host that is gone from the farm
// loses it an hour after the call. A node that has a slot keeps it.
//
// The error is a *DrainLimitError when no slot is free, and ErrNoQuorum when the catalog cannot be changed. It is oci.ErrDenied
// when this node is not trusted and node is another one. An ordinary member asks a voter, which may be too old (ErrOldRelease).
func (c *Catalog) ReserveDrain(ctx context.Context, node, boot string) error {
	return c.changeSlot(ctx, &catalogpb.ReserveDrainRequest{Node: node, Boot: boot})
}

// ReleaseDrain releases the slot of a node. It does nothing when the node has none. It fails as ReserveDrain does.
func (c *Catalog) ReleaseDrain(ctx context.Context, node string) error {
	return c.changeSlot(ctx, &catalogpb.ReserveDrainRequest{Node: node})
}

// changeSlot reserves a drain slot for the node in q, or releases the slot when q has no boot ID. It also frees slots that are no
// longer needed. A node that is not trusted asks a voter to do this. changeSlot fails with a *DrainLimitError when no slot is
// free, and otherwise as ReserveDrain does.
func (c *Catalog) changeSlot(ctx context.Context, q *catalogpb.ReserveDrainRequest) error {
	ctx, cancel := context.WithTimeout(ctx, drainPatience)
	defer cancel()
	if !c.parts.Trusted(c.cfg.Node) {
		return c.askForDrain(ctx, q)
	}
	now, err := c.Now(ctx)
	if err != nil {
		return err
	}
	return c.changeDrains(ctx, func(d *catalogpb.Drains) error {
		d.Slots = slices.DeleteFunc(d.GetSlots(), func(s *catalogpb.DrainSlot) bool {
			m, _ := c.parts.Farm.Member(s.GetNode())
			return !isOutOfService(s, m, now) || q.GetBoot() == "" && s.GetNode() == q.GetNode()
		})
		if q.GetBoot() == "" {
			return nil
		}
		return reserveSlot(d, &catalogpb.DrainSlot{Node: q.GetNode(), Boot: q.GetBoot(), Since: now.UnixNano()})
	})
}

// reserveSlot adds slot to d. If the node already has a slot, reserveSlot only updates that slot's boot ID. Otherwise
// it fails with a *DrainLimitError when d has reached its limit, which is 1 by default.
func reserveSlot(d *catalogpb.Drains, slot *catalogpb.DrainSlot) error {
	full := &DrainLimitError{Limit: int(cmp.Or(d.GetLimit(), 1))}
	for _, s := range d.GetSlots() {
		if s.GetNode() == slot.GetNode() {
			s.Boot = slot.GetBoot()
			return nil
		}
		full.Nodes = append(full.Nodes, s.GetNode())
	}
	if len(full.Nodes) >= full.Limit {
		return full
	}
	d.Slots = append(d.GetSlots(), slot)
	return nil
}

// isOutOfService reports whether a node still needs its slot. m is the node as gossip knows it, or zero.
func isOutOfService(s *catalogpb.DrainSlot, m member.Member, now time.Time) bool {
	switch m.State {
	case member.Active:
		return m.BootID == s.GetBoot() // it has not announced its drain yet
	case "":
		return now.Sub(time.Unix(0, s.GetSince())) < forgetDrain
	}
	return true
}

// changeDrains reads the setting with the slots, lets edit modify it, and writes it back if it differs. After a concurrent change
// or an uncertain write it starts again, so it may call edit more than once. It fails with the error of edit, with ErrNoQuorum,
// and with oci.ErrDenied when this node is not trusted.
func (c *Catalog) changeDrains(ctx context.Context, edit func(*catalogpb.Drains) error) error {
	for {
		d, index, err := c.drains(ctx)
		if err != nil {
			return err
		}
		before := proto.Clone(d)
		if err := edit(d); err != nil || proto.Equal(before, d) {
			return err
		}
		value, err := proto.Marshal(d)
		if err != nil {
			return fmt.Errorf("encode the nodes that drain: %w", err)
		}
		r, err := c.Apply(ctx, "", SwapSetting{Key: drainsKey, Value: value, IfIndex: index})
		if err = errors.Join(err, r.Err); !errors.Is(err, ErrChanged) && !errors.Is(err, ErrUncertain) {
			return err
		}
	}
}

// drains reads the drain slots and their limit from the leader, with the log index of their last change. Without that setting, d
// is empty and index is 0. It fails without a quorum, on a node that is not trusted, and when the setting cannot be decoded.
func (c *Catalog) drains(ctx context.Context) (d *catalogpb.Drains, index uint64, err error) {
	raw, index, err := c.SettingAt(ctx, drainsKey, false)
	if err != nil {
		return nil, 0, err
	}
	d = &catalogpb.Drains{}
	if err := proto.Unmarshal(raw, d); err != nil {
		return nil, 0, fmt.Errorf("decode the nodes that drain: %w", err)
	}
	return d, index, nil
}

// MaxUnavailable returns how many nodes of the farm may drain at the same time. The error is ErrNoQuorum without a quorum, and
// oci.ErrDenied when this node is not trusted.
func (c *Catalog) MaxUnavailable(ctx context.Context) (int, error) {
	d, _, err := c.drains(ctx)
	return int(cmp.Or(d.GetLimit(), 1)), err
}

// SetMaxUnavailable sets how many nodes of the farm may drain at the same time, from 1 to MaxUnavailable. It fails as
// MaxUnavailable does.
func (c *Catalog) SetMaxUnavailable(ctx context.Context, nodes int) error {
	return c.changeDrains(ctx, func(d *catalogpb.Drains) error {
		d.Limit = uint32(min(max(nodes, 1), MaxUnavailable))
		return nil
	})
}

// askForDrain sends a request for a slot to the voters in turn, until one answers. It fails as ReserveDrain does.
func (c *Catalog) askForDrain(ctx context.Context, q *catalogpb.ReserveDrainRequest) error {
	tooOld := false
	err := c.atAnyVoter(ctx, func(ctx context.Context, client catalogpb.CatalogClient, _ string) (*catalogpb.Redirect, error) {
		reply, err := client.ReserveDrain(ctx, q)
		tooOld = tooOld || status.Code(err) == codes.Unimplemented
		if err != nil {
			return nil, callError(err, errNotLeader)
		}
		return nil, limitError(reply.GetLimit())
	})
	if tooOld && errors.Is(err, ErrNoQuorum) {
		return fmt.Errorf("a voter %w", ErrOldRelease)
	}
	return err
}

// limitError converts a reply to a *DrainLimitError, or to nil when a slot was free.
func limitError(l *catalogpb.DrainLimit) error {
	if l == nil {
		return nil
	}
	return &DrainLimitError{Nodes: l.GetNodes(), Limit: int(l.GetLimit())}
}

// ReserveDrain changes the slot of a node for a member that cannot write to the catalog itself. The reply says which nodes have
// all slots, if none is free. It fails with code PermissionDenied when the caller is not trusted and asks for another node, and
// with code Unavailable when this node cannot change the catalog. It also fails for a boot ID that is too long, and as limitMember does.
func (s *server) ReserveDrain(ctx context.Context, p *catalogpb.ReserveDrainRequest) (*catalogpb.ReserveDrainReply, error) {
	if untrusted := s.catalog.checkTrusted(ctx); untrusted != nil {
		if err := peerid.Check(ctx, p.GetNode()); err != nil {
			return nil, err
		}
	}
	if err := s.catalog.limitMember(ctx, proto.Size(p)); err != nil {
		return nil, err
	}
	if len(p.GetBoot()) > maxBootBytes {
		return nil, status.Error(codes.InvalidArgument, "the boot ID is too long")
	}
	if !s.catalog.parts.Trusted(s.catalog.cfg.Node) {
		return nil, status.Error(codes.Unavailable, "this node is not trusted")
	}
	limit, err := wireLimit(s.catalog.changeSlot(ctx, p))
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &catalogpb.ReserveDrainReply{Limit: limit}, nil
}

// wireLimit converts a *DrainLimitError for a reply, and returns any other error unchanged.
func wireLimit(err error) (*catalogpb.DrainLimit, error) {
	if full, ok := errors.AsType[*DrainLimitError](err); ok {
		return &catalogpb.DrainLimit{Nodes: full.Nodes, Limit: uint32(full.Limit)}, nil
	}
	return nil, err
}

// DrainNode tells another node to drain or, with cancel, to be active again. It waits for the reply, but not for the end of the drain.
// waiting describes the work that is left before the host can be switched off, or is "". The error is a *DrainLimitError when no slot
// is free, oci.ErrDenied when this node is not trusted, or ErrOldRelease. DrainNode also fails when the node does not answer or has
// no quorum.
func (c *Catalog) DrainNode(ctx context.Context, node string, cancel bool) (waiting string, err error) {
	ctx, stop := context.WithTimeout(ctx, 2*drainPatience)
	defer stop()
	client, err := c.members.clientOfAny(node)
	if err != nil {
		return "", err
	}
	reply, err := client.Drain(ctx, &catalogpb.DrainRequest{Cancel: cancel})
	if status.Code(err) == codes.Unimplemented {
		return "", fmt.Errorf("%s %w", node, ErrOldRelease)
	}
	if err != nil {
		return "", cmp.Or(refusalOf(err), fmt.Errorf("ask %s: %s", node, status.Convert(err).Message()))
	}
	return reply.GetWaiting(), limitError(reply.GetLimit())
}

// Drain takes this node out of service for a trusted node, or puts it back. It fails with code PermissionDenied for any other
// caller, and when Parts.Drain fails. Lack of a free drain slot is no error: the reply then names the nodes that have the slots.
func (s *server) Drain(ctx context.Context, p *catalogpb.DrainRequest) (*catalogpb.DrainReply, error) {
	if err := s.catalog.checkTrusted(ctx); err != nil {
		return nil, err
	}
	waiting, err := s.catalog.parts.Drain(ctx, p.GetCancel())
	limit, err := wireLimit(err)
	return &catalogpb.DrainReply{Waiting: waiting, Limit: limit}, wireError(err)
}

// IsVoter reports whether this node keeps a replica that votes.
func (c *Catalog) IsVoter() bool {
	r := c.local.current()
	return r != nil && r.votes()
}

// StepDown transfers the leadership to another voter if this node leads. Call it before the node stops answering calls, so that
// writes of other nodes do not wait for an election. It returns when the transfer has ended or failed.
func (c *Catalog) StepDown() {
	if r := c.local.current(); r != nil {
		r.stepDown()
	}
}
