package trust

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

const (
	syncTimeout  = 5 * time.Second // per revocation exchange
	syncInterval = time.Second     // delay between exchanges while hashes differ
	// parallelSyncs is how many members a server notifies concurrently of a new revocation.
	parallelSyncs = 32
)

// RevokeNode permanently revokes an agent, without requiring a quorum. It notifies all live members and returns how
// many were unreachable; they receive the revocation later. On an agent, RevokeNode returns ErrNotServer.
func (t *Trust) RevokeNode(ctx context.Context, id string) (missed int, err error) {
	return t.revoke(ctx, entry{node: id})
}

// RevokeToken is like RevokeNode, but revokes an agent token and every agent that enrolled with it.
func (t *Trust) RevokeToken(ctx context.Context, id string) (missed int, err error) {
	return t.revoke(ctx, entry{token: id})
}

// revoke signs e, applies it locally and sends it to all live members. It returns the number of unreachable members.
func (t *Trust) revoke(ctx context.Context, e entry) (int, error) {
	if t.issuer == nil {
		return 0, ErrNotServer
	}
	if e == (entry{}) {
		return 0, errors.New("specify the ID of the node or token to revoke")
	}

	signed, err := t.current().issuer.sign(e)
	if err != nil {
		return 0, err
	}
	if err := t.merge(signed); err != nil {
		return 0, err
	}
	return t.syncAll(ctx, t.outOfSyncMembers()), nil
}

// syncAll exchanges revocations with the members, and returns how many were unreachable.
func (t *Trust) syncAll(ctx context.Context, members []member.Member) int {
	var missed atomic.Int64
	var syncs errgroup.Group
	syncs.SetLimit(parallelSyncs)
	for _, m := range members {
		syncs.Go(func() error {
			if t.syncWith(ctx, m) != nil {
				missed.Add(1)
			}
			return nil
		})
	}

	_ = syncs.Wait()
	return int(missed.Load())
}

// Revoked returns the ids of the revoked nodes and tokens, sorted.
func (t *Trust) Revoked() (nodes, tokens []string) {
	for _, e := range t.revocations.list().Entries {
		if e.Node != "" {
			nodes = append(nodes, e.Node)
		} else if !(entry{token: e.Token}).isFinishing() {
			tokens = append(tokens, e.Token)
		}
	}
	return nodes, tokens
}

// Blocks reports whether gossip must ignore m because it is revoked. An attacker can evade this check by gossiping a
// false role or token, but is still rejected at the peer port, which verifies certificates.
func (t *Trust) Blocks(m member.Member) bool {
	return t.revocations.excludes(principal{ID: m.ID, Server: m.Server, token: m.Token})
}

// RevocationsHash identifies the set of revocations. Nodes announce it in gossip.
func (t *Trust) RevocationsHash() uint64 { return t.revocations.sum() }

// Revocations returns all revocations, for a backup.
func (t *Trust) Revocations() []byte {
	raw, _ := proto.Marshal(t.revocations.list()) // cannot fail: the strings were valid when added
	return raw
}

// MergeRevocations merges a list returned by Revocations. A list from another farm is ignored, so that a backup can
// still be restored after the farm's tokens have been replaced.
func (t *Trust) MergeRevocations(raw []byte) error {
	var list trustpb.Revocations
	if err := proto.Unmarshal(raw, &list); err != nil {
		return fmt.Errorf("read revocations: %w", err)
	}
	if err := t.merge(&list); !errors.Is(err, errForeignRevocations) {
		return err
	}
	return nil
}

// merge adds revocations and closes any connections to the revoked nodes. The revocations take effect even if they
// cannot be saved.
func (t *Trust) merge(list *trustpb.Revocations) error { return t.update(nil, nil, list) }

// loadRevocations reads the stored revocations. A node without a certificate ignores them, because it receives all
// revocations when it joins.
func (t *Trust) loadRevocations() error {
	raw, err := readState(t.cfg.Dir, revocationsFile)
	if err != nil || t.current().ca == nil {
		return err
	}

	var list trustpb.Revocations
	if err := proto.Unmarshal(raw, &list); err != nil {
		return corruptFileError(t.cfg.Dir, revocationsFile, err)
	}

	// Ignore a list from another farm. One can be left behind if the operator deletes the identity and changes the
	// token. If the node has retired a CA, however, the list is from that CA, and the node has missed the finish.
	_, err = t.apply(nil, nil, &list)
	isForeign := errors.Is(err, errForeignRevocations)
	if err != nil && !isForeign {
		return err
	}
	if isForeign && len(t.identity.Retired) > 0 {
		t.revocations.setFormer(&list)
	}

	if t.rotation.finished.Load() { // the node may have crashed before it saved its identity
		t.identity = t.currentIdentity()
	}
	return nil
}

// MembersChanged notifies Run that the member list has changed, so that it compares revocation hashes again. It does
// not block.
func (t *Trust) MembersChanged() {
	chans.Notify(t.membersChanged)
}

// syncRevocations keeps this node's revocations in sync until ctx is done. While any members announce a different hash,
// it exchanges lists with them one at a time.
func (t *Trust) syncRevocations(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.membersChanged:
		}

		others := t.outOfSyncMembers()
		if len(others) == 0 {
			continue
		}

		m := others[rand.IntN(len(others))]
		if err := t.syncWith(ctx, m); err != nil {
			t.log.LogAttrs(ctx, slog.LevelDebug, "cannot exchange revocations", slog.String("member", m.ID),
				slog.Any("error", err))
		}

		_ = sleep.For(ctx, syncInterval)
		t.MembersChanged()
	}
}

func (t *Trust) outOfSyncMembers() []member.Member {
	own := t.revocations.sum()
	return slices.DeleteFunc(t.deps.Others(func(m *member.Member) bool { return m.Revocations != own }), t.Blocks)
}

// syncWith sends this node's revocations to m and merges the revocations in the reply.
func (t *Trust) syncWith(ctx context.Context, m member.Member) error {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()

	conn, err := t.deps.Conn(m.PeerAddr)
	if err != nil {
		return err
	}

	// Wait for the connection, because the member may have just restarted.
	theirs, err := trustpb.NewTrustClient(conn).Sync(ctx, t.revocations.list(), grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	return t.merge(theirs)
}

// Register registers the gRPC service that members use to exchange revocations.
func (t *Trust) Register(s grpc.ServiceRegistrar) { trustpb.RegisterTrustServer(s, service{trust: t}) }

type service struct {
	trustpb.UnimplementedTrustServer
	trust *Trust
}

// Sync implements trustpb.TrustServer.
func (s service) Sync(_ context.Context, theirs *trustpb.Revocations) (*trustpb.Revocations, error) {
	if err := s.trust.merge(theirs); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	return s.trust.revocations.list(), nil
}
