package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An impaired node (see health) stands aside: the others treat it like a lost owner, and its successor takes over.
//
//   - It says so in gossip, because its connections may be clogged with pieces.
//   - It refuses and ends registrations, and stops reading the upstream. So two nodes never read one blob.
//   - It still pulls for its own clients. It gets no pushes, and its pieces are requested only when no others arrive.
//   - It still serves a whole blob to a node that has found no other source.

// errStandsAside goes with the MovedError of a node that stands aside. Unlike after a redirect, that node may have the blob.
var errStandsAside = errors.New("the node is impaired")

// standAside returns the error that makes tracker.AskOwner pass over a node.
func standAside(node string) error {
	return fmt.Errorf("%w: %w", errStandsAside, &tracker.MovedError{Node: node})
}

// Slowness returns a sentence for operators while this node is slow, and "" otherwise.
func (e *Engine) Slowness() string {
	if what := e.health.slowness(); what != "" {
		return "this host is slow: " + what
	}
	return ""
}

// StandsAside reports whether this node is impaired.
func (e *Engine) StandsAside() bool { return e.health.isImpaired() }

// refuses reports whether this node stands aside for the node that has sent q.
func (e *Engine) refuses(d oci.Digest, q *transferpb.RegisterRequest) bool {
	if !e.StandsAside() {
		return false
	}
	_, err := e.store.Stat(d)
	return err != nil || !q.GetLastResort()
}

// awaitStandAside blocks until this node stands aside, or ctx ends. It reports whether the former has happened.
func (s *blobSwarm) awaitStandAside(ctx context.Context) bool {
	for !s.e.StandsAside() {
		if sleep.For(ctx, ownerCheck) != nil {
			return false
		}
	}
	return true
}

// lastResortAfter is how long the upstream may send nothing before an impaired holder is preferred.
const lastResortAfter = 5 * time.Second

var errUpstreamSilent = fmt.Errorf("the upstream sends nothing: %w", oci.ErrUnavailable)

// fetchOrLastResort is fetchForReader. When that fails, or the upstream sends nothing, it gets the blob from an impaired holder.
func (s *blobSwarm) fetchOrLastResort(ctx context.Context) error {
	search, cancel := context.WithCancelCause(ctx)
	var watch sync.WaitGroup
	watch.Go(func() {
		for sleep.For(search, lastResortAfter) == nil {
			isSilent := s.reading.isActive() && time.Since(s.meter().Report().Moved) >= lastResortAfter
			if isSilent && len(s.e.tracker.LastResorts(search, s.digest)) > 0 {
				cancel(errUpstreamSilent)
			}
		}
	})
	err := s.fetchForReader(search)
	cancel(nil)
	watch.Wait()
	if err == nil || ctx.Err() != nil {
		return err
	}
	for _, m := range s.e.tracker.LastResorts(ctx, s.digest) {
		s.log.Info("no other source is left, so an impaired node is asked", slog.String("peer", m.ID), slog.Any("error", err))
		_ = (&ownerCall{s: s, owner: m, lastResort: true}).register(ctx, nil, "")
		if s.isWhole() {
			return nil
		}
	}
	return err
}

// isImpaired reports whether gossip says so of another node.
func (r *resources) isImpaired(node string) bool {
	m, _ := r.members.Lookup(node)
	return m.Impaired
}

// checkHealth acts on the health of both nodes of the registration. It returns errStandsAside when the registration must end.
func (r *registration) checkHealth() error {
	if r.x != nil && r.e.isImpaired(r.neighbour.node.ID) {
		r.x.stopPushes(r.neighbour)
	}
	r.e.health.compare(r.first.GetNode().GetId(), r.receiveRate.Load())
	if r.e.refuses(r.swarm.digest, r.first) {
		return errStandsAside
	}
	return nil
}

// stopPushes pushes nothing more to an impaired node, which would pass it on too late. The node requests its pieces instead.
func (x *exchange) stopPushes(n *neighbour) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.register.Seeder().RemoveTarget(n.handle)
	for p, cancel := range x.pushes {
		if p.Peer == n.handle {
			cancel()
		}
	}
	x.notify()
}

// noteImpaired makes a source read from the upstream the pieces of neighbours that have become impaired. Other nodes keep their
// requests, because they may have no better source yet. They also request each piece from the first healthy neighbour that gets
// it. The caller holds mu.
func (x *exchange) noteImpaired(now time.Duration) {
	if now-x.neighbours.checked < ownerCheck {
		return
	}
	x.neighbours.checked = now
	for _, n := range x.neighbours.byHandle {
		if len(n.exchanges) == 0 {
			continue
		}
		isImpaired := x.isImpaired(n.node.ID)
		x.fetcher.SetImpaired(n.handle, isImpaired)
		if !x.role.source || !isImpaired || n.impaired {
			continue
		}
		n.impaired = true
		if n.standby == nil {
			n.standby = x.fetcher.Withdraw(n.handle)
		}
	}
}
