package mirror

import (
	"errors"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	// maxConfirmations bounds the links in memory that are not stored beside their blob.
	maxConfirmations = 100_000
	// linkRecord is the kind of record under which the store keeps links that are not stored beside their blob.
	linkRecord = "link"
)

// links remembers which repository has which blob or manifest, because the upstream of that repository, or the farm's
// catalog, has said so. A blob may only be read through a repository that links it. That a manifest names a blob makes no
// link: anybody can push a manifest that names any digest.
//
// The store keeps a link beside its blob if this node itself has got the answer. confirmations has the links to blobs that are
// not on this node's disk or have too many links there, and those that other nodes have passed on.
type links struct {
	store         *blobstore.Store
	confirmations *answerCache[link, confirmation]
	log           *slog.Logger
}

type link struct {
	repo   oci.Repository
	digest oci.Digest
}

// String returns "repository@digest".
func (l link) String() string { return l.repo.String() + "@" + l.digest.String() }

// A confirmation is the answer that a repository has a blob or a manifest.
type confirmation struct {
	Size int64    `json:"size"`          // in bytes, -1 if it is not known
	Via  []string `json:"via,omitempty"` // the nodes that have passed the answer on
	// Manifest says that the repository has the digest as a manifest. It may not serve it as a blob.
	Manifest bool `json:"manifest,omitempty"`
}

// via implements answer.
func (c confirmation) via() []string { return c.Via }

func newLinks(store *blobstore.Store, trusted trustedNodes, log *slog.Logger) *links {
	return &links{
		store: store, log: log,
		confirmations: newAnswerCache[link, confirmation](linkRecord, maxConfirmations, store, trusted, log),
	}
}

// add stores that repo has the blob d, as its upstream or the catalog has told this node. The link is written to disk if the
// blob is there, and otherwise kept in memory together with the size in bytes (-1 if unknown). Disk errors are logged.
func (l *links) add(repo oci.Repository, d oci.Digest, size int64) {
	l.keep(link{repo, d}, confirmation{Size: size})
}

// addDurably records that repo has the blob d of size bytes. Unlike add, it writes the link to disk even if this node lacks the
// blob. Other nodes that keep the blob need this link while the upstream is down. Disk errors are only logged.
func (l *links) addDurably(repo oci.Repository, d oci.Digest, size int64) {
	if l.add(repo, d, size); !l.store.Linked(repo, d) {
		l.confirmations.write(link{repo, d}, confirmation{Size: size})
	}
}

// keep stores that a repository has a blob, as the upstream or the catalog has told this node: on disk if the blob is there,
// and otherwise in memory. Disk errors are logged.
func (l *links) keep(key link, c confirmation) {
	repo, d := key.repo, key.digest
	err := l.store.Link(repo, d)
	if err == nil {
		l.confirmations.remove(key)
		return
	}
	switch {
	case errors.Is(err, oci.ErrTooLarge): // the blob has too many links beside it
		if known, ok := l.confirmations.read(key); !ok || len(known.Via) > 0 || known.Size != c.Size || known.Manifest != c.Manifest {
			l.confirmations.write(key, c)
		}
	case !errors.Is(err, oci.ErrNotFound):
		l.log.Warn("link not stored", slog.String("digest", d.String()), slog.Any("error", err))
	}
	l.confirmations.set(key, c)
}

// addFrom stores that repo has the blob d, as the nodes in via have passed on. The link counts while all of them are trusted.
// It changes nothing when this node knows that from the upstream itself. Without nodes in via, it is the same as add.
func (l *links) addFrom(repo oci.Repository, d oci.Digest, size int64, via []string) {
	l.addAnswer(repo, d, confirmation{Size: size, Via: via})
}

// addManifest stores that repo has the manifest d of size bytes, as the nodes in via have passed on. Without nodes in via, this
// node itself has got the answer.
func (l *links) addManifest(repo oci.Repository, d oci.Digest, size int64, via []string) {
	l.addAnswer(repo, d, confirmation{Size: size, Via: via, Manifest: true})
}

// addAnswer stores the confirmation c of the link between repo and d. A confirmation from other nodes does not replace one of the same
// kind that this node got from the upstream itself. Disk errors are logged.
func (l *links) addAnswer(repo oci.Repository, d oci.Digest, c confirmation) {
	if len(c.Via) == 0 {
		l.keep(link{repo, d}, c)
		return
	}
	known, ok := l.find(repo, d)
	if ok && known.Manifest == c.Manifest && (len(known.Via) == 0 || known.Size == c.Size && slices.Equal(known.Via, c.Via)) {
		return
	}
	l.confirmations.set(link{repo, d}, c)
	l.confirmations.write(link{repo, d}, c)
}

// claim notes that claimant needs the link between repo and d, if it is a record on disk; see blobstore.Store.ClaimRecord.
func (l *links) claim(repo oci.Repository, d oci.Digest, claimant string) {
	l.store.ClaimRecord(linkRecord, link{repo, d}.String(), claimant)
}

// remove deletes the link between repo and d from memory and disk. Disk errors are logged.
func (l *links) remove(repo oci.Repository, d oci.Digest) {
	l.confirmations.remove(link{repo, d})
	if err := l.store.Unlink(repo, d); err != nil {
		l.log.Warn("link not removed", slog.String("digest", d.String()), slog.Any("error", err))
	}
}

// find returns what this node knows about the link between repo and the blob d, from its disk or its memory. It returns false
// when it knows of none. The size may be -1 although the blob is on disk. It moves a link that this node has confirmed itself
// from memory to disk, if the blob has arrived since.
func (l *links) find(repo oci.Repository, d oci.Digest) (confirmation, bool) {
	if l.store.Linked(repo, d) {
		info, err := l.store.Stat(d)
		return confirmation{Size: -1, Manifest: err == nil && isManifestType(info.MediaType)}, true
	}
	c, ok := l.confirmations.get(link{repo, d})
	if ok && len(c.Via) == 0 {
		l.keep(link{repo, d}, c) // the blob may have arrived since
	}
	return c, ok
}

// isManifestType reports whether content that the store has with this media type is a manifest. Other blobs have none there.
func isManifestType(mediaType string) bool { return mediaType != "" }

// has reports whether this node knows that repo has the blob or manifest d.
func (l *links) has(repo oci.Repository, d oci.Digest) bool {
	_, ok := l.find(repo, d)
	return ok
}

// blob returns what this node knows about the link between repo and the blob d. Size is -1 if it is not known. blob returns false
// when this node knows of no link, or only that repo has d as a manifest: registries keep manifests and blobs apart.
func (l *links) blob(repo oci.Repository, d oci.Digest) (tracker.Answer, bool) {
	c, ok := l.find(repo, d)
	if !ok || c.Manifest {
		return tracker.Answer{}, false
	}
	return l.answerWith(d, c), true
}

// answer returns what this node knows about the link between repo and d, a blob or a manifest. Size is -1 if it is not known.
// answer returns false when this node knows of no link.
func (l *links) answer(repo oci.Repository, d oci.Digest) (tracker.Answer, bool) {
	c, ok := l.find(repo, d)
	if !ok {
		return tracker.Answer{}, false
	}
	return l.answerWith(d, c), true
}

// manifest returns what this node knows about the link between repo and the manifest d, whose bytes are raw. It returns false when
// this node knows of no link. It also returns false if d may be a layer: neither the link, the store nor raw says that it is a manifest.
// Any member can supply the bytes of a layer, and a layer that is stored as a manifest loses its link as a blob.
func (l *links) manifest(repo oci.Repository, d oci.Digest, raw []byte) (tracker.Answer, bool) {
	c, ok := l.find(repo, d)
	info, _ := l.store.Stat(d)
	if !ok || !c.Manifest && !isManifestType(info.MediaType) && !impliesManifest(raw) {
		return tracker.Answer{}, false
	}
	return l.answerWith(d, c), true
}

// answerWith returns the confirmation c of a link to d for another node, with the size of d on disk if it is there.
func (l *links) answerWith(d oci.Digest, c confirmation) tracker.Answer {
	if info, err := l.store.Stat(d); err == nil {
		c.Size = info.Size
	}
	return tracker.Answer{Digest: d, Size: c.Size, Linked: true, Via: c.Via}
}
