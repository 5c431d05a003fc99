package blobstore_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
)

// A member can make a node link a hosted layer to any number of its own repositories. The links share a file with the
// hosted mark, and a file that is too large cannot be read.
func TestTheLinksOfAMemberDestroyNoHostedBlob(t *testing.T) {
	t.Parallel()
	dir, raw := t.TempDir(), []byte("layer")
	s, d := openDir(t, dir, nil), oci.FromBytes(oci.SHA256, raw)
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
		t.Errorf("Link of one more repository = %v; want oci.ErrTooLarge", err)
	}
	if err := errors.Join(s.AddRepoLink(repo(0), d),
		s.Put(t.Context(), d, raw, blobstore.Origin{Repository: repo(1001)}),
		s.Close()); err != nil {
		t.Fatal(err)
	}
	s = openDir(t, dir, nil)
	if info, err := s.Stat(d); !info.Hosted || len(s.RepoLinks(d)) != 1000 {
		t.Errorf("after a restart: hosted %t, %v, with %d links; want hosted, with 1000",
			info.Hosted, err, len(s.RepoLinks(d)))
	}
}
