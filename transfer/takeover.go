package transfer

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// resumeFrom resumes a download from the partial copies found on peers. It adopts the piece list with the most
// midstates and connects to those peers.
func (b *localBlob) resumeFrom(found []tracker.Holding) error {
	if len(b.tracker.Distrusted(b.digest)) > 0 {
		// A corrupt piece list may have spread through the swarm, so start over instead of adopting a peer's list.
		return nil
	}

	found = slices.DeleteFunc(found, func(h tracker.Holding) bool {
		if h.Restored && b.blocklist.refuted.Has(b.digest) {
			return true
		}

		mine, _ := b.content.get()
		if mine == nil || !contradicts(h.List, mine) {
			return false
		}

		// Keep the local list. If it is corrupt, the upstream download will detect that.
		b.log.Warn("ignoring a peer's partial blob because its piece checksums differ", slog.String("peer", h.Node.ID))
		return true
	})
	if len(found) == 0 {
		return nil
	}

	most := slices.MaxFunc(found, func(a, b tracker.Holding) int { return a.List.Known() - b.List.Known() })
	best := most.List
	mine, _ := b.content.get()
	isSame := mine != nil && mine.ID() == best.ID()
	if mine == nil || isSame || mine.Known() < best.Known() {
		if most.Restored && !isSame {
			b.content.restored.Store(best)
		}
		if err := b.useList(best, most.Node.ID); err != nil {
			return fmt.Errorf("resume the download using the piece checksums from %s: %w", most.Node.Label(), err)
		}
	}

	x := b.current()
	elsewhere := piece.NewBitmap(x.List.Count())
	var nodes []string
	for _, h := range found {
		nodes = append(nodes, h.Node.ID)
		if h.List.ID() != x.List.ID() || h.Node.Impaired {
			continue
		}
		for i := h.Have.Next(0); i >= 0; i = h.Have.Next(i + 1) {
			elsewhere.Set(i)
		}
	}
	x.SetPeerPieces(elsewhere)

	b.log.Info("taking over a download from another node",
		slog.Int("midstates", best.Known()), slog.Int("nodes", len(nodes)))
	x.Connect(nodes)
	return nil
}

// replacedNodes returns the nodes to notify when this node takes over the download: the current root, if any, and the
// blob's owner if the search skipped it.
func (s *blobSwarm) replacedNodes(a search.Attempt) []string {
	if !s.hasEgress() && !s.demand.IsHosted() { // a node without egress cannot take over
		return nil
	}

	var ids []string
	if owner := s.members.View().Owner(s.digest); slices.Contains(a.Excluded, owner) {
		ids = append(ids, owner)
	}
	if chain, _ := s.rootPath.chain(); len(chain) > 0 {
		ids = append(ids, chain[len(chain)-1])
	}

	return slices.DeleteFunc(slices.Compact(ids), func(id string) bool { return id == s.cfg.Self.ID })
}

// contradicts reports whether a and b have the same header but disagree on at least one midstate.
func contradicts(a, b *piece.List) bool {
	ofA, ofB := a.Midstates(1), b.Midstates(1)
	return a.ID() == b.ID() && !bytes.HasPrefix(ofA, ofB) && !bytes.HasPrefix(ofB, ofA)
}

// announceTakeOver asynchronously notifies node id that this node has taken over the download. It retries for as long
// as this node is the root, so that a frozen or partitioned node does not resume its own download after recovering.
func (s *blobSwarm) announceTakeOver(id string, outrun bool) {
	s.traffic.Takeovers.Add(1)
	request := &transferpb.TakeOverRequest{Digest: s.digest.String(), Node: s.cfg.Self.ID, Outrun: outrun}

	s.group.Go(func() {
		for {
			m, ok := s.members.Lookup(id)
			if !ok || m.State == member.Left || s.sendTakeOver(s.nodeCtx, m, request) == nil {
				return
			}
			if sleep.For(s.life.ctx, timing.Heartbeat) != nil || !s.local.isRoot() {
				return
			}
		}
	})
}

func (r *resources) sendTakeOver(ctx context.Context, to member.Member, request *transferpb.TakeOverRequest) error {
	conn, err := r.conn(to)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, timing.IdleTimeout)
	defer cancel()
	_, err = transferpb.NewTransferClient(conn).TakeOver(ctx, request)
	return err
}

// TakeOver handles a peer's notification that it has taken over the download of a blob. This node stops its own
// download and joins the peer's swarm.
func (mgr *Manager) TakeOver(ctx context.Context, q *transferpb.TakeOverRequest) (*transferpb.TakeOverReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}

	d, err := oci.ParseDigest(q.GetDigest())
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, "malformed digest")
	}

	// After a partition, this node may still consider the peer unresponsive. The search would then restart the upstream
	// download instead of waiting for the peer.
	mgr.peers.MarkAlive(q.GetNode())
	mgr.tracker.AddPartialHolder(d, q.GetNode())
	if s := mgr.find(d); s != nil {
		reader := s.reader.Load()
		if reader != nil {
			reader.stop(&search.MovedError{Node: q.GetNode()})
		}
		if reader != nil || q.GetOutrun() {
			s.rootPath.handOver(q.GetNode())
		}
	}

	if q.GetOutrun() {
		mgr.log.Warn("a much faster node has taken over a download",
			slog.String("digest", d.String()), slog.String("peer", q.GetNode()))
	}
	return &transferpb.TakeOverReply{}, nil
}
