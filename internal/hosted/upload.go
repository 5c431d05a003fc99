package hosted

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// unpublishedTTL is how long the commit of a complete upload can be retried after its replication failed.
	unpublishedTTL = 10 * time.Minute
	maxUnpublished = 4096
)

// An Upload is a blob that a client sends in one or more requests. Only Offset may be called concurrently with other
// methods.
type Upload interface {
	// ID returns the identifier to pass to OpenUpload.
	ID() string
	// Offset returns the number of bytes received.
	Offset() int64
	// Append copies r to the upload and returns the number of bytes stored, even on error. It may return
	// oci.ErrTooLarge, blobstore.ErrNotStored if the disk is full, or an error from r.
	Append(ctx context.Context, r io.Reader) (int64, error)
	// Commit stores the upload as blob d. It returns once the blob is on disk on enough servers and linked to the
	// repository in the catalog. It may return an *oci.MismatchError if the content does not match d,
	// replicas.ErrTooFew or catalog.ErrNoQuorum. A failed Commit may be retried.
	Commit(ctx context.Context, d oci.Digest) error
	// Cancel discards the upload and its data.
	Cancel() error
	// Close releases the upload so that OpenUpload can reopen it. It is a no-op after Commit or Cancel.
	Close() error
}

// StartUpload starts an upload to repo. Incoming data is hashed with algorithm, oci.SHA256 or oci.SHA512, and in small
// farms is also streamed to the other servers. StartUpload checks for a quorum and free space first, so that a push
// fails before a large blob is sent and an agent can choose another server.
func (r *Registry) StartUpload(ctx context.Context, repo oci.Repository, algorithm string) (Upload, error) {
	if err := r.writable(ctx); err != nil {
		return nil, err
	}
	if err := r.store.CheckHostedSpace(); err != nil {
		return nil, err
	}
	u, err := r.store.StartUpload(repo, algorithm)
	if err != nil {
		return nil, err
	}
	r.replicas.Forward(ctx, u.ID())
	return &receivingUpload{u, r}, nil
}

// OpenUpload opens an unfinished upload into repo, to continue it in another request. It also finds an upload whose
// bytes are complete but whose Commit failed. It returns oci.ErrNotFound when repo has no such upload, and
// blobstore.ErrBusy while another request uses it.
func (r *Registry) OpenUpload(_ context.Context, repo oci.Repository, id string) (Upload, error) {
	if b, ok := r.unpublished.Get(id); ok && b.repo == repo {
		return &receivedUpload{r, id, b}, nil
	}
	u, err := r.store.ResumeUpload(id)
	if err != nil {
		return nil, err
	}
	if u.Repository() != repo {
		return nil, errors.Join(oci.ErrNotFound, u.Close())
	}
	return &receivingUpload{u, r}, nil
}

// A receivingUpload is an upload whose bytes are still arriving.
type receivingUpload struct {
	*blobstore.Upload
	registry *Registry
}

// Commit verifies the received bytes against d, stores and replicates the blob, and adds it to the upload's repository.
// A wrong digest returns an *oci.MismatchError. After replicas.ErrTooFew or catalog.ErrNoQuorum the bytes stay on this
// node, so that the client can retry the commit through OpenUpload.
func (u *receivingUpload) Commit(ctx context.Context, d oci.Digest) error {
	r, id, b := u.registry, u.ID(), receivedBlob{u.Repository(), d, u.Offset()}
	r.replicas.MarkUsed(d) // an older replica of d must not be collected now
	if err := u.Upload.Commit(ctx, d, blobstore.Origin{Hosted: true}); err != nil {
		return err
	}
	r.unpublished.Set(id, b)
	return r.publish(ctx, id, b)
}

// A receivedBlob is a blob that is complete on this node, and the repository that it was pushed to.
type receivedBlob struct {
	repo   oci.Repository
	digest oci.Digest
	size   int64
}

// A receivedUpload is an upload that is complete on this node, but whose replication or repository link failed. The
// client may retry the commit, with or without the bytes of its last request.
type receivedUpload struct {
	registry *Registry
	id       string
	receivedBlob
}

// ID implements Upload.
func (u *receivedUpload) ID() string { return u.id }

// Offset implements Upload.
func (u *receivedUpload) Offset() int64 { return u.size }

// Append implements Upload. It discards up to the blob's size from r, because a client resends the body when it retries
// a failed request. The stored blob has already been verified, so the resent data is not checked.
func (u *receivedUpload) Append(_ context.Context, r io.Reader) (int64, error) {
	n, err := io.Copy(io.Discard, io.LimitReader(r, u.size+1))
	if err == nil && n > u.size {
		err = fmt.Errorf("upload %s is already complete: %w", u.id, oci.ErrTooLarge)
	}
	return n, err
}

// Commit replicates the blob that this node has already stored, and adds it to the repository. d must be that blob's
// digest.
func (u *receivedUpload) Commit(ctx context.Context, d oci.Digest) error {
	if d != u.digest {
		return &oci.MismatchError{Digest: d, Piece: -1}
	}
	return u.registry.publish(ctx, u.id, u.receivedBlob)
}

// Cancel implements Upload. The blob stays on disk until it is collected.
func (u *receivedUpload) Cancel() error {
	u.registry.unpublished.Remove(u.id)
	return nil
}

// Close implements Upload.
func (u *receivedUpload) Close() error { return nil }

// publish replicates a blob from this node and then adds its repository link. After an error the upload uploadID can
// still be opened and committed again.
func (r *Registry) publish(ctx context.Context, uploadID string, b receivedBlob) error {
	if err := r.replicas.Replicate(ctx, b.digest, uploadID); err != nil {
		return err
	}
	if err := r.addRepoLink(ctx, b.repo, b.digest, b.size); err != nil {
		return err
	}
	r.unpublished.Remove(uploadID)
	return nil
}

// addRepoLink records in the catalog that repo contains the blob d, which makes it visible to clients.
func (r *Registry) addRepoLink(ctx context.Context, repo oci.Repository, d oci.Digest, size int64) error {
	repoLink := catalog.AddRepoLink{Repository: repo.Path, Digest: d, Size: size}
	if _, err := r.applyWithRetry(ctx, repoLink, func() bool { return true }); err != nil {
		return err
	}
	r.repoLinks.Add(repo, d, size)
	return nil
}

// Mount links blob d from another repository into repo, so that the client need not upload it. If from is zero, any
// repository may be the source, but the blob must be on this node's disk. Mount returns false, nil if the client must
// upload the blob: the source is not hosted or does not contain it, or too few replicas remain.
func (r *Registry) Mount(ctx context.Context, repo, from oci.Repository, d oci.Digest) (bool, error) {
	if err := r.writable(ctx); err != nil {
		return false, err
	}
	if from != (oci.Repository{}) && !r.Hosts(from) {
		return false, nil
	}
	size, found, err := r.sizeIn(ctx, from, d)
	if err != nil || !found {
		return false, err
	}
	if r.replicas.Replicate(ctx, d, "") != nil { // replicate first, so that no collection removes the blob meanwhile
		return false, nil
	}
	err = r.addRepoLink(ctx, repo, d, size)
	return err == nil, err
}

// sizeIn returns the size of blob d in bytes if repository from contains it; found is false otherwise. If from is zero,
// any repository counts, but the blob must be on this node's disk.
func (r *Registry) sizeIn(ctx context.Context, from oci.Repository, d oci.Digest) (size int64, found bool, err error) {
	if from != (oci.Repository{}) {
		repoLink, found, err := r.catalog.RepoLink(ctx, from.Path, d, false)
		return repoLink.Size, found, err
	}
	info, err := r.store.Stat(d)
	if err != nil {
		return 0, false, nil
	}
	found, err = r.catalog.Holds(ctx, d, false)
	return info.Size, found, err
}
