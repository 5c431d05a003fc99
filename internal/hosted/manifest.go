package hosted

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// A PushedManifest is a manifest as a client sent it. The caller has checked that Raw has the digest Digest and parses
// as Manifest.
type PushedManifest struct {
	Digest      oci.Digest
	MediaType   string
	Raw         []byte // the unchanged bytes
	Manifest    oci.Manifest
	Annotations map[string]string
	Tags        []string // tags to set; may be empty
}

// A Referrer is an entry in the list of manifests that have another manifest as their subject.
type Referrer struct {
	MediaType    string            `json:"mediaType"`
	Digest       oci.Digest        `json:"digest"`
	Size         int64             `json:"size"`
	ArtifactType string            `json:"artifactType,omitempty"`
	Annotations  map[string]string `json:"annotations,omitempty"`
}

// Referrer returns the entry for m in the list of referrers of its subject. If m has no artifact type, the entry has
// the media type of the config instead, as the OCI specification says.
func (m PushedManifest) Referrer() Referrer {
	r := Referrer{
		MediaType: m.MediaType, Digest: m.Digest, Size: int64(len(m.Raw)),
		ArtifactType: m.Manifest.ArtifactType, Annotations: m.Annotations,
	}
	if r.ArtifactType == "" && m.Manifest.Config != nil {
		r.ArtifactType = m.Manifest.Config.MediaType
	}
	return r
}

// PutManifest stores a manifest in repo and sets its tags, all or nothing. It returns when enough nodes have the manifest on disk
// and the catalog has it. It fails with a *catalog.MissingError when repo does not have the blobs or manifests that the manifest
// lists; layers with URLs and the subject may be missing. It also fails with copies.ErrTooFew when too few nodes can store it,
// and with catalog.ErrNoQuorum. After these two errors the tags may still have been set. For a pinned tag it fails with an
// *access.DeniedError.
//
// A recovery note is written beside every copy of the manifest before the client gets its answer. At that time the
// index of the catalog's write is not known yet, so the note has the index before it; pushCompleted corrects that.
func (r *Registry) PutManifest(ctx context.Context, repo oci.Repository, m PushedManifest) error {
	if err := r.ready(ctx); err != nil {
		return err
	}
	before, err := r.catalog.Index(ctx)
	if err != nil {
		return err
	}
	if err := r.checkTagsFree(ctx, repo, m.Digest, m.Tags...); err != nil {
		return err
	}
	put := putCommand(repo, m)
	note, err := r.recoveryNote(ctx, put, m.Manifest)
	if err != nil {
		return err
	}
	note.Index = before
	for _, tag := range m.Tags {
		note.Tags = append(note.Tags, catalog.NoteTag{Name: tag, Index: before, Base: true})
	}
	index, err := r.storeAndName(ctx, repo, m, put, note)
	if err != nil {
		return err
	}
	r.pushCompleted(repo, m, note, index)
	return nil
}

// pushCompleted runs after every successful push of a manifest: all nodes can pull it now. index is that of the catalog's
// write. It must not block, because the client waits.
func (r *Registry) pushCompleted(repo oci.Repository, m PushedManifest, note catalog.NoteEntry, index uint64) {
	r.links.Add(repo, m.Digest, int64(len(m.Raw)))
	note.Index = index
	for i := range note.Tags {
		note.Tags[i].Index, note.Tags[i].Base = index, false
	}
	r.queueNote(noteUpdate{m.Digest, []catalog.NoteEntry{note}})
}

// storeAndName stores the manifest on the nodes that must keep it, and then adds it to repo in the catalog. It returns the index
// of the catalog's write. When repo has the manifest already, only the recovery note is sent to the nodes, while the catalog
// writes. If too few nodes take the note, the manifest is stored again; an error then leaves the tags set.
//
// It fails with a *catalog.MissingError when repo does not have the blobs that the manifest lists, with
// copies.ErrTooFew, and with catalog.ErrNoQuorum. Copies of the manifest may then stay on the nodes until the next
// garbage collection.
func (r *Registry) storeAndName(ctx context.Context, repo oci.Repository, m PushedManifest, put catalog.PutManifest, note catalog.NoteEntry) (uint64, error) {
	encoded := state.EncodeNote([]catalog.NoteEntry{note})
	isSafe := func() bool { return r.nobodyMovedTags(ctx, put, note.Index) }
	_, err := r.catalog.Manifest(ctx, repo.Path, m.Digest, false)
	if errors.Is(err, oci.ErrNotFound) {
		if err := r.storeManifest(ctx, m, encoded); err != nil {
			return 0, err
		}
		result, err := r.applyRepeating(ctx, put, isSafe)
		if _, refused := errors.AsType[*catalog.MissingError](err); refused { // the note claims what did not happen
			r.writeNotes(ctx, removal(repo.Path, m.Digest, catalog.NoteEntry{Index: result.Index, Gone: true}))
		}
		return result.Index, err
	}
	if err != nil {
		return 0, err
	}
	var noteErr error
	var sending sync.WaitGroup
	sending.Go(func() { noteErr = r.copies.AddNote(ctx, m.Digest, encoded) })
	result, err := r.applyRepeating(ctx, put, isSafe)
	sending.Wait()
	if err == nil && noteErr != nil { // the manifest was deleted and collected meanwhile
		err = r.storeManifest(ctx, m, encoded)
	}
	return result.Index, err
}

// nobodyMovedTags reports whether no tag of put was moved to another manifest after the catalog's log index since. Otherwise a
// repetition of put could undo a later push. It returns false when the catalog does not answer.
func (r *Registry) nobodyMovedTags(ctx context.Context, put catalog.PutManifest, since uint64) bool {
	for _, name := range put.Tags {
		tag, _, err := r.catalog.Tag(ctx, put.Repository, name, false)
		if err != nil || tag.Index > since && tag.Digest != put.Descriptor.Digest {
			return false
		}
	}
	return true
}

// storeManifest writes the bytes and the note to this node's disk and to the other nodes that must keep them.
func (r *Registry) storeManifest(ctx context.Context, m PushedManifest, note []byte) error {
	r.copies.MarkUsed(m.Digest)
	origin := blobstore.Origin{MediaType: m.MediaType, Hosted: true, Note: note}
	if err := r.store.Put(ctx, m.Digest, m.Raw, origin); err != nil {
		return err
	}
	return r.copies.Replicate(ctx, m.Digest, note)
}

// putCommand returns the catalog command that adds m with its tags to repo. The command lists the blobs and manifests
// of m. It does not execute the command.
func putCommand(repo oci.Repository, m PushedManifest) catalog.PutManifest {
	put := catalog.PutManifest{
		Repository: repo.Path, Tags: m.Tags,
		Descriptor: oci.Descriptor{
			MediaType: m.MediaType, Digest: m.Digest, Size: int64(len(m.Raw)), ArtifactType: m.Referrer().ArtifactType,
		},
	}
	if m.Manifest.Subject != nil {
		put.Subject, put.Annotations = m.Manifest.Subject.Digest, m.Annotations
	}
	required, optional := listedBy(m.Manifest)
	put.Blobs, put.Optional = digestsOf(required), digestsOf(optional)
	return put
}

// digestsOf returns the digests of descriptors in the same order.
func digestsOf(descriptors []oci.Descriptor) (digests []oci.Digest) {
	for _, d := range descriptors {
		digests = append(digests, d.Digest)
	}
	return digests
}

// recoveryNote returns the note from which the catalog can rebuild the manifest m, which put stores. The caller adds the
// tags and the log index. The note lists a layer that may be missing, such as one with URLs, only if the repository has
// it. recoveryNote fails with catalog.ErrNoQuorum.
func (r *Registry) recoveryNote(ctx context.Context, put catalog.PutManifest, m oci.Manifest) (catalog.NoteEntry, error) {
	note := catalog.NoteEntry{
		Repository: put.Repository, Descriptor: put.Descriptor, Annotations: put.Annotations, Subject: put.Subject,
	}
	listed, optional := listedBy(m)
	for _, d := range optional {
		_, linked, err := r.catalog.Link(ctx, put.Repository, d.Digest, false)
		if err != nil {
			return note, err
		}
		if linked {
			listed = append(listed, d)
		}
	}
	for _, d := range listed {
		note.Blobs = append(note.Blobs, catalog.NoteBlob{Digest: d.Digest, Size: d.Size})
	}
	return note, nil
}

// listedBy returns the descriptors in m: the manifests of an index, or the config and the layers of an image. A repository
// must have the required ones before it accepts m. The optional ones are layers with URLs, from which clients can get them.
// Each digest occurs once.
func listedBy(m oci.Manifest) (required, optional []oci.Descriptor) {
	all := m.Manifests
	if !m.Index() {
		all = m.Blobs()
	}
	seen := make(map[oci.Digest]bool, len(all))
	for _, out := range []*[]oci.Descriptor{&required, &optional} {
		for _, d := range all {
			if isOptional := len(d.URLs) > 0 && !m.Index(); !seen[d.Digest] && isOptional == (out == &optional) {
				seen[d.Digest] = true
				*out = append(*out, d)
			}
		}
	}
	return required, optional
}

const (
	noteQueue   = 1024
	noteWorkers = 4
	noteTimeout = 10 * time.Second
	// notesWait bounds writeNotes, for which a client or an operator waits. notesAtOnce is how many notes it sends at the same time.
	notesWait, notesAtOnce = 3 * time.Second, 16
)

// A noteUpdate is a change of the recovery notes beside the copies of one manifest.
type noteUpdate struct {
	digest  oci.Digest
	entries []catalog.NoteEntry
}

// removal returns an update which says that a repository no longer has manifest d, or some of its tags.
func removal(repository string, d oci.Digest, entry catalog.NoteEntry) noteUpdate {
	entry.Repository, entry.Descriptor.Digest = repository, d
	return noteUpdate{d, []catalog.NoteEntry{entry}}
}

// writeNotes sends updates to the nodes that keep the manifests, and blocks for up to notesWait, also after ctx has ended. It queues
// the updates that fail. Deletions must not wait in the queue: one slow member delays all notes there, and a recovery would undo them.
func (r *Registry) writeNotes(ctx context.Context, updates ...noteUpdate) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), notesWait)
	defer cancel()
	var g errgroup.Group
	g.SetLimit(notesAtOnce)
	for _, u := range updates {
		g.Go(func() error {
			if ctx.Err() != nil || r.copies.AddNote(ctx, u.digest, state.EncodeNote(u.entries)) != nil {
				r.queueNote(u)
			}
			return nil
		})
	}
	_ = g.Wait()
}

// queueNote has Run send an update to the nodes that keep its manifest, without waiting for that. It drops the update when the queue
// is full: nodes also compare their notes with the catalog from time to time.
func (r *Registry) queueNote(u noteUpdate) {
	select {
	case r.notes <- u:
	default:
		r.log.Debug("recovery note dropped, too many are waiting", slog.String("digest", u.digest.String()))
	}
}

// sendNotes sends the queued recovery notes to the nodes that have the manifests, one after another. It blocks until
// ctx ends.
func (r *Registry) sendNotes(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case u := <-r.notes:
			r.sendNote(ctx, u)
		}
	}
}

// sendNote sends one recovery note to the nodes that keep the manifest. Errors are only logged.
func (r *Registry) sendNote(ctx context.Context, u noteUpdate) {
	ctx, cancel := context.WithTimeout(ctx, noteTimeout)
	defer cancel()
	if err := r.copies.AddNote(ctx, u.digest, state.EncodeNote(u.entries)); err != nil {
		r.log.LogAttrs(ctx, slog.LevelDebug, "recovery note not updated on enough nodes",
			slog.String("digest", u.digest.String()), slog.Any("error", err))
	}
}
