//go:build system

package kube_test

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// newTokensCommand identifies the guide's Helm command that generates new tokens, which is the only upgrade without
// further flags.
const newTokensCommand = "reuse-values\n"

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
		"NODE1 NODE2", "n1 n2",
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

// listRegistriesCommand returns the command in docs/own-images.md that lists the registries of the nodes' images.
func listRegistriesCommand(t *testing.T) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/own-images.md")
	must(t, err)
	return string(regexp.MustCompile(`(?s)kubectl get nodes .*?\n\n`).Find(page))
}

// Readers copy the command's output to config.upstreams, so it must not list names that p2pd rejects there.
func TestGuideListsOnlyValidUpstreams(t *testing.T) {
	const kubectl = `kubectl() {
	echo docker.io/a/b:1 registry-1.docker.io/a/b:1 index.docker.io/a/b:1 registry.hub.docker.com/a/b:1 \
		docker.io:443/a/b:1 farm.internal/a:1 registry.example.com/a:1
}
`
	out, err := exec.Command("sh", "-c", kubectl+listRegistriesCommand(t)).CombinedOutput()
	if want := "docker.io\nregistry.example.com\n"; err != nil || string(out) != want {
		t.Errorf("listed registries = %q, %v; want %q", out, err, want)
	}
}
