package access_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
)

const deployRules = `rules:
- {match: docker.io/team/*, who: ci, allow: deploy}
- {match: farm.internal/web, who: "*", allow: deploy}
`

func TestDeployRuleMatchesFullRepositoryName(t *testing.T) {
	p := newFarm(t, deployRules, htpasswd(t, "ci", "c"), htpasswd(t, "bob", "b")).voter()

	for _, c := range []struct {
		user, upstream, path string
		want                 bool
	}{
		{"ci", "docker.io", "team/web", true},
		{"ci", "farm.internal", "web", true},
		{"ci", "docker.io", "teams/web", false},
		{"ci", "docker.io", "web", false},
		{"ci", "ghcr.io", "team/web", false},
		{"ci", "farm.internal", "team/web", false},
		{"ci", "farm.internal", "docker.io/team/web", false},
		{"bob", "farm.internal", "web", true},
		{"bob", "docker.io", "team/web", false},
	} {
		d, err := p.Deployer(t.Context(), auth.Caller{Authorization: basic(c.user, c.user[:1])}, true)
		repo := oci.Repository{Upstream: c.upstream, Path: c.path}
		if err != nil || d.User != c.user || d.May(repo) != c.want {
			t.Errorf("user %s authenticated as %q (error: %v), and permission to deploy %s = %t; want %t",
				c.user, d.User, err, repo, d.May(repo), c.want)
		}
	}
}

func TestDeployRuleDoesNotRestrictReads(t *testing.T) {
	p := newFarm(t, `rules: [{match: "*", who: ci, allow: deploy}]`, htpasswd(t, "ci", "c")).voter()
	if err := p.Allow(t.Context(), request(caller("ci", "c"), "team/app", auth.Read)); err != nil {
		t.Errorf("Allow(read) = %v; want nil", err)
	}
}

func TestDeployRuleCombinesWithReadAndWrite(t *testing.T) {
	p := newFarm(t, `rules: [{match: farm.internal/team/*, who: ci, allow: [read, write, deploy]}]`,
		htpasswd(t, "ci", "c")).voter()
	ci := auth.Caller{Authorization: basic("ci", "c")}

	if err := p.Allow(t.Context(), request(ci, "team/app", auth.Write)); err != nil {
		t.Errorf("Allow(write by ci) = %v; want nil", err)
	}
	err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", auth.Read))
	if !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("Allow(anonymous read) = %v; want ErrUnauthorized", err)
	}

	d, err := p.Deployer(t.Context(), ci, true)
	if repo := (oci.Repository{Upstream: "farm.internal", Path: "team/app"}); err != nil || !d.May(repo) {
		t.Errorf("authenticating user ci returned error %v, and permission to deploy %s = %t; want no error and true",
			err, repo, d.May(repo))
	}
}

// Access is denied if the stored rules are invalid, for example after restoring an old backup or changing
// hosted.prefix.
func TestInvalidStoredRulesDenyAccess(t *testing.T) {
	p := newFarm(t, `rules: [{match: team/*, who: ci, allow: read}]`, htpasswd(t, "ci", "c")).voter()

	err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", auth.Read))
	if want := "read the farm's access rules"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Allow(anonymous read) = %v; want an error containing %q", err, want)
	}
}

func TestDeployDeniedByDefault(t *testing.T) {
	const everything = `rules: [{match: "*", who: ["*", anonymous], allow: [read, write, delete]}]`
	for _, c := range []struct {
		rules string
		creds auth.Credential
		want  error
	}{
		{"", "", oci.ErrUnauthorized},
		{"", basic("ci", "c"), oci.ErrUnauthorized},
		{access.DefaultPermissions, basic("ci", "c"), oci.ErrDenied},
		{everything, basic("ci", "c"), oci.ErrDenied},
		{deployRules, "", oci.ErrUnauthorized},
		{deployRules, "Bearer x", oci.ErrUnauthorized},
	} {
		p := newFarm(t, c.rules, htpasswd(t, "ci", "c")).voter()
		_, err := p.Deployer(t.Context(), auth.Caller{Authorization: c.creds, Local: true}, false)
		if !errors.Is(err, c.want) {
			t.Errorf("authorizing a deployment with credentials %q and rules %q returned %v; want %v",
				string(c.creds), c.rules, err, c.want)
		}
	}
}

func TestDeployLoginIsDelayedAfterWrongPasswords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, deployRules, htpasswd(t, "ci", "c")).voter()

		start := time.Now()
		for guess := range strings.FieldsSeq("d e f g h i") {
			_, err := p.Deployer(t.Context(), auth.Caller{Authorization: basic("ci", guess)}, true)
			if !errors.Is(err, oci.ErrUnauthorized) {
				t.Fatalf("authorizing a deployment with a wrong password returned %v; want ErrUnauthorized", err)
			}
		}

		if took := time.Since(start); took < 4*time.Second {
			t.Errorf("6 failed logins took %v; want at least 4s", took)
		}
	})
}

func TestAccessConfigRejectsUnenforceableRules(t *testing.T) {
	for rule, want := range map[string]string{
		"{match: docker.io/team/*, who: ci, allow: [read, deploy]}": "only the deploy permission can be granted " +
			"outside farm.internal/",
		"{match: team/*, who: ci, allow: deploy}":                    "as in farm.internal/team/*",
		"{match: team/*, who: ci, allow: read}":                      "as in farm.internal/team/*",
		"{match: farm.internal, who: ci, allow: read}":               "begin with the registry",
		"{match: 'farm.internal:5000/team/*', who: ci, allow: read}": "omit the port",
		"{match: farm.example/team/*, who: [], allow: []}":           "only the deploy permission",
		"{match: docker.io, who: ci, allow: deploy}":                 "begin with the registry",
		"{match: docker.io/*, who: anonymous, allow: deploy}":        "cannot be granted to anonymous",
	} {
		err := access.CheckPermissions("farm.internal", []byte("rules: ["+rule+"]"))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("CheckPermissions(%s) = %v; want an error containing %q", rule, err, want)
		}
	}
}
