package mirror

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// newTestCredentials returns ClientCredentials for an upstream without credentials of the farm.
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

func TestTokensOfOneClientReplaceNoLogins(t *testing.T) {
	c, repo := newTestCredentials(t), oci.Repository{Upstream: "registry.test", Path: "team/app"}
	c.add(repo, "Basic alice")
	for i := range 100 {
		c.add(repo, upstream.Secret(fmt.Sprint("Bearer ", i)))
	}
	got := c.list(repo)
	if !slices.Contains(got, "Basic alice") || len(got) != 1+maxCredentialsPerKind || got[0] != "Bearer 99" {
		t.Errorf("after 100 tokens of another client, there are %d credentials; want the latest %d, and alice's login",
			len(got), maxCredentialsPerKind)
	}
	for i := range 10 {
		c.add(repo, upstream.Secret(fmt.Sprint("Basic ", i)))
	}
	if got = c.list(repo); len(got) != 2*maxCredentialsPerKind {
		t.Errorf("after 10 more logins: %d credentials; want %d", len(got), 2*maxCredentialsPerKind)
	}
}
