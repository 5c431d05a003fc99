package blobstore

import (
	"context"
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/blobstore/upload"
	"github.com/pullonce/pullonce/internal/oci"
)

// An Upload is a blob that a client or a peer sends. Only Offset is safe for concurrent use. The caller ends it with
// Commit, Cancel or Close.
type Upload struct {
	*upload.Upload
	store *Store
}

// A Chunk holds consecutive bytes for Upload.AppendChunks.
type Chunk = upload.Chunk

// A Follower reads an upload while it grows.
type Follower = upload.Follower

// StartUpload starts an upload into repo. The bytes are hashed on arrival with algorithm, oci.SHA256 or oci.SHA512;
// Commit has to reread them for a digest of the other algorithm. The error is ErrNotStored if the disk cannot store the
// upload, ErrTooManyUploads if Config.MaxUploads are in progress, and oci.ErrDigestInvalid for an unknown algorithm.
func (s *Store) StartUpload(repo oci.Repository, algorithm string) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.Start(repo, algorithm) })
}

// CheckHostedSpace returns ErrNotStored if no further hosted byte fits, even after evicting the cache.
func (s *Store) CheckHostedSpace() error {
	release, err := s.space.ReserveHosted(1)
	release()
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotStored, err)
	}
	return nil
}

// StartPeerUpload starts the upload of a blob that a peer sends. Nobody can resume it, and a restart deletes it. The
// caller must limit the number of such uploads. It reserves disk space for size bytes; -1 means that the size is not
// known. The errors are those of StartUpload.
func (s *Store) StartPeerUpload(algorithm string, size int64) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.StartPeer(algorithm, size) })
}

// ResumeUpload opens an upload that was started before, by this process or an earlier one. It continues at Offset. The
// errors are oci.ErrNotFound for an unknown id, and ErrBusy when somebody has it open.
func (s *Store) ResumeUpload(id string) (*Upload, error) {
	return s.openUpload(func() (*upload.Upload, error) { return s.uploads.Resume(id) })
}

// openUpload calls open and wraps its result in an Upload. It returns ErrNotStored instead of waiting for a hung disk.
func (s *Store) openUpload(open func() (*upload.Upload, error)) (*Upload, error) {
	var u *upload.Upload
	err := s.dir.Unless(func() (err error) {
		u, err = open()
		return err
	}, func() { _ = u.Close() })
	if errors.Is(err, ErrHangs) {
		return nil, fmt.Errorf("open upload: %w: %w", ErrNotStored, err)
	}
	if err != nil {
		return nil, err
	}
	return &Upload{Upload: u, store: s}, nil
}

// FollowUpload returns a Follower at the start of an upload. The error is oci.ErrNotFound when no client's upload has
// this id.
func (s *Store) FollowUpload(id string) (*Follower, error) { return s.uploads.Follow(id) }

// Commit turns the upload into the whole blob d, and adds o to its metadata. It fails with an *oci.MismatchError when
// the bytes do not have digest d, with oci.ErrTooLarge when the blob would have too many pieces, and with ErrNotStored
// when the write fails. After an error the upload can continue, and nobody sees the blob. After success the caller only
// calls Close.
func (u *Upload) Commit(ctx context.Context, d oci.Digest, o Origin) error {
	return u.Upload.Commit(ctx, d, func(l *piece.List, file string) error { return u.store.commitFile(l, file, o) })
}
