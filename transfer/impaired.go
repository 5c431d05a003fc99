package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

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

// Slowness returns a sentence for operators while this node is so slow that others do its work, and "" otherwise.
func (e *Engine) Slowness() string {
	if what := e.health.slowness(); what != "" {
		return "this host is slow, and other nodes do its work: " + what
	}
	return ""
}

// StandsAside reports whether this node is impaired, and another one can own the blob.
func (e *Engine) StandsAside(d oci.Digest) bool {
	if !e.health.isImpaired() {
		return false
	}
	return tracker.Owner(e.members.View(), d.String(), append(e.tracker.Lost(), e.cfg.Self.ID)) != ""
}

// refuses reports whether this node stands aside for the node that has sent q.
func (e *Engine) refuses(d oci.Digest, q *transferpb.RegisterRequest) bool {
	if !e.StandsAside(d) {
		return false
	}
	_, err := e.store.Stat(d)
	return err != nil || !q.GetLastResort()
}

// awaitStandAside blocks until this node stands aside, or ctx ends. It reports whether the former has happened.
func (s *blobSwarm) awaitStandAside(ctx context.Context) bool {
	for !s.e.StandsAside(s.digest) {
		if sleep.For(ctx, ownerCheck) != nil {
			return false
		}
	}
	return true
}

// fetchFromImpaired gets the blob from an impaired node, after the search has failed with cause. It returns cause
// when none of them has the whole blob.
func (s *blobSwarm) fetchFromImpaired(ctx context.Context, cause error) error {
	for _, id := range s.e.tracker.Impaired() {
		m, ok := s.e.members.Lookup(id)
		if !ok {
			continue
		}
		s.log.Info("no other source is left, so an impaired node is asked", slog.String("peer", id), slog.Any("error", cause))
		_ = (&ownerCall{s: s, owner: m, lastResort: true}).register(ctx, nil, "")
		if s.isWhole() {
			return nil
		}
	}
	return cause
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
	r.e.health.compare(r.receiveRate.Load())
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
