//go:build system

package kube_test

import (
	"os"
	"strings"
	"testing"
)

// documented returns the command of docs/kubernetes.md that contains a text, as a shell line for the test's cluster.
func documented(t *testing.T, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/kubernetes.md")
	must(t, err)
	adapted := strings.NewReplacer(
		"\\\n", "",
		" packaging/helm/pullonce", " '"+absolute(t, chart)+"'",
		"registry.example.com/pullonce", "pullonce/pullonce",
		"NEW_TAG", "next",
	).Replace(string(page))
	for line := range strings.Lines(adapted) {
		isCommand := strings.HasPrefix(line, "helm ") || strings.HasPrefix(line, "kubectl ")
		if isCommand && strings.Contains(line, text) {
			return strings.TrimSpace(line)
		}
	}
	t.Fatalf("the page has no command with %q", text)
	return ""
}

// follow runs the page's command that contains a text, with more arguments.
func (c *cluster) follow(t *testing.T, text string, more ...string) string {
	t.Helper()
	return c.run(t, append([]string{"sh", "-c", documented(t, text) + ` "$@"`, "sh"}, more...)...)
}
