package transfer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// fetch gets the whole blob and blocks until every piece is here and checked. When the upstream refuses the repository or the
// credential of one client, it tries those of the next.
func (s *blobSwarm) fetch(ctx context.Context) error {
	for {
		err := s.fetchOrLastResort(ctx)
		if !isRepositoryError(err) || !s.nextReader() {
			return err
		}
	}
}

// fetchForReader gets the whole blob for s.reader: from the swarm that the blob's owner leads, or as the owner from the
// upstream.
func (s *blobSwarm) fetchForReader(ctx context.Context) error {
	search := tracker.Search{
		Owner: s.owner, Ask: s.fetchFrom, Here: s.fetchHere, Progress: s.pieceCount,
		Without: s.e.blocklist.about(s.digest), Hosted: s.isHosted(), Limit: s.e.blobLimit,
	}
	if _, err := s.e.pullToken(ctx, s.reader()); err != nil {
		search.Owner = s.ownerOfPrivate
	}
	return s.e.tracker.AskOwner(ctx, search)
}

// ownerOfPrivate replaces owner in a search when only this node can read the blob from the upstream. It always returns this
// node. fetchHere still gets the blob from another node that has it or reads it.
func (s *blobSwarm) ownerOfPrivate(*ring.View, []string) string {
	s.changeRole(func(r *role) { r.importer = true }) // the blob may come from any zone
	return s.e.cfg.Self.ID
}

// owner returns the node that this one must register with, or "" when none is left. It is the blob's owner. Only one node
// of each zone, the importer, fetches the blob from an owner in another zone; the other nodes of the zone register with the
// importer.
func (s *blobSwarm) owner(view *ring.View, without []string) string {
	me := s.e.cfg.Self
	owner := tracker.Owner(view, s.digest.String(), without)
	m, ok := view.Member(owner)
	upstreamFailedHere := slices.Contains(without, me.ID) && !s.e.StandsAside() // the next importer would ask this node again
	if !ok || m.Zone == me.Zone || upstreamFailedHere {
		return owner
	}
	if importer := view.ZoneOwnerWithout(s.digest, me.Zone, without...); importer != "" && importer != me.ID {
		return importer
	}
	return owner
}

// fetchFrom registers with node m and gets the blob from its swarm. It blocks until the blob is whole and returns nil then.
// Its errors tell tracker.AskOwner which node to ask next, such as a LostError or a MovedError. A node that redirects is
// removed from the blob's known holders.
func (s *blobSwarm) fetchFrom(ctx context.Context, m member.Member, without []string) error {
	token, tokenErr := s.e.pullToken(ctx, s.reader())
	err := (&ownerCall{s: s, owner: m}).register(ctx, without, token)
	if s.isWhole() {
		return nil
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if err == nil || errors.Is(err, context.Canceled) {
		return &tracker.RetryError{Node: m.ID, Err: errors.New("the stream ended")}
	}
	mayHaveBlob := errors.Is(err, errStandsAside) || errors.Is(err, errDelegated)
	if _, moved := errors.AsType[*tracker.MovedError](err); moved && !mayHaveBlob {
		s.e.tracker.Forget(s.digest, m.ID)
		s.route.addTried(m.ID)
	}
	if errors.Is(err, oci.ErrUnauthorized) && token != "" {
		if renewed, err := s.e.pullToken(ctx, s.reader()); err == nil && renewed != token {
			return &tracker.RetryError{Node: m.ID, Err: errors.New("the token has expired")}
		}
	}
	if isRepositoryError(err) && tokenErr != nil {
		// The upstream may tell this node something else.
		return fmt.Errorf("%s says: %w: %v", m.ID, oci.ErrUnavailable, err) //nolint:errorlint // it is not the upstream's answer
	}
	_, wrong := errors.AsType[*oci.MismatchError](err)
	_, blamed := errors.AsType[*tracker.FalseError](err)
	if wrong && !blamed {
		return fmt.Errorf("%s says: %w: %w", m.ID, oci.ErrUnavailable, err) // another node may have got the right bytes
	}
	return err
}

// fetchHere gets the blob as its owner, or in place of the owner: it takes over what other nodes have and reads the rest from
// the upstream. It returns a MovedError when another node leads the swarm, unless final is true.
func (s *blobSwarm) fetchHere(ctx context.Context, without []string, final bool) error {
	s.route.registered("")
	q := tracker.ClaimRequest{
		Digest: s.digest, Without: without, Avoid: s.e.blocklist.about(s.digest), Everybody: s.isHosted(), Final: final,
	}
	// Each node interrupts the read only once, so that a node that has more but sends nothing cannot stop it.
	for passed := slices.Concat(q.Without, q.Avoid); ; {
		ahead, err := s.claimAndRead(ctx, q, passed)
		if ahead == "" || s.isWhole() {
			return err
		}
		s.log.Info("another node is ahead, so all are asked again for what they have", slog.String("peer", ahead))
		q.Everybody, passed = true, append(passed, ahead)
	}
}

// claimAndRead is one attempt of fetchHere. When another node gets ahead, it ends the read and returns that node. It does not
// ask the nodes in passed for that.
func (s *blobSwarm) claimAndRead(ctx context.Context, q tracker.ClaimRequest, passed []string) (ahead string, err error) {
	self := s.e.cfg.Self.ID
	isLastResort := q.Final || slices.Contains(q.Without, self) // the search has come back to this node
	if !isLastResort && s.e.StandsAside() {
		return "", standAside(self)
	}
	q.HasPieces = s.current() != nil
	claim, err := s.e.tracker.Claim(ctx, q)
	if err != nil {
		if moved, ok := errors.AsType[*tracker.MovedError](err); ok && s.isHosted() {
			s.route.addNeighbours(s.e.tracker.Holders(s.digest, append(slices.Clone(q.Without), moved.Node), maxOtherHolders))
		}
		return "", err
	}
	defer func() { claim.Release(err == nil) }()
	if err := s.takeOver(claim.Found); err != nil {
		return "", err
	}
	if x := s.current(); x != nil {
		x.disconnect(s.e.tracker.Lost())
	}
	s.changeRole(func(r *role) { r.source = true })
	defer s.changeRole(func(r *role) { r.source = s.isWhole() })
	if slices.Contains(q.Without, s.e.members.View().Owner(s.digest)) {
		s.e.counters.takeovers.Add(1)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var watch sync.WaitGroup
	watch.Go(func() {
		ahead = claim.Overtaken(ctx, passed)
		cancel(nil)
	})
	watch.Go(func() {
		if !isLastResort && s.awaitStandAside(ctx) {
			cancel(errStandsAside)
		}
	})
	err = newUpstreamReader(s).run(ctx)
	cancel(nil)
	watch.Wait()
	if err != nil && errors.Is(context.Cause(ctx), errStandsAside) {
		return "", standAside(self)
	}
	return ahead, err
}

// takeOver continues the swarm of the nodes in found, which have parts of the blob. It uses the piece list with the most
// midstates, and connects to the nodes. A change of list deletes this node's pieces.
func (s *blobSwarm) takeOver(found []tracker.Holding) error {
	found = slices.DeleteFunc(found, func(h tracker.Holding) bool {
		mine, _ := s.content.get()
		if mine == nil || !contradicts(h.List, mine) {
			return false
		}
		// If this node's list is the false one, the upstream's bytes show that.
		s.log.Warn("part of a blob ignored: its midstates differ", slog.String("peer", h.Node.ID))
		return true
	})
	if len(found) == 0 {
		return nil
	}
	most := slices.MaxFunc(found, func(a, b tracker.Holding) int { return a.List.Known() - b.List.Known() })
	best := most.List
	if mine, _ := s.content.get(); mine == nil || mine.ID() == best.ID() || mine.Known() < best.Known() {
		if err := s.useList(best, most.Node.ID); err != nil {
			return fmt.Errorf("continue with the piece list that %s has: %w", most.Node.ID, err)
		}
	}
	x := s.current()
	elsewhere := piece.NewBitmap(x.list.Count())
	var nodes []string
	for _, h := range found {
		nodes = append(nodes, h.Node.ID)
		if h.List.ID() != x.list.ID() {
			continue
		}
		for i := h.Have.Next(0); i >= 0; i = h.Have.Next(i + 1) {
			elsewhere.Set(i)
		}
	}
	x.setElsewhere(elsewhere)
	s.log.Info("taking over a swarm", slog.Int("midstates", best.Known()), slog.Int("nodes", len(nodes)))
	x.connect(nodes)
	return nil
}

// contradicts reports whether two lists have the same header, but different midstates for one piece.
func contradicts(a, b *piece.List) bool {
	ofA, ofB := a.Midstates(1), b.Midstates(1)
	return a.ID() == b.ID() && !bytes.HasPrefix(ofA, ofB) && !bytes.HasPrefix(ofB, ofA)
}

// openStored opens the whole or partial blob on disk, and starts the exchange of its pieces. It does nothing when the disk has
// none that can be read.
func (s *blobSwarm) openStored() error {
	blob, err := s.e.store.Open(s.digest)
	if err == nil {
		return s.useWhole(blob)
	}
	if !errors.Is(err, oci.ErrNotFound) {
		s.log.Warn("blob cannot be read and is fetched again", slog.Any("error", err))
	}
	partial, err := s.e.store.FindPartial(s.digest)
	if err != nil {
		return nil
	}
	s.content.files.Lock()
	defer s.content.files.Unlock()
	list := partial.List()
	if list.Computed() < list.Known() {
		s.content.restored.Store(list)
	}
	return s.replace(list, "", blobData{partial: partial})
}

// useList makes list the piece list of the blob and opens the partial blob for it. If the store has the whole blob by now, it
// uses that instead. from is the node that has sent the list; "" for one of this node.
func (s *blobSwarm) useList(list *piece.List, from string) error {
	err := s.openPartial(list, from)
	if !errors.Is(err, blobstore.ErrWhole) {
		return err
	}
	blob, err := s.e.store.Open(s.digest) // it was stored by another way meanwhile
	if err != nil {
		return fmt.Errorf("open %s, which is whole: %w: %w", s.digest, oci.ErrUnavailable, err)
	}
	return s.useWhole(blob)
}

// openPartial is useList for a blob that is not whole. With the same list as before it only adds the midstates. With another
// one it deletes the pieces of the old list, unless they are complete.
func (s *blobSwarm) openPartial(list *piece.List, from string) error {
	s.content.files.Lock()
	defer s.content.files.Unlock()
	current, data := s.content.get()
	switch {
	case current == nil:
	case current.ID() == list.ID():
		s.mu.Lock()
		s.listFrom = cmp.Or(s.listFrom, from)
		s.mu.Unlock()
		return s.current().addMidstates(1, list.Midstates(1))
	case s.isWhole(), data.partial != nil && data.partial.Complete(): // the exchange reports the last piece after it is stored
		return nil
	}
	if data.partial != nil {
		data.partial.Drop() // pieces of two lists never mix
	}
	partial, err := s.e.store.OpenPartial(list)
	if errors.Is(err, blobstore.ErrOtherList) {
		partial, err = s.e.store.FindPartial(s.digest) // a range was read meanwhile: the fetch continues with its list
		from = ""
	}
	if err != nil {
		return fmt.Errorf("open partial blob %s: %w", s.digest, err)
	}
	return s.replace(partial.List(), from, blobData{partial: partial})
}

// useWhole serves the swarm from a whole blob in the store. It takes over closing the blob.
func (s *blobSwarm) useWhole(blob *blobstore.Blob) error {
	list, err := blob.EnsureList(s.ctx)
	if err != nil {
		_ = blob.Close()
		return err
	}
	s.content.files.Lock()
	defer s.content.files.Unlock()
	return s.replace(list, "", blobData{blob: blob})
}

// replace sets a new piece list and its data, and starts a new exchange for it. It closes the old exchange and deletes the old
// partial blob. A blob that is whole already keeps its list. replace takes over closing data. The caller holds content.files
// alone.
func (s *blobSwarm) replace(list *piece.List, from string, data blobData) error {
	if _, old := s.content.get(); old.partial != nil && old.partial != data.partial {
		old.partial.Drop() // first: its readers must not take the new list as a proof of the old pieces
	}
	s.mu.Lock()
	if s.done {
		s.mu.Unlock()
		data.close()
		return errEnded
	}
	if _, have := s.content.get(); have.isWhole() {
		s.mu.Unlock()
		data.close()
		return nil
	}
	x := newExchange(s.ctx, s.content, list, data.pieces(list), s, s.role, s.log)
	previous, old := s.exchange, s.content.set(list, data)
	s.exchange, s.listFrom = x, from
	s.mu.Unlock()
	if previous != nil {
		previous.close()
	}
	old.close()
	s.e.group.Go(x.run)
	closeOnce(s.listed)
	if x.pieces().Full() {
		s.blobComplete()
	}
	return nil
}

// closeOnce closes a channel that only one goroutine at a time closes, if it is still open.
func closeOnce(c chan struct{}) {
	select {
	case <-c:
	default:
		close(c)
	}
}

// useSmall continues with a small blob that is kept in memory.
func (s *blobSwarm) useSmall(data []byte) error {
	n := int64(len(data))
	s.content.files.Lock()
	defer s.content.files.Unlock()
	return s.replace(piece.Issue(s.digest, n, piece.SizeFor(n), s.e.cfg.Self.ID), "", blobData{small: data})
}
