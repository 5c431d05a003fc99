package blobstore_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A blob can be linked to at most 1,000 repositories. Otherwise, a malicious member could make its metadata file too
// large to load, and a pushed blob would lose its protection from eviction.
func TestRepositoryLinksPerBlobAreLimited(t *testing.T) {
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
		t.Errorf("after a restart, Hosted = %t (error: %v) with %d links; want a hosted blob with 1000 links",
			info.Hosted, err, len(s.RepoLinks(d)))
	}
}
