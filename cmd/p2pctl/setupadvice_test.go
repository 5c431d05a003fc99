package main_test

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	p2pctl "github.com/pullonce/pullonce/cmd/p2pctl"
	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// writeTempFile writes a file in a new temporary directory, and returns its path.
func writeTempFile(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// hostsDirWithDefault returns a containerd hosts directory that applies the given settings to every registry.
func hostsDirWithDefault(t *testing.T, settings string) string {
	t.Helper()
	return filepath.Dir(filepath.Dir(writeTempFile(t, "_default/hosts.toml", settings)))
}

func checkConfigLoads(t *testing.T, text string) {
	t.Helper()
	sources := config.Sources{
		File:      writeTempFile(t, "p2pd.yaml", text),
		DiskBytes: 1 << 40,
	}
	if _, err := config.Load(sources); err != nil {
		t.Errorf("Load(%q) = %v; want no error", text, err)
	}
}

func TestSetupWithHostsDirPointsToGuide(t *testing.T) {
	spegel := httptest.NewServer(http.NotFoundHandler())
	defer spegel.Close()
	args := []string{
		"setup", "containerd", "--dry-run", "--mirror=127.0.0.1:5000", "--upstreams=docker.io,farm.internal",
		"--hosts-dir", hostsDirWithDefault(t, fmt.Sprintf("[host.%q]\n", spegel.URL)),
	}

	var stdout, stderr strings.Builder
	code := p2pctl.Run(t.Context(), args, &stdout, &stderr)

	got, want := stderr.String(), "kubernetes.md#keep-an-existing-mirror"
	if code != 0 || strings.Count(got, "\n") != 1 || !strings.Contains(got, want) {
		t.Errorf("setup exited with %d and printed %q; want 0 and one line with %q", code, got, want)
	}
}

func TestSetupSnippetsForUpstreamsAreValid(t *testing.T) {
	plain := httptest.NewServer(http.NotFoundHandler())
	defer plain.Close()
	secure := httptest.NewTLSServer(http.NotFoundHandler())
	defer secure.Close()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw})

	m := engineconfig.Mirror{
		Address:      "127.0.0.1:5000",
		Upstreams:    []string{"docker.io", "ghcr.io", "registry.example:5443"},
		LocalProblem: func(string) string { return "connection refused" },
	}

	for name, settings := range map[string]string{
		"http": fmt.Sprintf("[host.%q]\n", plain.URL),
		"path": fmt.Sprintf("[host.%q]\noverride_path = true\n", plain.URL+"/v2/proxy"),
		"ca":   fmt.Sprintf("[host.%q]\nca = %q\n", secure.URL, writeTempFile(t, "ca.crt", string(ca))),
		// An IPv4-mapped address also works on machines without IPv6.
		"ipv6": fmt.Sprintf("[host.%q]\n", strings.Replace(plain.URL, "127.0.0.1", "[::ffff:127.0.0.1]", 1)),
	} {
		e := engineconfig.HostsDir(hostsDirWithDefault(t, settings), "")

		t.Run("existing mirror/"+name, func(t *testing.T) {
			advice := p2pctl.ExistingMirrorsText(e.Name, e.ExistingMirrors(t.Context(), m, nil, false))
			snippets := regexp.MustCompile(`(?m)^upstreams:\n( .*\n)+`).FindAllString(advice, -1)
			if len(snippets) != 2 {
				t.Fatalf("advice = %q; want 2 snippets", advice)
			}

			for _, snippet := range snippets {
				checkConfigLoads(t, snippet)
			}
		})

		t.Run("unreachable upstream/"+name, func(t *testing.T) {
			unreachable, err := e.CheckUpstreams(t.Context(), m, false)
			if err != nil || len(unreachable) != len(m.Upstreams) {
				t.Fatalf("CheckUpstreams = %v, %v; want all of %v", unreachable, err, m.Upstreams)
			}

			for _, u := range unreachable {
				entry := regexp.MustCompile(`".*}`).FindString(u.Fix)
				if entry == "" {
					t.Fatalf("advice = %q; want an upstream entry", u.Fix)
				}
				checkConfigLoads(t, "upstreams:\n  "+entry+"\n")
			}
		})
	}
}

func TestSetupSnippetForContainersIsValid(t *testing.T) {
	change, err := engineconfig.PlanContainers(writeTempFile(t, "p2pd.yaml", ""))
	if err != nil {
		t.Fatal(err)
	}

	checkConfigLoads(t, change.After.Text)
}

func TestSetupSnippetsForSharingAreValid(t *testing.T) {
	snippets := regexp.MustCompile(`shared: (\w+|\[.*])`).FindAllString(p2pctl.ExistingMirrorAdvice, -1)
	if len(snippets) == 0 {
		t.Fatalf("advice = %q; want a shared setting", p2pctl.ExistingMirrorAdvice)
	}

	const format = "upstreams: {docker.io: {url: 'https://mirror.test', username: robot, password_file: %q, %s}}"
	for _, snippet := range snippets {
		checkConfigLoads(t, fmt.Sprintf(format, writeTempFile(t, "password", "secret"), snippet))
	}
}
