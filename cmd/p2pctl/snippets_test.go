//go:build system

package main

import (
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/test/procfarm"
)

// p2pd must accept every configuration snippet that setup prints.
func TestSystemSetupPrintsValidConfigSnippets(t *testing.T) {
	programs := t.TempDir()
	if _, err := procfarm.Build(t.Context(), programs); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", programs)

	t.Run("upstreams", testUpstreamSnippets)
	t.Run("containers", testContainersSnippet)
	t.Run("shared", testSharedSnippets)
}

func checkConfigLoads(t *testing.T, text string) {
	t.Helper()
	args := []string{"config", "check", writeTempFile(t, "p2pd.yaml", text)}

	var stdout, stderr strings.Builder
	if code := run(t.Context(), args, &stdout, &stderr); code != 0 {
		t.Errorf("config check of %q exited with %d; want 0\n%s%s", text, code, &stdout, &stderr)
	}
}

func testUpstreamSnippets(t *testing.T) {
	plain := httptest.NewServer(http.NotFoundHandler())
	defer plain.Close()
	secure := httptest.NewTLSServer(http.NotFoundHandler())
	defer secure.Close()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw})
	caFile := writeTempFile(t, "ca.crt", string(ca))
	// If the node could not read the file, the advice would refer to a copy of it.
	if err := errors.Join(os.Chmod(caFile, 0o644), os.Chmod(filepath.Dir(caFile), 0o755)); err != nil {
		t.Fatal(err)
	}

	m := engineconfig.Mirror{
		Address:      "127.0.0.1:5000",
		Upstreams:    []string{"docker.io", "ghcr.io", "registry.example:5443"},
		LocalProblem: func(string) string { return "connection refused" },
	}

	for name, settings := range map[string]string{
		"http": fmt.Sprintf("[host.%q]\n", plain.URL),
		"path": fmt.Sprintf("[host.%q]\noverride_path = true\n", plain.URL+"/v2/proxy"),
		"ca":   fmt.Sprintf("[host.%q]\nca = %q\n", secure.URL, caFile),
		// Use an IPv4-mapped address so that the test also runs on machines without IPv6.
		"ipv6": fmt.Sprintf("[host.%q]\n", strings.Replace(plain.URL, "127.0.0.1", "[::ffff:127.0.0.1]", 1)),
	} {
		e := engineconfig.HostsDir(hostsDirWithDefault(t, settings), "")

		t.Run("existing mirror/"+name, func(t *testing.T) {
			advice := existingMirrorsText(e.Name, e.ExistingMirrors(t.Context(), m, nil, false))
			snippets := regexp.MustCompile(`(?m)^upstreams:\n( .*\n)+`).FindAllString(advice, -1)
			if len(snippets) != 2 {
				t.Fatalf("advice = %q; want it to contain 2 configuration snippets", advice)
			}

			for _, snippet := range snippets {
				checkConfigLoads(t, snippet)
			}
		})

		t.Run("unreachable upstream/"+name, func(t *testing.T) {
			unreachable, err := e.CheckUpstreams(t.Context(), m, false)
			if err != nil || len(unreachable) != len(m.Upstreams)+1 {
				t.Fatalf("CheckUpstreams() = %v, %v; want %v and registry-1.docker.io to be reported as unreachable",
					unreachable, err, m.Upstreams)
			}

			for _, u := range unreachable {
				entry := regexp.MustCompile(`".*}`).FindString(u.Fix)
				if entry == "" {
					t.Fatalf("advice = %q; want it to contain an entry for the upstreams setting", u.Fix)
				}
				checkConfigLoads(t, "upstreams:\n  "+entry+"\n")
			}
		})
	}
}

func testContainersSnippet(t *testing.T) {
	change, err := engineconfig.PlanContainers(writeTempFile(t, "p2pd.yaml", ""))
	if err != nil {
		t.Fatal(err)
	}

	checkConfigLoads(t, change.After.Text)
}

func testSharedSnippets(t *testing.T) {
	snippets := regexp.MustCompile(`shared: (\w+|\[.*])`).FindAllString(existingMirrorAdvice, -1)
	if len(snippets) == 0 {
		t.Fatalf(`advice = %q; want it to contain an example of the "shared" setting`, existingMirrorAdvice)
	}

	const format = "upstreams: {docker.io: {url: 'https://mirror.test', username: robot, password_file: %q, %s}}"
	for _, snippet := range snippets {
		checkConfigLoads(t, fmt.Sprintf(format, writeTempFile(t, "password", "secret"), snippet))
	}
}
