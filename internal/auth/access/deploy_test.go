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

const deployRights = `rules:
- {match: docker.io/team/*, who: ci, allow: deploy}
- {match: farm.internal/web, who: "*", allow: deploy}
`

func TestARuleForDeployMatchesWholeNames(t *testing.T) {
	p := newFarm(t, deployRights, line(t, "ci", "c"), line(t, "bob", "b")).voter()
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
			t.Errorf("Deployer(%s) = %q, %v, and May(%s) = %t; want %t", c.user, d.User, err, repo, d.May(repo), c.want)
		}
	}
}

func TestARuleForDeployClosesNoHostedRepository(t *testing.T) {
	p := newFarm(t, `rules: [{match: "*", who: ci, allow: deploy}]`, line(t, "ci", "c")).voter()
	if err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", auth.Read)); err != nil {
		t.Errorf("an anonymous read = %v; want it allowed", err)
	}
}

func TestOneRuleGivesAllRightsOnAHostedRepository(t *testing.T) {
	p := newFarm(t, `rules: [{match: farm.internal/team/*, who: ci, allow: [read, write, deploy]}]`,
		line(t, "ci", "c")).voter()
	ci := auth.Caller{Authorization: basic("ci", "c")}
	if err := p.Allow(t.Context(), request(ci, "team/app", auth.Write)); err != nil {
		t.Errorf("a push by ci = %v; want it allowed", err)
	}
	if err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", auth.Read)); err == nil {
		t.Error("an anonymous read is allowed; want it refused")
	}
	d, err := p.Deployer(t.Context(), ci, true)
	if repo := (oci.Repository{Upstream: "farm.internal", Path: "team/app"}); err != nil || !d.May(repo) {
		t.Errorf("Deployer(ci) = %v, and May(%s) = %t; want true", err, repo, d.May(repo))
	}
}

// Such rights come from an old backup, or from a change of hosted.prefix.
func TestStoredRightsThatAreInvalidOpenNothing(t *testing.T) {
	p := newFarm(t, `rules: [{match: team/*, who: ci, allow: read}]`, line(t, "ci", "c")).voter()
	if err := p.Allow(t.Context(), request(auth.Caller{}, "team/app", auth.Read)); err == nil {
		t.Error("an anonymous read is allowed; want it refused")
	}
}

func TestNobodyMayDeployByDefault(t *testing.T) {
	const everything = `rules: [{match: "*", who: ["*", anonymous], allow: [read, write, delete]}]`
	for _, c := range []struct {
		rights string
		login  auth.Credential
		want   error
	}{
		{"", "", oci.ErrUnauthorized},
		{"", basic("ci", "c"), oci.ErrUnauthorized},
		{access.DefaultRights, basic("ci", "c"), oci.ErrDenied},
		{everything, basic("ci", "c"), oci.ErrDenied},
		{deployRights, "", oci.ErrUnauthorized},
		{deployRights, "Bearer x", oci.ErrUnauthorized},
	} {
		p := newFarm(t, c.rights, line(t, "ci", "c")).voter()
		if _, err := p.Deployer(t.Context(), auth.Caller{Authorization: c.login, Local: true}, false); !errors.Is(err,
			c.want) {
			t.Errorf("Deployer(%q) with the rights %q = %v; want %v", string(c.login), c.rights, err, c.want)
		}
	}
}

func TestWrongPasswordsOfDeployersAreSlowedDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, deployRights, line(t, "ci", "c")).voter()
		start := time.Now()
		for guess := range strings.FieldsSeq("d e f g h i") {
			if _, err := p.Deployer(t.Context(), auth.Caller{Authorization: basic("ci", guess)},
				true); !errors.Is(err, oci.ErrUnauthorized) {
				t.Fatalf("Deployer with a wrong password = %v; want unauthorized", err)
			}
		}
		if took := time.Since(start); took < 4*time.Second {
			t.Errorf("six guesses took %v; want 4 s or more", took)
		}
	})
}

func TestARuleThatCannotDoWhatItSaysIsRefused(t *testing.T) {
	for rule, want := range map[string]string{
		"{match: docker.io/team/*, who: ci, allow: [read, deploy]}": "only the deploy permission can be granted " +
			"outside farm.internal/",
		"{match: team/*, who: ci, allow: deploy}":             "as in farm.internal/team/*",
		"{match: team/*, who: ci, allow: read}":               "as in farm.internal/team/*",
		"{match: farm.internal, who: ci, allow: read}":        "begin with the registry",
		"{match: farm.example/team/*, who: [], allow: []}":    "only the deploy permission",
		"{match: docker.io, who: ci, allow: deploy}":          "begin with the registry",
		"{match: docker.io/*, who: anonymous, allow: deploy}": "cannot be granted to anonymous",
	} {
		if err := access.CheckRights("farm.internal", []byte("rules: ["+rule+"]")); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("CheckRights(%s) = %v; want %q", rule, err, want)
		}
	}
}
