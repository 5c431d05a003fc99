package hosted

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// unpublishedTTL is how long a client can retry a commit that failed after the blob was stored locally.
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
	// Expect announces that n more bytes will arrive. If they cannot fit, it fails like Append.
	Expect(n int64) error
	// Append copies r to the upload and returns the number of bytes stored, even on error. Errors include
	// oci.ErrTooLarge, blobstore.ErrNotStored (disk full) and errors from r. An upload that does not fit is discarded.
	Append(ctx context.Context, r io.Reader) (int64, error)
	// AppendLast is like Append, but cheaper if Commit follows. The data is certain to survive a restart only after a
	// successful Commit or Close.
	AppendLast(ctx context.Context, r io.Reader) (int64, error)
	// Commit stores the upload as blob d. It returns once the blob is on disk on enough servers and linked to the
	// repository. Errors include *oci.MismatchError, replicas.ErrTooFew and catalog.ErrNoQuorum. A failed Commit may be
	// retried, unless it returned replicas.ErrNoRoom.
	Commit(ctx context.Context, d oci.Digest) error
	// Cancel discards the upload and its data.
	Cancel() error
	// Close releases the upload so that OpenUpload can reopen it. It is a no-op after Commit or Cancel.
	Close() error
}

// StartUpload starts an upload to repo. algorithm is the digest algorithm, either oci.SHA256 or oci.SHA512. In small
// farms, data is streamed to the other servers as it arrives.
//
// StartUpload fails if there is no quorum or no free space. Failing early saves the client from sending a large blob,
// and lets an agent try another server.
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

// OpenUpload reopens an upload so that another request can continue it or retry a failed Commit. It returns
// oci.ErrNotFound if repo has no such upload, and blobstore.ErrBusy if another request is using it.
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

// Commit stores and replicates the blob, and adds it to the upload's repository. It returns an *oci.MismatchError if
// the data does not match d. If it fails with replicas.ErrTooFew or catalog.ErrNoQuorum, the blob stays on this node
// and the commit can be retried through OpenUpload. If the other servers have no room, a new blob is deleted instead,
// because it would take up space until the next garbage collection.
func (u *receivingUpload) Commit(ctx context.Context, d oci.Digest) error {
	r := u.registry
	id := u.ID()
	b := receivedBlob{u.Repository(), d, u.Offset()}
	defer r.replicas.BeginWrite(d)()
	r.replicas.Claim(d, id) // protect any existing replica from garbage collection
	old, _ := r.store.Stat(d)
	isNew := !old.Hosted && !r.store.IsQuarantined(d)
	if err := u.Upload.Commit(ctx, d, blobstore.Origin{Hosted: true}); err != nil {
		return err
	}
	r.unpublished.Set(id, b)

	err := r.publish(ctx, id, b)
	if errors.Is(err, replicas.ErrNoRoom) && isNew {
		r.unpublished.Remove(id)
		return errors.Join(err, r.replicas.Discard(d, id))
	}
	return err
}

// A receivedBlob identifies a pushed blob that is fully stored on this node.
type receivedBlob struct {
	repo   oci.Repository
	digest oci.Digest
	size   int64
}

// A receivedUpload is an upload that was stored on this node but could not be replicated or added to its repository.
// The client may retry the commit, with or without resending its last request body.
type receivedUpload struct {
	registry *Registry
	id       string
	receivedBlob
}

// ID implements Upload.
func (u *receivedUpload) ID() string { return u.id }

// Offset implements Upload.
func (u *receivedUpload) Offset() int64 { return u.size }

// Expect implements Upload. The blob needs no more space.
func (u *receivedUpload) Expect(int64) error { return nil }

// Append implements Upload. The blob is already stored and verified, so Append discards the data that the client
// resends when it retries a request. It fails if r is longer than the blob.
func (u *receivedUpload) Append(_ context.Context, r io.Reader) (int64, error) {
	n, err := io.Copy(io.Discard, io.LimitReader(r, u.size+1))
	if err == nil && n > u.size {
		err = fmt.Errorf("upload %s is already complete: %w", u.id, oci.ErrTooLarge)
	}
	return n, err
}

// AppendLast implements Upload.
func (u *receivedUpload) AppendLast(ctx context.Context, r io.Reader) (int64, error) {
	return u.Append(ctx, r)
}

// Commit replicates the stored blob and adds it to the repository. d must be the blob's digest.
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

// publish replicates a local blob and then links it to its repository. If publish fails, the upload can be reopened and
// committed again.
func (r *Registry) publish(ctx context.Context, uploadID string, b receivedBlob) error {
	defer r.replicas.BeginWrite(b.digest)()
	if err := r.replicas.Replicate(ctx, b.digest, uploadID); err != nil {
		return err
	}
	if err := r.addRepoLink(ctx, b.repo, b.digest, b.size); err != nil {
		return err
	}
	r.unpublished.Remove(uploadID)
	return nil
}

// addRepoLink adds blob d to repo in the catalog, making the blob visible to clients.
func (r *Registry) addRepoLink(ctx context.Context, repo oci.Repository, d oci.Digest, size int64) error {
	repoLink := catalog.AddRepoLink{Repository: repo.Path, Digest: d, Size: size}
	if _, err := r.applyWithRetry(ctx, repoLink, func() bool { return true }); err != nil {
		return err
	}
	r.replicas.Offer(repo.Path, d)
	r.repoLinks.Add(repo, d, size)
	return nil
}

// Mount links blob d from another repository into repo, so that the client need not upload it. It returns false and no
// error if the source repository is not hosted or lacks the blob, or if too few intact replicas remain. The client
// must then upload the blob.
//
// If from is the zero value, the blob may come from any hosted repository, but it must be on this node's disk.
func (r *Registry) Mount(ctx context.Context, repo, from oci.Repository, d oci.Digest) (bool, error) {
	if err := r.writable(ctx); err != nil {
		return false, err
	}
	if from != (oci.Repository{}) && !r.Hosts(from) {
		return false, nil
	}

	defer r.replicas.BeginWrite(d)()
	size, found, err := r.sizeIn(ctx, from, d)
	if err != nil || !found {
		return false, err
	}
	// Confirm also protects d from garbage collection until it is linked.
	if !r.replicas.HasCopy(ctx, d) || r.replicas.Confirm(ctx, d) != nil {
		return false, nil
	}

	err = r.addRepoLink(ctx, repo, d, size)
	return err == nil, err
}

// sizeIn returns the size of blob d in bytes and reports whether the repository contains it. If from is the zero value,
// the blob may be in any repository, but it must be on this node's disk.
func (r *Registry) sizeIn(ctx context.Context, from oci.Repository, d oci.Digest) (size int64, found bool, err error) {
	if from != (oci.Repository{}) {
		repoLink, found, err := r.catalog.RepoLink(ctx, from.Path, d, false)
		return repoLink.Size, found, err
	}

	info, err := r.store.Stat(d)
	if err != nil {
		return 0, false, nil
	}
	found, _, err = r.catalog.Usage(ctx, d, false)
	return info.Size, found, err
}
