package blobstore

import (
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// AddRepoLink allows clients to read blob d through repo. The blob may be committed or partial. If the disk write
// fails, the link lasts until the process exits. AddRepoLink returns oci.ErrNotFound if the blob is missing, and
// oci.ErrTooLarge if the blob already has 1,000 other links.
func (s *Store) AddRepoLink(repo oci.Repository, d oci.Digest) error {
	full := false
	err := s.changeMetadata(d, func(m metadata) metadata {
		full = len(m.RepoLinks) >= maxRepoLinks && !m.hasRepoLink(repo)
		return m.withRepoLink(repo)
	})
	if full {
		return fmt.Errorf("cannot associate blob %s with any more repositories: %w", d, oci.ErrTooLarge)
	}
	return err
}

// RemoveRepoLink removes any link between repo and blob d.
func (s *Store) RemoveRepoLink(repo oci.Repository, d oci.Digest) error {
	if !s.HasRepoLink(repo, d) {
		return nil
	}
	return s.changeMetadata(d, func(m metadata) metadata { return m.withoutRepoLink(repo) })
}

// HasRepoLink reports whether blob d is linked to repo. It performs no disk I/O.
func (s *Store) HasRepoLink(repo oci.Repository, d oci.Digest) bool {
	m, ok := s.metadata(d)
	return ok && m.hasRepoLink(repo)
}

// RepoLinks returns the repositories linked to blob d, or nil if the blob is missing.
func (s *Store) RepoLinks(d oci.Digest) []oci.Repository {
	m, _ := s.metadata(d)
	return slices.Clone(m.RepoLinks)
}

// SetHosted sets or clears a blob's hosted flag. Hosted blobs are never evicted. For a committed blob, the change is
// durable. A partial blob cannot be marked as hosted, because its piece list may be wrong.
//
// SetHosted returns oci.ErrNotFound if the blob is missing, and ErrNotStored if the write fails.
func (s *Store) SetHosted(d oci.Digest, hosted bool) error {
	change := func(m metadata) metadata {
		m.Hosted = hosted
		return m
	}

	if !hosted {
		return s.changeMetadata(d, change)
	}

	defer s.locks.lock(d)()
	if found, err := s.blobs.changeMetadata(d, change); found {
		return err
	}
	return fmt.Errorf("mark blob %s as hosted: %w", d, oci.ErrNotFound)
}

// metadata returns the metadata of a committed or partial blob, or false if the blob is missing.
func (s *Store) metadata(d oci.Digest) (metadata, bool) {
	if m, ok := s.blobs.metadata(d); ok {
		return m, true
	}
	if m, ok := s.partials.metadata(d); ok {
		return m, true
	}
	return s.blobs.metadata(d) // check again, in case the blob was just committed
}

// changeMetadata applies change to the metadata of a committed or partial blob and persists it. It returns
// oci.ErrNotFound if the blob is missing; see blobs.changeMetadata for other errors.
func (s *Store) changeMetadata(d oci.Digest, change func(metadata) metadata) error {
	defer s.locks.lock(d)()
	if found, err := s.blobs.changeMetadata(d, change); found {
		return err
	}
	return s.partials.changeMetadata(d, change)
}
