package transfer

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

// openStored opens the whole or partial blob on disk, and starts the exchange of its pieces. It does nothing when the
// disk has none that can be read.
func (s *blobSwarm) openStored() error {
	blob, err := s.manager.store.Open(s.digest)
	if err == nil {
		return s.useWhole(blob)
	}
	if !errors.Is(err, oci.ErrNotFound) {
		s.log.Warn("cannot read a blob, fetching it again", slog.Any("error", err))
	}
	partial, err := s.manager.store.FindPartial(s.digest)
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

// useList makes list the piece list of the blob and opens the partial blob for it. If the store has the whole blob by
// now, it uses that instead. from is the node that has sent the list; "" for one of this node.
func (s *blobSwarm) useList(list *piece.List, from string) error {
	err := s.openPartial(list, from)
	if errors.Is(err, blobstore.ErrWhole) { // something else has stored it in the meantime
		return s.openWhole()
	}
	return s.checkDisk(err)
}

// openWhole serves the swarm from a blob that has just become whole in the store.
func (s *blobSwarm) openWhole() error {
	blob, err := s.manager.store.Open(s.digest)
	if err != nil {
		return fmt.Errorf("open %s, which is whole: %w: %w", s.digest, oci.ErrUnavailable, err)
	}
	return s.useWhole(blob)
}

// openPartial is useList for a blob that is not whole. With the same list as before it only adds the midstates. With
// another one it deletes the pieces of the old list, unless they are complete.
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
	case s.isWhole(), data.partial != nil && data.partial.Complete():
		return nil // the exchange reports the last piece after it is stored
	}
	if data.partial != nil {
		data.partial.Drop() // pieces of two lists never mix
	}
	partial, err := s.manager.store.OpenPartial(list)
	if err != nil {
		return fmt.Errorf("open partial blob %s: %w", s.digest, err)
	}
	return s.replace(partial.List(), from, blobData{partial: partial})
}

// useWhole serves the swarm from a whole blob in the store. It takes ownership of blob.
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

// replace sets a new piece list and its data, and starts a new exchange for it. It closes the old exchange and deletes
// the old partial blob. A blob that is whole already keeps its list. replace takes ownership of data. The caller holds
// content.files exclusively.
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
	s.manager.group.Go(x.run)
	closeOnce(s.listed)
	if x.pieces().Full() {
		s.blobComplete()
	}
	return nil
}
