package replicas

import (
	"bytes"
	"errors"
	"maps"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// localCopies are the hosted blobs on this node's disk. A blob is either hosted, which means that this node must keep it,
// or cached, which means that the blob store may evict it at any time.
//
// Many methods have a parameter from: the ID of the ordinary member for which this node acts. It is "" when this node
// acts for itself or for a trusted node.
type localCopies struct {
	store    *blobstore.Store
	usage    *usage
	unlinked *unlinkedCopies
	claims   *noteClaims
	merge    func(old, note []byte) []byte
}

// keep marks blob d as hosted and as used now. A blob that was only cached then counts against the quota of the ordinary member
// from, if any. It fails with oci.ErrNotFound when this node does not have the whole blob, and with another error when the file
// cannot be opened or the mark cannot be written. After an error nothing has changed.
func (l *localCopies) keep(d oci.Digest, from string) error {
	return l.usage.use(d, from, func() error {
		b, err := l.store.Open(d) // Stat would not notice that somebody has removed the file
		if err != nil {
			return err
		}
		added := int64(0)
		if !l.hosted(d) {
			added = b.Size()
		}
		if err := errors.Join(l.store.SetHosted(d, true), b.Close()); err != nil {
			return err
		}
		l.unlinked.add(d, from, added)
		return nil
	})
}

// markUsed records that this node uses d, which may still be on its way. It waits for a removal of d that has begun.
func (l *localCopies) markUsed(d oci.Digest) {
	_ = l.usage.use(d, "", func() error { return nil })
}

// hosted reports whether this node has the whole blob and keeps it as hosted.
func (l *localCopies) hosted(d oci.Digest) bool {
	info, err := l.store.Stat(d)
	return err == nil && info.Hosted
}

// isOwn reports whether this node keeps d as hosted, and not only because an ordinary member has brought it or is bringing it.
func (l *localCopies) isOwn(d oci.Digest) (own bool) {
	_ = l.usage.locked(d, func(uses) error { // keep and demoteUnlinked change both facts under this lock
		own = l.hosted(d) && !l.unlinked.broughtOrArriving(d)
		return nil
	})
	return own
}

// usedSince reports whether d was pushed, used or stored after t.
func (l *localCopies) usedSince(d oci.Digest, t time.Time) bool {
	if l.usage.last(d).After(t) {
		return true
	}
	info, err := l.store.Stat(d)
	return err == nil && info.LastUse.After(t)
}

// addNote adds a recovery note to those beside manifest d, and syncs them. The note of an ordinary member becomes a claim of that
// member, which never changes what this node itself knows. The call counts as a use of d. An empty note changes nothing.
//
// addNote fails with oci.ErrNotFound when d is not hosted on this node, with blobstore.ErrNotStored when the disk does not
// store the note, and with errManyClaims when the member has too many claims here.
func (l *localCopies) addNote(d oci.Digest, from string, note []byte) error {
	if len(note) == 0 {
		return nil
	}
	return l.usage.use(d, from, func() error {
		if !l.hosted(d) {
			return oci.ErrNotFound
		}
		if from != "" {
			return l.addClaim(d, from, note)
		}
		return l.store.SetNotes(d, l.mergeNotes(l.store.Note(d), note), l.store.Claims(d))
	})
}

// addClaim merges note into the unverified recovery note (claim) of the ordinary member from, on disk beside manifest d. It does
// nothing when this node knows all that the claim says. The largest claims of d are dropped when all together are too large. It
// fails with errManyClaims when the member exceeds maxClaimBytes, and when the disk fails. The caller must hold the lock of d.
func (l *localCopies) addClaim(d oci.Digest, from string, note []byte) error {
	known, claims := l.store.Note(d), maps.Clone(l.store.Claims(d))
	claim := l.mergeNotes(claims[from], note)
	if len(known) > 0 && bytes.Equal(l.mergeNotes(known, claim), known) {
		return nil
	}
	if err := l.claims.add(d, from, len(claim)); err != nil {
		return err
	}
	if claims == nil {
		claims = make(map[string][]byte)
	}
	claims[from] = claim
	for total(claims) > blobstore.MaxNoteBytes {
		delete(claims, largest(claims))
	}
	return l.store.SetNotes(d, known, claims)
}

// total returns the number of bytes in all claims.
func total(claims map[string][]byte) (bytes int) {
	for _, claim := range claims {
		bytes += len(claim)
	}
	return bytes
}

// largest returns the ID of the member with the largest claim.
func largest(claims map[string][]byte) (id string) {
	for other, claim := range claims {
		if id == "" || len(claim) > len(claims[id]) {
			id = other
		}
	}
	return id
}

// refreshNote merges note, which the catalog has for manifest d, into what this node knows. It deletes the claims of
// ordinary members that arrived before the given time: the catalog knows better by now. It does not count as a use of
// the manifest. It fails with oci.ErrNotFound when d is not hosted on this node, and with blobstore.ErrNotStored when the disk
// does not store the notes.
func (l *localCopies) refreshNote(d oci.Digest, note []byte, before time.Time) error {
	return l.usage.locked(d, func(uses) error {
		if !l.hosted(d) {
			return oci.ErrNotFound
		}
		claims := maps.Clone(l.store.Claims(d))
		maps.DeleteFunc(claims, func(from string, _ []byte) bool { return !l.claims.after(d, from, before) })
		return l.store.SetNotes(d, l.mergeNotes(l.store.Note(d), note), claims)
	})
}

// mergeNotes returns one note with the contents of both, either of which may be empty.
func (l *localCopies) mergeNotes(old, note []byte) []byte {
	if len(old) == 0 || bytes.Equal(old, note) {
		return note
	}
	if len(note) == 0 {
		return old
	}
	return l.merge(old, note)
}

// demote makes a hosted blob a cached one, unless it was used after t. It fails when the disk does.
func (l *localCopies) demote(d oci.Digest, t time.Time) error {
	return l.usage.ifUnused(d, t, func() error { return l.store.SetHosted(d, false) })
}

// demoteUnlinked turns d into a cached blob, and removes it from its sender's quota. The caller has checked that no repository links d.
// It does nothing when somebody has used d after t. d leaves the quota but stays hosted when this node or a trusted one has used it
// within grace, or when no ordinary member has brought it. A missing blob is no error. demoteUnlinked fails when the disk does.
func (l *localCopies) demoteUnlinked(d oci.Digest, t time.Time, grace time.Duration) error {
	return l.usage.locked(d, func(last uses) error {
		if last.byAnybody.After(t) { // that push may have linked it since the catalog was asked
			return nil
		}
		var err error
		if time.Since(last.byTrusted) >= grace && l.unlinked.brought(d) && l.hosted(d) {
			err = l.store.SetHosted(d, false)
		}
		l.unlinked.forget(d) // last: MakeRoom then expects the space to be free
		return err
	})
}

// remove deletes the hosted blob d, which no repository links. began is the start of the collection. The blob stays if this node or a
// trusted one has used it since began minus grace. It also stays if an ordinary member's push may still link it. If the blob was only
// read in that time, it becomes a cached one.
//
// remove reports whether it deleted the blob; with dryRun, whether it would have. A blob that is not on this node gives false and no
// error. It fails when the disk does.
func (l *localCopies) remove(d oci.Digest, began time.Time, grace time.Duration, dryRun bool) (removed bool, err error) {
	t := began.Add(-grace)
	err = l.usage.locked(d, func(last uses) error {
		mayBeLinked := last.byAnybody.After(began.Add(-min(grace, linkWithin))) // after the catalog's answer
		if l.usage.orStart(last.byTrusted).After(t) || l.unlinked.has(d) || mayBeLinked {
			return nil
		}
		info, err := l.store.Stat(d)
		switch {
		case errors.Is(err, oci.ErrNotFound) || err == nil && !info.Hosted:
			return nil
		case err != nil:
			return err
		case info.LastUse.After(t):
			if dryRun {
				return nil
			}
			return l.store.SetHosted(d, false)
		case !dryRun:
			err = l.store.Delete(d)
		}
		removed = err == nil
		return err
	})
	return removed, err
}
