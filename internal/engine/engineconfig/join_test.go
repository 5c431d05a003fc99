package engineconfig

import (
	"os"
	"path/filepath"
	"testing"
)

func TestJoinPreservesUnrelatedConfigLines(t *testing.T) {
	const join, trust = `join: ["10.0.0.1", "b"]` + "\n", "trust: {token_file: /t} # ours\n"
	for before, want := range map[string]string{
		"":                              "trust.token_file: /etc/p2pd/token\n" + join,
		"#join: [x]\n" + trust:          "#join: [x]\n" + trust + join,
		"join: [x] # old\n" + trust:     join + "# old\n" + trust,
		"join: [10.0.0.1, b]\n" + trust: "join: [10.0.0.1, b]\n" + trust,
		"join:\n- x\n# y\n- z\n\n# next\n" + trust: join + "# y\n\n# next\n" + trust,
		"join: [\n  x,\n]\n" + trust:               join + trust,
	} {
		path := filepath.Join(t.TempDir(), "p2pd.yaml")
		must(t, os.WriteFile(path, []byte(before), 0o600))

		j, err := PlanJoin(path, []string{"10.0.0.1", "b"}, 0)
		if err != nil || j.Config.After.Text != want {
			t.Errorf("PlanJoin(%q) = %q, %v; want %q", before, j.Config.After.Text, err, want)
		}
	}
}

func TestJoinUpdatesExpectedServerCountInPlace(t *testing.T) {
	for before, want := range map[string]string{
		"#catalog: {expect: 1}\n":            "#catalog: {expect: 1}\ncatalog.expect: 2\n",
		"catalog.expect: 3\n":                "catalog.expect: 2\n",
		"catalog: {expect: '1'} # was 1\n":   "catalog: {expect: '2'} # was 1\n",
		"zone: z1\ncatalog:\n  expect: 11\n": "zone: z1\ncatalog:\n  expect: 2\n",
	} {
		if got, err := withExpect(before, "2"); err != nil || got != want {
			t.Errorf("setting catalog.expect to 2 in %q produced %q (error: %v); want %q", before, got, err, want)
		}
	}
}
