package access_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
)

// A Grant ends with a rule for every repository, so that no agent applies a default of its own (P6).
func TestGrantCarriesDefault(t *testing.T) {
	const teamRule = `rules: [{match: farm.internal/team/*, who: alice, allow: read}]`
	for _, c := range []struct {
		name, document string
		credential     auth.Credential
		want           auth.Action
	}{
		{"user", access.DefaultPermissions, basic("alice", "a"), all},
		{"anonymous", access.DefaultPermissions, "", 0},
		{"user with deploy rule", `rules: [{match: "*", who: alice, allow: deploy}]`, basic("alice", "a"), all},
		{"user with rules", teamRule, basic("alice", "a"), 0},
		{"anonymous with rules", teamRule, "", 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFarm(t, c.document, htpasswd(t, "alice", "a"))
			sent, err := f.authority().Grant(t.Context(), "n", c.credential)
			if err != nil {
				t.Fatal(err)
			}

			raw, err := json.Marshal(sent)
			if err != nil {
				t.Fatal(err)
			}
			var g access.Grant
			if err := json.Unmarshal(raw, &g); err != nil || len(g.Rules) == 0 {
				t.Fatalf("decoding %s: %v; want at least one rule", raw, err)
			}

			if last := g.Rules[len(g.Rules)-1]; !last.Match.All || last.Allow != c.want {
				t.Errorf("last rule = %+v; want one that allows %q on every repository", last, c.want)
			}
		})
	}
}

// A rule for one repository neither opens the repositories below it, nor lets its user write elsewhere (P6).
func TestRulesGrantNothingElse(t *testing.T) {
	p := newFarm(t, `rules: [{match: farm.internal/team/app, who: web, allow: read}]`, htpasswd(t, "web", "w")).voter()

	for _, path := range []string{"team/app/cache", "base/debian"} {
		for _, who := range []auth.Caller{{}, {Local: true}, caller("web", "w")} {
			for _, action := range []auth.Action{auth.Read, auth.List, auth.Write, auth.Delete} {
				if p.Allow(t.Context(), request(who, path, action)) == nil {
					t.Errorf("Allow(%+v, %s, %v) = nil; want an error", who, path, action)
				}
			}
		}
	}
}

func TestCheckNewPermissionsRejectsCommaList(t *testing.T) {
	document := []byte("rules:\n- match: '*'\n  who: alice, bob\n  allow: read")

	err := access.CheckNewPermissions("farm.internal", document)
	if want := "rule 1: put a list of users in brackets, as in who: [alice, bob]"; fmt.Sprint(err) != want {
		t.Errorf("CheckNewPermissions() = %v; want %q", err, want)
	}
	if err := access.CheckPermissions("farm.internal", document); err != nil {
		t.Errorf("CheckPermissions() = %v; want a stored document to stay valid", err)
	}

	oneUser := []byte(`rules: [{match: "*", who: ["Doe, Jane"], allow: read}]`)
	if err := access.CheckNewPermissions("farm.internal", oneUser); err != nil {
		t.Errorf("CheckNewPermissions(user name with a comma) = %v; want nil", err)
	}
}

func TestCheckNewPermissionsLimitsAliases(t *testing.T) {
	repeated := func(names, aliases int) []byte {
		return fmt.Appendf(nil, `rules: [&r {match: "*", allow: read, who: [%sa]}%s]`,
			strings.Repeat("a,", names), strings.Repeat(",*r", aliases))
	}

	if err := access.CheckNewPermissions("farm.internal", repeated(200, 50)); err != nil {
		t.Errorf("CheckNewPermissions(50 aliases of 200 names) = %v; want nil", err)
	}

	var err error
	allocations := testing.AllocsPerRun(1, func() {
		err = access.CheckNewPermissions("farm.internal", repeated(30000, 1500))
	})
	if err == nil || !strings.Contains(err.Error(), "alias") || allocations > 1e7 {
		t.Errorf("CheckNewPermissions(1,500 aliases of 30,000 names) = %v after %.0f allocations; "+
			"want an error about aliases after at most 10 million", err, allocations)
	}
}

func TestDisplayPermissionsCorrectsOutdatedComment(t *testing.T) {
	const stored = "# Anyone can pull images. Logged-in users can also push and delete them.\nrules: []\n"
	if got := string(access.DisplayPermissions([]byte(stored))); got != access.DefaultPermissions {
		t.Errorf("DisplayPermissions() = %q; want %q", got, access.DefaultPermissions)
	}
}

func TestCheckNewPermissionsRejectsCapitalizedAnonymous(t *testing.T) {
	err := access.CheckNewPermissions("farm.internal", []byte(`rules: [{match: "*", who: Anonymous, allow: read}]`))
	if err == nil || !strings.Contains(err.Error(), "write who: anonymous") {
		t.Errorf("CheckNewPermissions() = %v; want an error that gives the correct spelling", err)
	}
}

func TestParseHtpasswdRejectsCRLineEndings(t *testing.T) {
	text := strings.ReplaceAll(htpasswd(t, "alice", "a")+htpasswd(t, "bob", "b"), "\n", "\r")
	if _, err := access.ParseHtpasswd([]byte(text)); err == nil || !strings.Contains(err.Error(), "carriage return") {
		t.Errorf("ParseHtpasswd(%q) = %v; want an error about the line endings", text, err)
	}
}
