package engineconfig

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// planUpstreamsIn calls PlanUpstreams for a p2pd.yaml that contains text.
func planUpstreamsIn(t *testing.T, text string, names ...string) (Change, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "p2pd.yaml")
	must(t, os.WriteFile(path, []byte(text), 0o600))
	return PlanUpstreams(path, names)
}

func TestPlanUpstreamsPreservesFile(t *testing.T) {
	const entry = `"a.example:5000": {}`
	for name, c := range map[string]struct{ before, after string }{
		"empty":         {"", "upstreams:\n  " + entry + "\n"},
		"only comments": {"#upstreams:\n#  b: {}", "#upstreams:\n#  b: {}\nupstreams:\n  " + entry + "\n"},
		"no section":    {"zone: a # rack\n", "zone: a # rack\nupstreams:\n  " + entry + "\n"},
		"indented":      {"  zone: a\n", "  zone: a\n  upstreams:\n    " + entry + "\n"},
		"empty section": {"upstreams: # none\nzone: a\n", "upstreams: # none\n  " + entry + "\nzone: a\n"},
		"block": {
			"upstreams:\n    # CI\n    b:\n        tag_ttl: 1m\nzone: a\n",
			"upstreams:\n    " + entry + "\n    # CI\n    b:\n        tag_ttl: 1m\nzone: a\n",
		},
		"flow":           {"upstreams: {b: {}} # CI\n", "upstreams: {" + entry + ", b: {}} # CI\n"},
		"empty flow":     {"upstreams: {}", "upstreams: {" + entry + "}"},
		"flow on a line": {"upstreams:\n  {b: {}}\n", "upstreams:\n  {" + entry + ", b: {}}\n"},
		"JSON":           {`{"zone": "a"}`, `{"upstreams": {` + entry + `}, "zone": "a"}`},
		"non-ASCII":      {`{zone: é, upstreams: {}}`, `{zone: é, upstreams: {` + entry + `}}`},
		"CRLF":           {"upstreams:\r\n  b: {}\r\n", "upstreams:\r\n  " + entry + "\r\n  b: {}\r\n"},
		"already listed": {"upstreams:\n  a.example:5000:\n", "upstreams:\n  a.example:5000:\n"},
	} {
		got, err := planUpstreamsIn(t, c.before, "a.example:5000")
		if err != nil || got.After.Text != c.after {
			t.Errorf("%s: PlanUpstreams(%q) = %q, %v; want %q", name, c.before, got.After.Text, err, c.after)
		}
	}
}

func TestPlanUpstreamsAddsEachNameOnce(t *testing.T) {
	got, err := planUpstreamsIn(t, "upstreams: {c.example: {}}", "a.example", "b.example", "b.example", "c.example")

	const want = `upstreams: {"a.example": {}, "b.example": {}, c.example: {}}`
	if err != nil || got.After.Text != want {
		t.Errorf("PlanUpstreams = %q, %v; want %q", got.After.Text, err, want)
	}
}

func TestPlanUpstreamsExplainsManualEdit(t *testing.T) {
	const want = `add upstreams: {"a.example": {}}`
	for _, text := range []string{"upstreams: null\n", "upstreams: [b]\n", "zone: a\n...\n", "upstreams: !!map {}\n"} {
		if got, err := planUpstreamsIn(t, text, "a.example"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("PlanUpstreams(%q) = %q, %v; want an error containing %q", text, got.After.Text, err, want)
		}
	}

	_, err := PlanUpstreams(filepath.Join(t.TempDir(), "missing"), []string{"a.example"})
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("PlanUpstreams for a missing file returned %v; want an error containing %q", err, want)
	}
}

func TestPlanUpstreamsRejectsAnsibleFile(t *testing.T) {
	template, err := os.ReadFile("../../../packaging/ansible/roles/pullonce/templates/p2pd.yaml.j2")
	must(t, err)
	header, _, _ := strings.Cut(string(template), "\n")
	text := header + "\nupstreams:\n  listed.example: {}\n"

	if _, err := planUpstreamsIn(t, text, "a.example"); !strings.Contains(fmt.Sprint(err), "pullonce_config") {
		t.Errorf("adding a registry returned %v; want an error that mentions pullonce_config", err)
	}
	if _, err := planUpstreamsIn(t, text, "listed.example"); err != nil {
		t.Errorf("adding a listed registry returned %v; want no error, because the file does not change", err)
	}
}

// An accepted edit only inserts text, and is not repeated.
func FuzzPlanUpstreams(f *testing.F) {
	for _, seed := range []string{"", "upstreams: {b: {}}", "upstreams:\n  b:\n", "{a: 1}", "a: |\n  b", "a:\rb:"} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		c, err := planUpstreamsIn(t, text, "a.example")
		if err != nil {
			return
		}

		rest := text
		for i := range len(c.After.Text) {
			rest = strings.TrimPrefix(rest, c.After.Text[i:i+1])
		}
		if rest != "" {
			t.Errorf("PlanUpstreams(%q) = %q; want all of the original text", text, c.After.Text)
		}

		if again, err := planUpstreamsIn(t, c.After.Text, "a.example"); err != nil || again.Before != again.After {
			t.Errorf("PlanUpstreams(%q) = %q, %v; want no change", c.After.Text, again.After.Text, err)
		}
	})
}
