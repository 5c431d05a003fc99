package engineconfig

import (
	"context"
	"fmt"
	"regexp"
	"slices"
)

// TestedVersion returns the newest version of the engine with which this release was tested, or "" if there is none.
// docs/compatibility.md lists the same versions.
func (e Engine) TestedVersion() string {
	switch e.Name {
	case "docker":
		return "29.9.1"
	case "containerd":
		return "2.4.4"
	case "podman":
		return "4.3.1"
	}
	return ""
}

// releasePattern matches a version without any suffix, such as a distribution's revision.
var releasePattern = regexp.MustCompile(`\d+\.\d+\.\d+`)

// UntestedVersion returns the engine's version if it is newer than TestedVersion. It returns "" otherwise, and also if
// the version cannot be determined.
func (e Engine) UntestedVersion(ctx context.Context) string {
	if e.TestedVersion() == "" || e.IsHostsDir {
		return ""
	}

	version := releasePattern.FindString(e.versionText(ctx))
	if slices.Compare(releaseNumbers(version), releaseNumbers(e.TestedVersion())) <= 0 {
		return ""
	}
	return version
}

// releaseNumbers returns the three parts of a version. They are zero if the version is empty.
func releaseNumbers(version string) []int {
	numbers := make([]int, 3)
	_, _ = fmt.Sscanf(version, "%d.%d.%d", &numbers[0], &numbers[1], &numbers[2])
	return numbers
}

// versionText returns text that contains the engine's version, or "" if the engine does not respond.
func (e Engine) versionText(ctx context.Context) string {
	if e.queryDocker != nil { // the client's version may differ
		info, _ := e.queryDocker(ctx, e)
		return info.ServerVersion
	}
	out, _ := output(ctx, e.Name, "--version")
	return string(out)
}
