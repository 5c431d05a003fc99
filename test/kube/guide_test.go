//go:build system

package kube_test

import (
	"os"
	"strings"
	"testing"
)

// rotateCommand identifies the guide's Helm command that generates new tokens, which is the only upgrade without
// further flags.
const rotateCommand = "reuse-values\n"

// guideCommand returns the first command in docs/kubernetes.md that contains text, adapted to the test cluster. It
// skips commands that download the released chart.
func guideCommand(t *testing.T, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/kubernetes.md")
	must(t, err)
	adapted := strings.NewReplacer(
		"\\\n", "",
		" packaging/helm/pullonce", " '"+absPath(t, chart)+"'",
		"registry.example.com/pullonce", "pullonce/pullonce",
		"NEW_TAG", "next",
	).Replace(string(page))

	for line := range strings.Lines(adapted) {
		isCommand := strings.HasPrefix(line, "helm ") || strings.HasPrefix(line, "kubectl ")
		usesReleasedChart := strings.Contains(line, " oci://")
		if isCommand && !usesReleasedChart && strings.Contains(line, text) {
			return strings.TrimSpace(line)
		}
	}

	t.Fatalf("docs/kubernetes.md has no command containing %q", text)
	return ""
}

// runFromGuide runs the first command in docs/kubernetes.md that contains text, with extraArgs appended.
func (c *cluster) runFromGuide(t *testing.T, text string, extraArgs ...string) string {
	t.Helper()
	return c.run(t, append([]string{"sh", "-c", guideCommand(t, text) + ` "$@"`, "sh"}, extraArgs...)...)
}
