package main

import (
	"io"
	"os"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/support/kube"
)

func TestSetupRegistryRejectsInvalidInput(t *testing.T) {
	const config = "zone: a\n"
	path := writeTempFile(t, "p2pd.yaml", config)
	t.Setenv("P2PD_CONFIG", path)
	t.Setenv(kube.HostEnv, "")

	for args, want := range map[string]string{
		"":            "specify an engine",
		"--registry=": "not a valid upstream name",
		"--registry https://bob:secret@a.example":         "without a scheme or path",
		"--registry a.example/team":                       "without a scheme or path",
		"--registry a.example --registry *.azurecr.io":    "wildcard",
		"--registry HOST":                                 "not a valid upstream name",
		"--registry a.example,b.example":                  "not a valid upstream name",
		"--registry registry-1.docker.io":                 "use docker.io",
		"--registry library":                              "Docker Hub namespace",
		"--registry localhost:5001":                       "different registry on each host",
		"--registry 127.0.0.1:5000":                       "different registry on each host",
		"docker --registry a.example --undo":              "Remove a registry",
		"docker --registry a.example --fast-start":        "separate command",
		"podman --registry a.example --proxy":             "only for docker",
		"--registry a.example --proxy":                    "only for docker",
		"containerd --registry a.example --hosts-dir /x":  "--hosts-dir",
		"--registry a.example --mirror x --upstreams a.b": "--mirror",
	} {
		var stderr strings.Builder
		code := run(t.Context(), strings.Fields("setup "+args), io.Discard, &stderr)

		got := stderr.String()
		if code != exitUsage || !strings.Contains(got, want) || strings.Contains(got, "secret") {
			t.Errorf("p2pctl setup %s exited with code %d and printed %q; want code 2 and %q", args, code, got, want)
		}
	}

	if got, err := os.ReadFile(path); err != nil || string(got) != config {
		t.Errorf("p2pd.yaml = %q, %v; want it unchanged", got, err)
	}
}

func TestSetupRegistryInPodRefersToChart(t *testing.T) {
	t.Setenv(kube.HostEnv, "10.0.0.1")

	var stderr strings.Builder
	code := run(t.Context(), []string{"setup", "--registry", "a.example"}, io.Discard, &stderr)

	if code != exitUsage || !strings.Contains(stderr.String(), "config.upstreams") {
		t.Errorf("setup exited with code %d and printed %q; want code 2 and the chart value", code, &stderr)
	}
}
