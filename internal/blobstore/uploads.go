package blobstore

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
	"github.com/pullonce/pullonce/internal/oci"
)

// An Upload is a blob being received from a client or peer. Only Offset is safe for concurrent use. The caller must
// call Commit, Cancel or Close.
type Upload struct {
	*upload.Upload
	store *Store
}

// A Chunk holds consecutive bytes for Upload.AppendChunks.
type Chunk = upload.Chunk

// A Follower reads an upload in progress.
type Follower = upload.Follower

// StartUpload starts an upload into repo. Incoming data is hashed with algorithm, which must be oci.SHA256 or
// oci.SHA512. If the digest passed to Commit uses a different algorithm, Commit rereads the data.
//
// StartUpload returns ErrNotStored if the disk cannot store the upload, ErrTooManyUploads if Config.MaxUploads is
// reached, and oci.ErrDigestInvalid for an unknown algorithm.
func (s *Store) StartUpload(repo oci.Repository, algorithm string) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.Start(repo, algorithm) })
}

// CheckHostedSpace returns ErrNotStored if there is no room for hosted data, even after evicting cached blobs,
// deleting idle uploads and calling Config.FreeHosted.
func (s *Store) CheckHostedSpace() error {
	release, err := s.uploads.Reserve(1)
	release()
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	return nil
}

// StartPeerUpload is like StartUpload, but for a blob sent by a peer. The upload cannot be resumed and is deleted on
// restart. It reserves size bytes of disk space; pass -1 if the size is unknown. The caller must limit the number of
// peer uploads.
func (s *Store) StartPeerUpload(algorithm string, size int64) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.StartPeer(algorithm, size) })
}

// ResumeUpload reopens an upload at its saved offset, even after a restart. It returns oci.ErrNotFound if id is
// unknown, and ErrBusy if the upload is already open.
func (s *Store) ResumeUpload(id string) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.Resume(id) })
}

// openUpload calls open and wraps its result in an Upload. It returns ErrNotStored instead of waiting for a hung disk.
func (s *Store) openUpload(open func() (*upload.Upload, error)) (*Upload, error) {
	var u *upload.Upload
	err := s.dir.RunUnlessHung(func() (err error) {
		u, err = open()
		return err
	}, func() { _ = u.Close() })
	if errors.Is(err, ErrHung) {
		return nil, fmt.Errorf("open upload: %w: %w", ErrNotStored, err)
	}
	if err != nil {
		return nil, err
	}

	return &Upload{Upload: u, store: s}, nil
}

// FollowUpload returns a Follower positioned at the start of a client upload, or oci.ErrNotFound if id is unknown.
func (s *Store) FollowUpload(id string) (*Follower, error) { return s.uploads.Follow(id) }

// Commit stores the upload as blob d and merges o into its metadata. After success, only Close may be called. After an
// error, the blob is not stored, and a client upload can continue. The upload replaces a stored copy that is damaged.
//
// Commit returns an *oci.MismatchError if the data does not match d, oci.ErrTooLarge if the blob has too many pieces,
// and ErrNotStored if the write fails.
func (u *Upload) Commit(ctx context.Context, d oci.Digest, o Origin) error {
	if m, isStored := u.store.blobs.metadata(d); isStored && m.Size == u.Offset() {
		if err := u.store.dropIfDamaged(ctx, d); err != nil {
			return err
		}
	}
	return u.Upload.Commit(ctx, d, func(l *piece.List, file string) error { return u.store.commitFile(l, file, o) })
}
