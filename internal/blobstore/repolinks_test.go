package blobstore_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A farm member can make a node link a hosted layer to many repositories. Without a limit, the metadata file would grow
// too large to load, and the blob would lose the hosted flag that is stored in the same file.
func TestRepoLinkLimitProtectsHostedBlob(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	raw := []byte("layer")
	s := openDir(t, dir, nil)
	d := oci.FromBytes(oci.SHA256, raw)
	repo := func(n int) oci.Repository {
		return oci.Repository{Upstream: oci.DockerHub, Path: fmt.Sprint("mallory/", strings.Repeat("x", 230), n)}
	}
	if err := errors.Join(s.Put(t.Context(), d, raw, blobstore.Origin{}), s.SetHosted(d, true)); err != nil {
		t.Fatal(err)
	}

	for n := range 1000 {
		if err := s.AddRepoLink(repo(n), d); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.AddRepoLink(repo(1000), d); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("AddRepoLink beyond the 1000-link limit = %v; want oci.ErrTooLarge", err)
	}

	err := errors.Join(
		s.AddRepoLink(repo(0), d),
		s.Put(t.Context(), d, raw, blobstore.Origin{Repository: repo(1001)}),
		s.Close(),
	)
	if err != nil {
		t.Fatal(err)
	}

	s = openDir(t, dir, nil)
	if info, err := s.Stat(d); !info.Hosted || len(s.RepoLinks(d)) != 1000 {
		t.Errorf("after restart: Hosted = %t, error = %v, link count = %d; want true, nil, 1000",
			info.Hosted, err, len(s.RepoLinks(d)))
	}
}
