package main

import (
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

const (
	// versionPattern matches the version of a release, such as 1.2.0 or 1.2.0-rc1. It does not match the suffix of a
	// development version, such as 1.2.0-3-gabc1234.
	versionPattern = `(?:0|[1-9]\d*)(?:\.(?:0|[1-9]\d*)){2}(?:-(?:alpha|beta|rc)\.?(?:0|[1-9]\d*))?`

	changelogFile = "CHANGELOG.md"
)

var (
	releaseVersion = regexp.MustCompile(`^` + versionPattern + `$`)
	// developmentSuffix matches the suffix that git describe adds to a tag.
	developmentSuffix = regexp.MustCompile(`(-\d+-g[0-9a-f]+|-dirty)$`)

	// unreleasedHeading matches the heading of the changelog section for the next release.
	unreleasedHeading = regexp.MustCompile(`(?m)^## (Unreleased|\S+ \(not yet released\))$`)
	// noReleaseNote matches a block quote that applies only until the first release, and the blank line after it.
	noReleaseNote = regexp.MustCompile(`(?m)^> \*\*No release exists yet\.\*\*.*\n(>.*\n)*\n?`)
)

// A versionField is a place in a file that holds the current version. prefix is a regular expression for the text
// before the version.
type versionField struct{ path, prefix string }

func versionFields() []versionField {
	return []versionField{
		{chartDir + "/Chart.yaml", `^version: `},
		{chartDir + "/Chart.yaml", `^appVersion: `},
		{chartDir + "/README.md", `/charts/pullonce --version `},
		{chartDir + "/README.md", `name: pullonce, version: `},
		{"packaging/compose/compose.yaml", `PULLONCE_IMAGE:-\S+:`},
		{"docs/kubernetes.md", `/charts/pullonce --version `},
		{"docs/kubernetes.md", `registry\.example\.com/pullonce:`},
		{"docs/security.md", `@refs/tags/v`},
	}
}

// setVersion prepares the checkout in the current directory for a release, and prints the paths of the files that it
// changes. It writes nothing until it has checked all files.
func setVersion(version string, today time.Time, stdout io.Writer) error {
	changes, err := versionChanges(version, today)
	if err != nil {
		return err
	}

	for _, path := range slices.Sorted(maps.Keys(changes)) {
		if err := os.WriteFile(path, []byte(changes[path]), 0o644); err != nil {
			return err
		}
		fmt.Fprintln(stdout, path)
	}
	return nil
}

// checkTag returns an error if tag, such as v1.2.0, is not a valid release tag or setVersion has not prepared the
// checkout for that release. It accepts all development versions.
func checkTag(tag string) error {
	version, isTag := strings.CutPrefix(tag, "v")
	if !isTag || developmentSuffix.MatchString(version) {
		return nil
	}

	changes, err := versionChanges(version, time.Now())
	if err != nil || len(changes) == 0 {
		return err
	}
	return fmt.Errorf("run make set-version VERSION=%s before you tag %s; these files are out of date: %s",
		version, tag, strings.Join(slices.Sorted(maps.Keys(changes)), ", "))
}

// versionChanges returns the new text of each file that must change for a release, by path.
//
// A prerelease changes only the version fields. Its changes remain unreleased in the changelog, and the notes remain
// too, because GitHub's URL for the latest release ignores prereleases.
func versionChanges(version string, today time.Time) (map[string]string, error) {
	if !releaseVersion.MatchString(version) {
		return nil, fmt.Errorf("invalid version %q: expected a version such as 1.2.0 or 1.2.0-rc1", version)
	}

	before, err := readVersionedFiles()
	if err != nil {
		return nil, err
	}
	after := maps.Clone(before)

	for _, f := range versionFields() {
		field := regexp.MustCompile(`(?m)(` + f.prefix + `)` + versionPattern)
		if !field.MatchString(after[f.path]) {
			return nil, fmt.Errorf("%s has no version after %#q; update versionFields in scripts/release",
				f.path, f.prefix)
		}
		after[f.path] = field.ReplaceAllString(after[f.path], "${1}"+version)
	}

	if after[changelogFile], err = updateChangelog(after[changelogFile], version, today); err != nil {
		return nil, err
	}

	if !isPrerelease(version) {
		for path, text := range after {
			after[path] = noReleaseNote.ReplaceAllString(text, "")
		}
	}

	maps.DeleteFunc(after, func(path, text string) bool { return text == before[path] })
	return after, nil
}

func isPrerelease(version string) bool { return strings.Contains(version, "-") }

// readVersionedFiles returns the text of each document and each file that has a version field, by path.
func readVersionedFiles() (map[string]string, error) {
	paths := []string{changelogFile}
	for _, f := range versionFields() {
		paths = append(paths, f.path)
	}
	for _, pattern := range []string{"*.md", "docs/*.md"} {
		documents, err := filepath.Glob(pattern)
		if err != nil {
			return nil, err
		}
		paths = append(paths, documents...)
	}

	files := map[string]string{}
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		files[path] = string(text)
	}
	return files, nil
}

// updateChangelog gives the unreleased section the version and date of a final release. If the newest section already
// belongs to this release, it keeps its date.
func updateChangelog(text, version string, today time.Time) (string, error) {
	final, _, _ := strings.Cut(version, "-")
	heading := "## " + final + " - "
	_, sections, _ := strings.Cut(text, "\n## ")
	isNewest := strings.HasPrefix("## "+sections, heading)

	switch {
	case isNewest && !isPrerelease(version):
		return text, nil
	case strings.Contains(text, "\n"+heading):
		return "", fmt.Errorf("%s lists version %s as already released", changelogFile, final)
	case !unreleasedHeading.MatchString(text):
		return "", fmt.Errorf(`%s has no "## Unreleased" section that describes version %s`, changelogFile, version)
	case isPrerelease(version):
		return text, nil
	}
	return unreleasedHeading.ReplaceAllString(text, heading+today.UTC().Format(time.DateOnly)), nil
}
