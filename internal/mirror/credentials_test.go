package mirror

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// newTestCredentials returns a ClientCredentials for an upstream that has no farm-wide credentials configured.
func newTestCredentials(t *testing.T) *ClientCredentials {
	t.Helper()
	cfg := upstream.Default()
	cfg.URL = "http://registry.test"
	client, err := upstream.New(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return newClientCredentials(func(oci.Repository) (*upstream.Client, error) { return client, nil })
}

// Tokens and passwords have separate limits, so one client's tokens cannot evict another client's password.
func TestClientTokensDoNotEvictCachedPasswords(t *testing.T) {
	c := newTestCredentials(t)
	repo := oci.Repository{Upstream: "registry.test", Path: "team/app"}
	c.add(repo, "Basic alice")

	for i := range 100 {
		c.add(repo, upstream.Secret(fmt.Sprint("Bearer ", i)))
	}
	got := c.list(repo)
	if !slices.Contains(got, "Basic alice") || len(got) != 1+maxCredentialsPerKind || got[0] != "Bearer 99" {
		t.Errorf("%d credentials are cached after adding 100 tokens; want the newest %d tokens and alice's password",
			len(got), maxCredentialsPerKind)
	}

	for i := range 10 {
		c.add(repo, upstream.Secret(fmt.Sprint("Basic ", i)))
	}
	if got = c.list(repo); len(got) != 2*maxCredentialsPerKind {
		t.Errorf("%d credentials are cached after adding 10 passwords; want %d", len(got), 2*maxCredentialsPerKind)
	}
}
