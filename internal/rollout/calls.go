package rollout

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A call describes a method of the Rollout gRPC service. Q is the request type and R is the reply type.
type call[Q, R proto.Message] struct {
	method  string
	handle  func(*server, context.Context, Q) (R, error)
	timeout time.Duration
}

func newCall[Q, R proto.Message](
	name string, handle func(*server, context.Context, Q) (R, error), timeout time.Duration,
) call[Q, R] {
	return call[Q, R]{"/" + rolloutpb.Rollout_ServiceDesc.ServiceName + "/" + name, handle, timeout}
}

// The RPCs are documented in rollout.proto. The role table in package peers determines who may call them.
var (
	callCheck        = newCall("Check", (*server).Check, time.Minute)
	callProgress     = newCall("Progress", (*server).Progress, 5*time.Second)
	callSync         = newCall("Sync", (*server).Sync, time.Minute)
	callResolve      = newCall("Resolve", (*server).Resolve, time.Minute)
	callLastKnown    = newCall("LastKnown", (*server).LastKnown, 5*time.Second)
	callListStored   = newCall("ListStored", (*server).ListStored, 30*time.Second)
	callListTagged   = newCall("ListTagged", (*server).ListTagged, 30*time.Second)
	callWatch        = newCall("Watch", (*server).Watch, 2*time.Second)
	callDeployments  = newCall("Deployments", (*server).Deployments, 2*time.Second)
	callRemoveCached = newCall("RemoveCached", (*server).RemoveCached, time.Minute)
	callUnlink       = newCall("Unlink", (*server).Unlink, 10*time.Second)
	callChange       = newCall("Change", (*server).Change, time.Minute)
	callListHosted   = newCall("ListHosted", (*server).ListHosted, time.Minute)
	callRetain       = newCall("Retain", (*server).Retain, 10*time.Minute)
	callSlot         = newCall("Slot", (*server).Slot, 2*slotWait)
	callRunning      = newCall("Running", (*server).Running, time.Minute)
	callRemovalLog   = newCall("RemovalLog", (*server).RemovalLog, 10*time.Second)
)

const (
	// gatherTimeout is how long invokeAll waits for forwarded calls before it calls the remaining members directly.
	gatherTimeout = 2 * time.Second
	// maxReplyFields limits the number of fields in a reply, including nested fields and list elements. A size limit is
	// not enough, because a two-byte element can occupy a hundred bytes once decoded.
	maxReplyFields = 1 << 18
)

var (
	errGone       = errors.New("the node is offline")
	errNoResponse = errors.New("the node is not responding")
)

// A client makes calls to members, including this node. Use it through invoke, invokeAll and invokeLeader.
type client struct {
	*env
	follower *follower
	local    *server
}

// invoke makes a call to one member. It returns errGone if the member is not alive, errNoResponse if it cannot be
// reached in time, and otherwise the member's own error.
func invoke[Q, R proto.Message](ctx context.Context, cl *client, m member.Member, c call[Q, R], q Q) (r R, _ error) {
	ctx, cancel := cl.deps.Peers.Latency.WithTimeout(ctx, c.timeout)
	defer cancel()

	if m.ID == cl.deps.Members.Self().ID {
		// Clear any peer information in ctx, so that the handler treats this node as the caller.
		return c.handle(cl.local, peer.NewContext(ctx, &peer.Peer{}), q)
	}

	if !m.Alive() {
		return r, errGone
	}
	conn, err := cl.deps.Peers.Conn(m.PeerAddr)
	if err != nil {
		return r, err
	}

	encoded := &emptypb.Empty{}
	err = cl.deps.Peers.Watch(ctx, m, func(ctx context.Context) error {
		// Wait for the connection to become ready, in case the member has just restarted.
		return peerid.Bind(conn, m.ID).Invoke(ctx, c.method, q, encoded, grpc.WaitForReady(true))
	})
	if err != nil {
		return r, fromStatus(err)
	}

	return unmarshalReply[R](encoded)
}

// unmarshalReply decodes a reply, or returns an error if it exceeds maxReplyFields. The argument holds the raw reply as
// unknown fields, so that the limit can be checked before decoding allocates memory.
func unmarshalReply[R proto.Message](encoded *emptypb.Empty) (none R, _ error) {
	raw := encoded.ProtoReflect().GetUnknown()
	if countFields(raw, none.ProtoReflect().Descriptor()) > maxReplyFields {
		return none, errors.New("the reply from another node is too large")
	}
	r := none.ProtoReflect().New().Interface().(R)
	if err := proto.Unmarshal(raw, r); err != nil {
		return none, err
	}
	return r, nil
}

// countFields counts the fields in an encoded message, including nested messages. Like proto.Unmarshal, it stops at the
// first malformed field. The recursion is bounded because no reply type is recursive.
func countFields(raw []byte, message protoreflect.MessageDescriptor) (count int) {
	for ; len(raw) > 0; count++ {
		number, kind, size := protowire.ConsumeField(raw)
		if size < 0 {
			break
		}

		field := message.Fields().ByNumber(number)
		if field != nil && field.Message() != nil && kind == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(raw)
			nested, _ := protowire.ConsumeBytes(raw[tagSize:])
			count += countFields(nested, field.Message())
		}

		raw = raw[size:]
	}
	return count
}

// An outcome is the result of a call to one member. If err is set, reply may be nil.
type outcome[R any] struct {
	member member.Member
	reply  R
	err    error
}

// invokeAll calls all the given members and returns their outcomes in the same order. In a large farm, it fans the call
// out through other members if the method allows forwarding; see peers.Gather.
func invokeAll[Q, R proto.Message](
	ctx context.Context, cl *client, members []member.Member, c call[Q, R], q Q,
) []outcome[R] {
	gathering, cancel := cl.deps.Peers.Latency.WithTimeout(ctx, gatherTimeout)
	gathered := peers.Gather[emptypb.Empty](gathering, cl.deps.Peers, members, c.method, q)
	cancel()

	outcomes := make([]outcome[R], len(members))
	var g errgroup.Group
	g.SetLimit(peers.MaxParallel)
	for i, m := range members {
		g.Go(func() error {
			if encoded, ok := gathered[m.ID]; ok {
				if r, err := unmarshalReply[R](encoded); err == nil {
					outcomes[i] = outcome[R]{m, r, nil}
					return nil
				}
			}

			r, err := invoke(ctx, cl, m, c, q)
			outcomes[i] = outcome[R]{m, r, err}
			return nil
		})
	}

	_ = g.Wait() // errors are in outcomes
	return outcomes
}

// invokeLeader calls the catalog leader. It retries up to twice if the leader is changing or unreachable.
func invokeLeader[Q, R proto.Message](ctx context.Context, cl *client, c call[Q, R], q Q) (r R, err error) {
	for attempt := 1; ; attempt++ {
		// Only a leader reports the index, so this blocks until any election in progress has finished.
		if _, err := cl.deps.Catalog.Index(ctx); err != nil {
			return r, err
		}
		if err := cl.follower.fresh(ctx).err; err != nil {
			return r, err
		}

		leaderID := cl.deps.Catalog.Status().Leader
		members := cl.deps.Members.Members()
		err = errGone
		if i := slices.IndexFunc(members, func(m member.Member) bool { return m.ID == leaderID }); i >= 0 {
			call, cancel := cl.deps.Catalog.UntilReplaced(ctx, leaderID)
			r, err = invoke(call, cl, members[i], c, q)
			cancel()
		}

		if errors.Is(err, errGone) || errors.Is(err, errNoResponse) {
			err = fmt.Errorf("%w: the catalog leader %w", catalog.ErrNoQuorum, err)
		}
		if !errors.Is(err, catalog.ErrNoQuorum) || attempt == 3 || sleep.For(ctx, time.Second) != nil {
			return r, err
		}
	}
}

func failures[R any](outcomes []outcome[R]) (failed []imageapi.Host) {
	for _, o := range outcomes {
		if o.err != nil {
			failed = append(failed, imageapi.Host{ID: o.member.ID, Error: errorText(o.err)})
		}
	}
	return failed
}

// engines returns the members' engine reports, sorted by node ID.
func engines[R interface{ GetEngine() *rolloutpb.Engine }](outcomes []outcome[R]) (known []imageapi.Engine) {
	for _, o := range outcomes {
		if e := decodeEngine(o.reply.GetEngine()); e.IsKnown() {
			e.ID = o.member.ID
			known = append(known, e)
		}
	}
	slices.SortFunc(known, func(a, b imageapi.Engine) int { return strings.Compare(a.ID, b.ID) })
	return known
}

// errorCodes maps sentinel errors to gRPC codes, so that errors.Is works across nodes.
var errorCodes = []struct {
	err  error
	code codes.Code
}{
	{imageapi.ErrNotServer, codes.PermissionDenied},
	{imageapi.ErrRefused, codes.FailedPrecondition},
	{oci.ErrDenied, codes.FailedPrecondition},
	{oci.ErrNotFound, codes.NotFound},
	{catalog.ErrNoQuorum, codes.Aborted},
}

func toStatus(err error) error {
	for _, known := range errorCodes {
		if errors.Is(err, known.err) {
			return status.Error(known.code, err.Error())
		}
	}

	// Pass through gRPC errors from the role check and the codec. Avoid errors.As here, because a wrapped gRPC error
	// comes from a nested call and its code does not apply to this call.
	if _, isStatus := err.(interface{ GRPCStatus() *status.Status }); isStatus || err == nil {
		return err
	}
	return status.Error(codes.Unknown, err.Error())
}

// fromStatus converts a gRPC error into an error that operators can read.
func fromStatus(err error) error {
	s := status.Convert(err)
	if errors.Is(err, peers.ErrUnresponsive) ||
		slices.Contains([]codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled}, s.Code()) {
		return errNoResponse
	}

	e := &remoteError{text: fmt.Sprintf("%.500s", s.Message())}
	for _, known := range slices.Backward(errorCodes) {
		if known.code == s.Code() {
			e.kind = known.err
		}
	}
	return e
}

// A remoteError is an error from another node. It wraps the corresponding sentinel in errorCodes, if any.
type remoteError struct {
	kind error
	text string
}

func (e *remoteError) Error() string { return e.text }
func (e *remoteError) Unwrap() error { return e.kind }
