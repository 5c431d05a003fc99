package registryapi_test

import (
	"context"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// The node forwards a Basic authentication challenge only if the ns query parameter names an upstream other than Docker
// Hub, so that clients never send a password to the wrong registry. Bearer challenges have no such restriction.
func TestChallengeForwardingDependsOnNamespace(t *testing.T) {
	const basic, bearer = `Basic realm="x"`, `Bearer realm="https://x/"`
	cfg := withUsers(t)
	cfg.Names.Upstreams = []string{oci.DockerHub, "quay.io"}

	for _, challenge := range []string{basic, bearer} {
		f := registrytest.NewHosted(t, nil)
		f.Fault = func(context.Context) error { return &auth.UnauthorizedError{Challenge: challenge} }
		server := registrytest.ServeHosted(t, cfg, f)

		for path, want := range map[string]struct{ basic, bearer bool }{
			"a/b/manifests/1?ns=quay.io":              {true, true},
			"a/b/manifests/1":                         {false, true},
			"a/b/manifests/1?ns=docker.io":            {false, true},
			"a/b/manifests/1?ns=registry-1.docker.io": {false, true},
			"quay.io/a/b/manifests/1":                 {false, true},
			"quay.io/a/b/manifests/1?ns=localhost":    {false, true},
		} {
			sent := registrytest.Send(t, server, "localhost", "GET", "/v2/"+path,
				nil).Header.Get("WWW-Authenticate") == challenge
			if wantSent := map[string]bool{basic: want.basic, bearer: want.bearer}[challenge]; sent != wantSent {
				t.Errorf("GET %s: upstream challenge %s was forwarded = %t; want %t", path, challenge, sent, wantSent)
			}
		}
	}
}
