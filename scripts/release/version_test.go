package main

import (
	"io"
	"maps"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"
)

// nextVersion is later than any real release.
const nextVersion = "987.6.5"

func releaseDay() time.Time { return time.Date(2030, time.March, 4, 12, 0, 0, 0, time.UTC) }

// copyCheckout changes to a copy of the repository's documents and packaging files. The copy always has unreleased
// changes and a note, so that the tests behave the same before and after a release.
func copyCheckout(t *testing.T) {
	t.Helper()
	dir := t.TempDir()
	shell(t, "../..", "cp -R *.md docs packaging '"+dir+"'")
	t.Chdir(dir)

	changelog := readCheckout(t)[changelogFile]
	if !unreleasedHeading.MatchString(changelog) {
		writeFile(t, changelogFile, strings.Replace(changelog, "\n## ", "\n## Unreleased\n\n## ", 1))
	}
	writeFile(t, "docs/note.md", "Before.\n\n> **No release exists yet.** First line,\n> second line.\n\nAfter.\n")
}

// readCheckout returns the text of all files in the current directory, by path.
func readCheckout(t *testing.T) map[string]string {
	t.Helper()
	files, err := readTree(".", "", 0)
	if err != nil {
		t.Fatal(err)
	}

	texts := map[string]string{}
	for _, f := range files {
		texts[f.name] = string(f.data)
	}
	return texts
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func mustSetVersion(t *testing.T, version string, today time.Time) {
	t.Helper()
	if err := setVersion(version, today, io.Discard); err != nil {
		t.Fatalf("setVersion(%s) = %v; want success", version, err)
	}
}

// This test fails if a file gains a version number, or a statement that no release exists, that setVersion misses.
func TestSetVersionUpdatesAllFiles(t *testing.T) {
	copyCheckout(t)
	old, err := readChart()
	if err != nil {
		t.Fatal(err)
	}

	mustSetVersion(t, nextVersion, releaseDay())

	files := readCheckout(t)
	stale := regexp.MustCompile(`(?i)[^\d.]` + regexp.QuoteMeta(old.Version) + `\.?[^\d.]|` +
		`no\s+release\s+(exists|yet)|not\s+(yet\s+)?(been\s+)?(released|published)\s+yet|` +
		`not\s+yet\s+(been\s+)?released`)
	for path, text := range files {
		mayMentionVersions := path == changelogFile || path == "docs/releasing.md" ||
			strings.HasPrefix(path, "docs/adr/")
		if found := stale.FindString(text); found != "" && !mayMentionVersions {
			t.Errorf("%s still contains %q; want it listed in versionFields, or in a note that matches %s",
				path, found, noReleaseNote)
		}
	}

	if c, err := readChart(); err != nil || c != (chart{nextVersion, nextVersion}) {
		t.Errorf("readChart() = %v, %v; want version and appVersion %s", c, err, nextVersion)
	}
	if heading := "\n## " + nextVersion + " - 2030-03-04\n"; !strings.Contains(files[changelogFile], heading) {
		t.Errorf("%s does not contain %q", changelogFile, heading)
	}
	if got, want := files["docs/note.md"], "Before.\n\nAfter.\n"; got != want {
		t.Errorf("document with a note = %q; want %q", got, want)
	}
}

func TestSetVersionIsIdempotent(t *testing.T) {
	copyCheckout(t)
	mustSetVersion(t, nextVersion, releaseDay())
	first := readCheckout(t)

	mustSetVersion(t, nextVersion, releaseDay().AddDate(0, 0, 1))
	if !maps.Equal(readCheckout(t), first) {
		t.Error("setting the same version a day later changed files; want no changes")
	}
}

func TestSetVersionKeepsNotesForPrerelease(t *testing.T) {
	copyCheckout(t)
	before := readCheckout(t)

	mustSetVersion(t, nextVersion+"-rc1", releaseDay())
	after := readCheckout(t)
	for _, path := range []string{changelogFile, "docs/note.md"} {
		if after[path] != before[path] {
			t.Errorf("setting a prerelease version changed %s; want it unchanged", path)
		}
	}
	if c, err := readChart(); err != nil || c.Version != nextVersion+"-rc1" {
		t.Errorf("readChart() = %v, %v; want version %s-rc1", c, err, nextVersion)
	}

	mustSetVersion(t, nextVersion, releaseDay())
	for path, text := range readCheckout(t) {
		if strings.Contains(text, nextVersion+"-rc1") {
			t.Errorf("%s contains the prerelease version after the final version was set", path)
		}
	}
}

func TestSetVersionChangesNothingOnError(t *testing.T) {
	const released = "# Changelog\n\n## 2.0.0 - 2030-01-02\n\n## 1.0.0 - 2030-01-01\n"
	for _, c := range []struct{ name, version, path, text, want string }{
		{name: "empty version", want: "invalid version"},
		{name: "tag", version: "v1.2.0", want: "invalid version"},
		{name: "two numbers", version: "1.2", want: "invalid version"},
		{name: "leading zero", version: "1.02.0", want: "invalid version"},
		{name: "package version", version: "1.2.0~rc1", want: "invalid version"},
		{"missing field", nextVersion, "docs/security.md", "# Security\n", "docs/security.md has no version"},
		{"no unreleased changes", nextVersion, changelogFile, released, "Unreleased"},
		{"earlier release", "1.0.0", changelogFile, released, "already released"},
		{"candidate after release", "2.0.0-rc1", changelogFile, released, "already released"},
	} {
		t.Run(c.name, func(t *testing.T) {
			copyCheckout(t)
			if c.path != "" {
				writeFile(t, c.path, c.text)
			}
			before := readCheckout(t)

			err := run(t.Context(), []string{"set-version", c.version}, io.Discard)
			if err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("set-version %q = %v; want an error that contains %q", c.version, err, c.want)
			}
			if !maps.Equal(readCheckout(t), before) {
				t.Errorf("set-version %q changed files; want no changes", c.version)
			}
		})
	}
}

func TestCheckTagRequiresSetVersion(t *testing.T) {
	copyCheckout(t)
	mustSetVersion(t, nextVersion+"-rc1", releaseDay())

	for tag, want := range map[string]bool{
		"v" + nextVersion + "-rc1": true,
		"v" + nextVersion + "-rc2": false,
		"v" + nextVersion:          false,
		"v" + nextVersion + "-RC1": false, // package managers would sort it after the final release
		"v1.1.0-3-gabcdef0":        true,
		"v1.1.0-dirty":             true,
		"abcdef0":                  true,
	} {
		if err := checkTag(tag); (err == nil) != want {
			t.Errorf("checkTag(%s) with version %s-rc1 = %v; want success: %v", tag, nextVersion, err, want)
		}
	}
}
