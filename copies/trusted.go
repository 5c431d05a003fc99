package copies

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/peerid"
	"github.com/pullonce/pullonce/ring"
)

// trustedNodes reports whether the node with this ID is trusted. The others are ordinary members: an attacker may have
// taken over one of them.
type trustedNodes func(id string) bool

// ordinaryCaller returns the ID of the ordinary member that makes a call, and "" when a trusted node makes it. In a farm
// without trust it always returns "".
func (trusted trustedNodes) ordinaryCaller(ctx context.Context) string {
	if id, ok := peerid.From(ctx); ok && !trusted(id) {
		return id
	}
	return ""
}

// check fails with codes.PermissionDenied when an ordinary member makes a call.
func (trusted trustedNodes) check(ctx context.Context) error {
	if id := trusted.ordinaryCaller(ctx); id != "" {
		return status.Errorf(codes.PermissionDenied, "%.64q is not a trusted node", id)
	}
	return nil
}

// suffice reports whether this node may give up its copy of a blob, because the other nodes in holders have confirmed
// theirs. One of them must be trusted: with a join token, one attacker can be any number of ordinary members. Fewer than
// copies nodes are never enough: gossip may have removed the others from the ring by mistake.
func (trusted trustedNodes) suffice(holders []string, copies int) bool {
	return len(holders) >= copies && slices.ContainsFunc(holders, trusted)
}

// inRing returns the IDs of the trusted members of a ring.
func (trusted trustedNodes) inRing(view *ring.View) (ids []string) {
	for _, m := range view.Members() {
		if trusted(m.ID) {
			ids = append(ids, m.ID)
		}
	}
	return ids
}
