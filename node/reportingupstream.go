package node

import (
	"context"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer"
)

// A reportingUpstream reads blobs from upstreams. On an ordinary member it also makes a trusted node confirm each blob (ADR 19). Other
// nodes do not believe an ordinary member. Without the confirmation, they could not serve the blob while the upstream is down (P3).
type reportingUpstream struct {
	transfer.Upstream
	n *Node
}

// Blob implements transfer.Upstream. It reports no read for another node: that node asks for the confirmation itself. Trusted nodes
// limit the questions of this node, and a member must not use up that limit.
func (u reportingUpstream) Blob(ctx context.Context, r transfer.Reader, d oci.Digest, off, n int64) (transfer.Body, error) {
	body, err := u.Upstream.Blob(ctx, r, d, off, n)
	if err == nil && off == 0 && r.Node == "" && !u.n.isServer(u.n.id) {
		u.n.mirror.ReportLink(ctx, r.Repository, d)
	}
	return body, err
}
