//go:build system

package kube_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

const allValues = "testdata/all-values.yaml"

func helm(t *testing.T, args ...string) (string, error) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), tool(t, "kube/bin/helm"), args...).CombinedOutput()
	return string(out), err
}

func TestChartRendersReproduciblyWithAllValuesSet(t *testing.T) {
	if out, err := helm(t, "lint", "--strict", chart, "-f", allValues); err != nil {
		t.Fatalf("helm lint: %v\n%s", err, out)
	}

	first, err := helm(t, "template", "pullonce", chart, "-f", allValues)
	must(t, err)
	if second, _ := helm(t, "template", "pullonce", chart, "-f", allValues); first != second {
		t.Error("helm template output differs between two runs; want identical output")
	}

	for _, want := range []string{
		"--upstreams=docker.io,ghcr.io,pullonce-registry.pullonce.svc\n", "--builtin-upstreams=quay.io,gcr.io\n",
		"--mirror=127.0.0.1:6000", "expect: 1", "listen: '[::]:5091'",
		"cert_file: /etc/p2pd/tls/tls.crt", `storageClassName: "fast"`, "kind: PodMonitor", "alert: PullonceNodeDown",
		"- nginx:1\n", "floor: 3%",
	} {
		if !strings.Contains(first, want) {
			t.Errorf("rendered manifests do not contain %q", want)
		}
	}
}

// Setup runs before the node, so the chart must tell it which upstreams have a url. Otherwise, an existing mirror would
// keep registry-1.docker.io from being mirrored.
func TestChartListsUpstreamsWithURL(t *testing.T) {
	out, err := helm(t, "template", "pullonce", chart, "--set", "servers.allowAnyNode=true", "--set-json",
		`config.upstreams={"docker.io": {"url": "https://mirror.example"}, "own.example": {}}`)
	must(t, err)

	if !strings.Contains(out, "--upstreams-with-url=docker.io\n") || strings.Contains(out, "with-url=own.example") {
		t.Errorf("rendered manifests must pass only docker.io to --upstreams-with-url:\n%s", out)
	}
}

// Servers prefer nodes that already hold server data. The chart adds this preference to any user-supplied affinity.
func TestChartMergesServerAffinity(t *testing.T) {
	const userAffinity = "servers.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=7"
	out, err := helm(t, "template", "pullonce", chart, "-n", namespace, "-s", "templates/servers.yaml",
		"--set", "image.repository=a/b,servers.allowAnyNode=true,"+userAffinity)

	want := `affinity: {"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"weight":7},` +
		`{"preference":{"matchExpressions":[{"key":"` + dataLabel + `","operator":"Exists"}]},"weight":100}]}}`
	if err != nil || !strings.Contains(out, want) {
		t.Errorf("helm template: error %v, output:\n%s\nwant output containing %s", err, out, want)
	}
}

// The only required value is a server node selector that uses a node-restriction label, which kubelets cannot set.
func TestChartRequiresOnlyServerNodeSelector(t *testing.T) {
	for _, label := range []string{"node-restriction.kubernetes.io/pullonce", "a.node-restriction.kubernetes.io/b"} {
		out, err := helm(t, "template", chart, "--set-json", `servers.nodeSelector={"`+label+`": "yes"}`)
		if err != nil || !strings.Contains(out, "ghcr.io/pullonce/pullonce:") || strings.Contains(out, "ON_ANY_NODE") {
			t.Errorf("helm template with label %s: error %v, output %.200q; want the default image and no ON_ANY_NODE",
				label, err, out)
		}
	}
}

// The steps for moving to production in docs/kubernetes.md must replace the join tokens (P12). Any node could have read
// the old tokens while servers.allowAnyNode was enabled.
func TestGuideProductionStepsIncludeTokenRotation(t *testing.T) {
	page, err := os.ReadFile("../../docs/kubernetes.md")
	must(t, err)
	_, production, _ := strings.Cut(string(page), "servers.allowAnyNode=false")
	production, _, _ = strings.Cut(production, "\n## ")

	for _, step := range []string{"delete secret", "--reset-then-reuse-values\n", "catalog restore"} {
		if !strings.Contains(production, step) {
			t.Errorf("production instructions in docs/kubernetes.md do not contain %q", step)
		}
	}
}

// A disruption budget cannot protect a single server, and would block later drains if that server lost the catalog.
func TestChartOmitsDisruptionBudgetForOneServer(t *testing.T) {
	for replicas, want := range map[string]bool{"1": false, "2": true, "3": true} {
		out, err := helm(t, "template", chart, "--set", "servers.allowAnyNode=true,servers.replicas="+replicas)
		if got := strings.Contains(out, "kind: PodDisruptionBudget"); err != nil || got != want {
			t.Errorf("helm template with %s servers: error %v, has a disruption budget: %t; want %t",
				replicas, err, got, want)
		}
	}
}

func TestChartAddsBackupSidecarOnlyToServers(t *testing.T) {
	for dir, want := range map[string]int{"": 0, "/mnt/backup": 1} {
		out, err := helm(t, "template", chart, "--set", "servers.allowAnyNode=true,backup.dir="+dir)
		must(t, err)
		for _, text := range []string{
			"[p2pctl, backup, /backup, --every=24h]", "[p2pctl, kube, prepare-backup, /backup]",
			`{name: backup, hostPath: {path: "/mnt/backup"`, "dir: /mnt/backup\n",
		} {
			if got := strings.Count(out, text); got != want {
				t.Errorf("with backup.dir=%s, the manifests contain %q %d times; want %d", dir, text, got, want)
			}
		}
	}
}

func TestChartRejectsInvalidValues(t *testing.T) {
	for values, want := range map[string]string{
		"image.repository=": "/image/repository",
		"servers.allowAnyNode=false,servers.nodeSelector.role=infra": "node-restriction",
		"image.repository=a/b,servers.allowAnyNode=false":            "servers.nodeSelector",
		"image.repository=farm.internal/pullonce":                    "must not be in the farm",
		"image.repository=a/b,server.replicas=1":                     "'server' not allowed",
		"image.repository=a/b,servers.replicas=0":                    "/servers/replicas",
		"image.repository=a/b,registryService.enabled=true":          "needs config.hosted.prefix",

		"image.repository=a/b,p2pengine.enabled=true,containerd.socket=": "p2pengine needs containerd.socket",

		"image.repository=a/b,image.digest=latest":                    "/image/digest",
		"image.repository=a/b,config.cache.maxsize=1GB":               "maxsize",
		"image.repository=a/b,config.cache=1GB":                       "/config/cache",
		"image.repository=a/b,agents.config.egres=no":                 "egres",
		"image.repository=a/b,servers.config.upstreams.a.pasword=b":   "pasword",
		"image.repository=a/b,config.hosted.retention[0].keep_last=1": "keep_last",

		`config.upstreams.registry-1\.docker\.io.tag_ttl=1s`:             "registry-1.docker.io",
		`config.builtin_upstreams={quay.io,index.docker.io}`:             "builtin_upstreams",
		`config.upstreams.docker\.io:443.tag_ttl=1s`:                     "docker.io:443",
		`agents.config.upstreams.index\.docker\.io.tag_ttl=1s`:           "index.docker.io",
		`servers.config.upstreams.registry\.hub\.docker\.com.tag_ttl=1s`: "registry.hub.docker.com",
	} {
		out, err := helm(t, "template", chart, "--set", "servers.allowAnyNode=true,"+values)
		if err == nil || !strings.Contains(out, want) {
			t.Errorf("helm template --set %s: error %v, output %.200q; want an error about %q", values, err, out, want)
		}
	}
}

func TestChartValidatesUpstreamNamesLikeNode(t *testing.T) {
	for name, want := range map[string]bool{
		"registry.example.com:5000": true,
		"10.0.0.5:5000":             true,
		"https://ghcr.io":           false,
		"ghcr.io/org":               false,
		"*.azurecr.io":              false,
		"GHCR.io":                   false,
		"[fd00::5]:5000":            false, // an IPv6 address is valid only in the url
	} {
		if err := oci.CheckUpstream(name); (err == nil) != want {
			t.Errorf("CheckUpstream(%q) = %v; want valid: %v", name, err, want)
		}

		for _, value := range []string{
			`config.upstreams={"` + name + `": {"url": "https://[fd00::5]:5000"}}`,
			`config.builtin_upstreams=["` + name + `"]`,
			`config.default_upstream="` + name + `"`,
		} {
			out, err := helm(t, "template", chart, "--set", "servers.allowAnyNode=true", "--set-json", value)
			if (err == nil) != want {
				t.Errorf("helm template with %s: error %v, output %.200q; want valid: %v", value, err, out, want)
			}
		}
	}
}
