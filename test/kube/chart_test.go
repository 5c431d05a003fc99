//go:build system

package kube_test

import (
	"os/exec"
	"strings"
	"testing"
)

const allValues = "testdata/all-values.yaml"

func helm(t *testing.T, args ...string) (string, error) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), tool(t, "kube/bin/helm"), args...).CombinedOutput()
	return string(out), err
}

func TestAllValuesRenderTheSameEachTime(t *testing.T) {
	if out, err := helm(t, "lint", "--strict", chart, "-f", allValues); err != nil {
		t.Fatalf("helm lint: %v\n%s", err, out)
	}
	first, err := helm(t, "template", "pullonce", chart, "-f", allValues)
	must(t, err)
	if second, _ := helm(t, "template", "pullonce", chart, "-f", allValues); first != second {
		t.Error("two runs of helm template differ")
	}
	for _, want := range []string{
		"--upstreams=docker.io,ghcr.io,pullonce-registry.pullonce.svc\n", "--builtin-upstreams=quay.io,gcr.io\n",
		"--mirror=127.0.0.1:6000", "expect: 1", "listen: '[::]:5091'",
		"cert_file: /etc/p2pd/tls/tls.crt", `storageClassName: "fast"`, "kind: PodMonitor", "alert: PullonceNodeDown",
		"- nginx:1\n", "floor: 0",
	} {
		if !strings.Contains(first, want) {
			t.Errorf("the manifests lack %q", want)
		}
	}
}

func TestServersPreferTheirDataBesideTheOperatorsAffinity(t *testing.T) {
	const own = "servers.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=7"
	out, err := helm(t, "template", "pullonce", chart, "-n", namespace, "-s", "templates/servers.yaml",
		"--set", "image.repository=a/b,servers.anyNode=true,"+own)
	want := `affinity: {"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"weight":7},` +
		`{"preference":{"matchExpressions":[{"key":"` + dataLabel + `","operator":"Exists"}]},"weight":100}]}}`
	if err != nil || !strings.Contains(out, want) {
		t.Errorf("helm template: %v\n%s\nwant %s", err, out, want)
	}
}

func TestTheChartRefusesValuesThatCannotWork(t *testing.T) {
	for values, want := range map[string]string{
		"image.tag=1": "repository",
		"image.repository=a/b,servers.anyNode=false":        "servers.nodeSelector",
		"image.repository=farm.internal/pullonce":           "must not be in the farm",
		"image.repository=a/b,server.replicas=1":            "server",
		"image.repository=a/b,servers.replicas=0":           "replicas",
		"image.repository=a/b,registryService.enabled=true": "needs config.hosted.prefix",

		"image.repository=a/b,p2pengine.enabled=true,containerd.socket=": "p2pengine needs containerd.socket",

		"image.repository=a/b,image.digest=latest":                    "digest",
		"image.repository=a/b,config.cache.maxsize=1GB":               "maxsize",
		"image.repository=a/b,config.cache=1GB":                       "cache",
		"image.repository=a/b,agent.config.egres=no":                  "egres",
		"image.repository=a/b,servers.config.upstreams.a.pasword=b":   "pasword",
		"image.repository=a/b,config.hosted.retention[0].keep_last=1": "keep_last",
	} {
		out, err := helm(t, "template", chart, "--set", "servers.anyNode=true,"+values)
		if err == nil || !strings.Contains(out, want) {
			t.Errorf("helm template --set %s: %v, %.200q; want an error about %q", values, err, out, want)
		}
	}
}
