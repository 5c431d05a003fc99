package replicas

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/peerid"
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

// count returns how many of the nodes are trusted.
func (trusted trustedNodes) count(ids []string) (n int) {
	for _, id := range ids {
		if trusted(id) {
			n++
		}
	}
	return n
}

// additional returns how many more trusted nodes must keep a blob, so that minCopies of its replicas are on trusted nodes. replicas has
// the IDs of the blob's replica nodes. eligible reports whether a node is trusted and not among them. Ordinary members do not count,
// because one attacker with a join token can be any number of them.
func (trusted trustedNodes) additional(replicas []string, minCopies int) (n int, eligible func(id string) bool) {
	return max(0, minCopies-trusted.count(replicas)), func(id string) bool { return trusted(id) && !slices.Contains(replicas, id) }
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
