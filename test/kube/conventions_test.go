//go:build system

package kube_test

import (
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

type metadata struct {
	Name                string
	Labels, Annotations map[string]string
}

type container struct {
	Name, Image string
	Env         []struct{ Name string }
	Resources   struct{ Limits map[string]string }
	Security    map[string]any `yaml:"securityContext"`
}

type toleration struct{ Key, Operator, Value, Effect string }

// An object holds the Kubernetes manifest fields that the tests inspect.
type object struct {
	Kind     string
	Metadata metadata
	Data     map[string]string
	Spec     struct {
		Selector map[string]any
		Template struct {
			Metadata metadata
			Spec     struct {
				InitContainers []container `yaml:"initContainers"`
				Containers     []container
				Volumes        []map[string]any
				Tolerations    []toleration
				NodeSelector   map[string]string `yaml:"nodeSelector"`
				Security       map[string]any    `yaml:"securityContext"`
			}
		}
	}
}

func (o object) String() string { return o.Kind + "/" + o.Metadata.Name }

func (o object) containers() []container {
	return append(o.Spec.Template.Spec.InitContainers, o.Spec.Template.Spec.Containers...)
}

func render(t *testing.T, args ...string) (objects []object) {
	t.Helper()
	out, err := helm(t, append([]string{"template"}, args...)...)
	if err != nil {
		t.Fatalf("helm template %q: %v\n%s", args, err, out)
	}

	manifests := yaml.NewDecoder(strings.NewReader(out))
	for {
		var o object
		err := manifests.Decode(&o)
		if errors.Is(err, io.EOF) {
			return objects
		}
		must(t, err)
		if o.Kind != "" {
			objects = append(objects, o)
		}
	}
}

func find(t *testing.T, objects []object, name string) object {
	t.Helper()
	for _, o := range objects {
		if o.String() == name {
			return o
		}
	}
	t.Fatalf("rendered objects = %v; want them to include %s", objects, name)
	return object{}
}

func renderAllValues(t *testing.T, values string) []object {
	t.Helper()
	const withP2pengine = "p2pengine.enabled=true,containerd.socket=/run/c.sock," +
		"extraInitContainers=null,extraContainers=null,"
	objects := render(t, "release", chart, "-f", allValues, "--set", withP2pengine+values)
	if !slices.ContainsFunc(objects, func(o object) bool { return len(o.containers()) > 0 }) {
		t.Fatalf("rendered objects = %v; want at least one with containers", objects)
	}
	return objects
}

func TestChartAppliesNameOverridesAndLabels(t *testing.T) {
	for _, o := range renderAllValues(t, "fullnameOverride=full,nameOverride=short") {
		if !strings.Contains(o.Metadata.Name, "full") {
			t.Errorf("name of %s does not contain the fullnameOverride value", o)
		}

		labelSets := []map[string]string{o.Metadata.Labels}
		if pod := o.Spec.Template.Metadata.Labels; len(o.containers()) > 0 {
			labelSets = append(labelSets, pod)
			if pod["pod"] != "yes" {
				t.Errorf("pod labels of %s = %v; want pod=yes from podLabels", o, pod)
			}
		}

		for _, labels := range labelSets {
			got := fmt.Sprint([]string{
				labels["team"], labels["app.kubernetes.io/name"], labels["app.kubernetes.io/version"],
			})
			if got != "[infra short 1]" || labels["helm.sh/chart"] == "" {
				t.Errorf("labels of %s = %v; want commonLabels, nameOverride and the app and chart versions", o, labels)
			}
		}

		selector := fmt.Sprint(o.Spec.Selector)
		if regexp.MustCompile("version|chart|team|yes|pullonce").MatchString(selector) {
			t.Errorf("selector of %s = %s; want only the name, instance and component labels", o, selector)
		}
	}
}

func TestChartSetsImageDigestAndResources(t *testing.T) {
	digest := "sha256:" + strings.Repeat("a", 64)
	values := []string{"image.digest=" + digest}
	for i, key := range []string{
		"agents.resources", "servers.resources", "p2pengine.resources", "initResources", "hookResources",
	} {
		values = append(values, fmt.Sprintf("%s.limits.memory=%dGi", key, i+1))
	}

	for _, o := range renderAllValues(t, strings.Join(values, ",")) {
		for _, c := range o.containers() {
			want := "4Gi"
			switch {
			case o.Metadata.Annotations["helm.sh/hook"] != "":
				want = "5Gi"
			case c.Name == "p2pengine":
				want = "3Gi"
			case c.Name == "p2pd":
				want = map[string]string{"DaemonSet": "1Gi", "StatefulSet": "2Gi"}[o.Kind]
			}

			if c.Resources.Limits["memory"] != want || !strings.HasSuffix(c.Image, "@"+digest) {
				t.Errorf("%s has container %+v; want memory limit %s and an image pinned by digest", o, c, want)
			}
		}
	}
}

// Helm deletes keys whose value is null, such as "podLabels:" with no entries. The chart must still render.
func TestChartAllowsNullOptionalValues(t *testing.T) {
	keys := "commonLabels podLabels podAnnotations agents.podAnnotations warm mirrorService monitoring.labels"
	objects := renderAllValues(t, strings.ReplaceAll(keys, " ", "=null,")+"=null")
	if !slices.ContainsFunc(objects, func(o object) bool { return o.Kind == "DaemonSet" }) {
		t.Errorf("rendered objects = %v; want them to include a DaemonSet", objects)
	}
}

// Kubernetes rejects duplicate environment variables, so GOMEMLIMIT in extraEnv must replace the chart's default.
func TestChartSetsGOMEMLIMITOnce(t *testing.T) {
	for _, variable := range []string{"OTHER", "GOMEMLIMIT"} {
		agent := find(t, renderAllValues(t, "extraEnv[0].name="+variable), "DaemonSet/release-pullonce-agent")
		if env := fmt.Sprint(agent.Spec.Template.Spec.Containers[0].Env); strings.Count(env, "GOMEMLIMIT") != 1 {
			t.Errorf("with %s in extraEnv, p2pd environment = %s; want GOMEMLIMIT exactly once", variable, env)
		}
	}
}

func TestChartWorksAsSubchart(t *testing.T) {
	parent := t.TempDir()
	must(t, os.CopyFS(parent+"/charts/pullonce", os.DirFS(chart)))
	writeFiles(t, parent, map[string]string{
		"Chart.yaml": `{apiVersion: v2, name: parent, version: 1.0.0,
  dependencies: [{name: pullonce, version: "*", condition: pullonce.enabled}]}`,
		"values.yaml": "{global: {region: eu}, pullonce: {enabled: true, image: {repository: a/b}, monitoring: " +
			"{dashboard: true}, servers: {allowAnyNode: true}}}",
	})

	objects := render(t, "platform", parent)
	find(t, objects, "StatefulSet/platform-pullonce-server")

	want, err := os.ReadFile("../../packaging/grafana/pullonce.json")
	must(t, err)
	dashboard := find(t, objects, "ConfigMap/platform-pullonce-monitoring")
	if dashboard.Data["pullonce.json"] != string(want) || dashboard.Metadata.Labels["grafana_dashboard"] != "1" {
		t.Errorf("dashboard %s has labels %v, data %.100q; want grafana_dashboard=1 and the contents of pullonce.json",
			dashboard, dashboard.Metadata.Labels, dashboard.Data)
	}

	if objects := render(t, "platform", parent, "--set", "pullonce.enabled=false"); len(objects) > 0 {
		t.Errorf("disabled subchart rendered %v; want no objects", objects)
	}
}

// The safe-to-evict-local-volumes example in docs/kubernetes.md must list all local volumes of a server pod. Otherwise,
// the Cluster Autoscaler cannot remove the pod's node.
func TestGuideListsAllLocalVolumesForAutoscaler(t *testing.T) {
	const annotation = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
	page, err := os.ReadFile("../../docs/kubernetes.md")
	must(t, err)
	dir := t.TempDir()
	writeFiles(t, dir, map[string]string{
		"values.yaml": string(regexp.MustCompile("servers:\n[^`]*" + annotation + "[^`]*").Find(page)),
	})

	objects := render(t, "pullonce", chart, "--set", "image.repository=a/b,servers.allowAnyNode=true",
		"-f", dir+"/values.yaml")
	pod := find(t, objects, "StatefulSet/pullonce-server").Spec.Template
	var local []string
	for _, volume := range pod.Spec.Volumes {
		if volume["hostPath"] != nil || volume["emptyDir"] != nil {
			local = append(local, fmt.Sprint(volume["name"]))
		}
	}

	if got, want := pod.Metadata.Annotations[annotation], strings.Join(local, ","); got != want {
		t.Errorf("safe-to-evict-local-volumes annotation from the guide = %q; want %q", got, want)
	}
}

// Pods that can read the server token must use servers.nodeSelector, so that they cannot be scheduled on a compromised
// worker node (P12).
func TestChartKeepsServerTokenOnServerNodes(t *testing.T) {
	objects := renderAllValues(t, "")
	for _, name := range []string{"StatefulSet/release-pullonce-server", "Job/release-pullonce-tokens"} {
		if got := find(t, objects, name).Spec.Template.Spec.NodeSelector; got["pool"] != "servers" {
			t.Errorf("nodeSelector of %s = %v; want pool=servers from servers.nodeSelector", name, got)
		}
	}

	var mounters []string
	for _, o := range objects {
		if strings.Contains(fmt.Sprint(o.Spec.Template.Spec.Volumes), "own-server") { // tokens.serverSecret
			mounters = append(mounters, o.String())
		}
	}
	if want := []string{"StatefulSet/release-pullonce-server"}; !slices.Equal(mounters, want) {
		t.Errorf("workloads that mount the server token = %v; want %v", mounters, want)
	}
}

func TestChartAppliesSecurityAndRBACValues(t *testing.T) {
	for _, o := range renderAllValues(t, "rbac.create=false") {
		if strings.Contains(o.Kind, "Role") {
			t.Errorf("chart rendered %s with rbac.create=false; want no roles or role bindings", o)
		}

		pod := o.Spec.Template.Spec.Security
		for _, c := range o.containers() {
			podMerged := pod["seLinuxOptions"] != nil && pod["runAsUser"] == 65532
			if !podMerged || c.Security["readOnlyRootFilesystem"] != false || c.Security["capabilities"] == nil {
				t.Errorf("%s in %s has pod security context %v, container context %v; want defaults plus custom values",
					c.Name, o, pod, c.Security)
			}
		}
	}
}
