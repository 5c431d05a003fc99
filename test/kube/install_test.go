//go:build system

package kube_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testsize"
)

// ignoreFullDisk holds Helm values that let nodes cache layers and accept anonymous pushes, even if the test machine's
// disk is nearly full.
const ignoreFullDisk = "config.cache.min_free=1MiB,config.hosted.min_free=1MiB," +
	"config.hosted.anonymous_writes=true"

// installCommand returns the install command from docs/kubernetes.md, configured for the test's upstream registries.
func (l lifecycle) installCommand(t *testing.T, extraFlags string) []string {
	t.Helper()
	values := fmt.Sprintf(`caBundleConfigMap=corporate-ca,config.upstreams.docker\.io.auth_realm=%s,`+
		`config.upstreams.inside\.example.url=http://inside.pullonce.svc:8080`, l.hub.TokenURL())
	install := guideCommand(t, "helm upgrade --install")
	return []string{"sh", "-c", fmt.Sprintf("%s --set '%s,%s' %s", install, values, ignoreFullDisk, extraFlags)}
}

// prepareInstall creates the objects that installCommand relies on.
func (l lifecycle) prepareInstall(t *testing.T) {
	t.Helper()
	l.apply(t,
		`{apiVersion: v1, kind: Namespace, `+
			`metadata: {name: pullonce, labels: {pod-security.kubernetes.io/enforce: privileged}}}`)
	l.apply(t,
		`{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, `+
			`metadata: {name: inside, labels: {kubernetes.io/service-name: inside}},
  addressType: IPv4, endpoints: [{addresses: [`+l.hubHost.Addr().String()+`], conditions: {ready: true}}]}`)

	createCA := guideCommand(t, "create configmap corporate-ca")
	l.run(t, "sh", "-c", strings.Replace(createCA, "=ca.crt", "="+l.farm.CAFile(), 1))
}

// install installs the chart and verifies it with p2pctl doctor. The cluster must have exactly one node.
func (l lifecycle) install(t *testing.T) {
	l.prepareInstall(t)

	if testsize.Long() {
		// Make the first attempt fail, to check that rerunning the install command repairs a failed release.
		if _, err := l.try(t.Context(), l.installCommand(t, "--set servers.replicas=3 --timeout 1m")...); err == nil {
			t.Fatal("installing three servers on one node succeeded; want an error")
		}
	}
	l.run(t, l.installCommand(t, "")...)
	l.awaitPods(t, servers, 1)
	l.awaitPods(t, agents, 1)

	runtime := l.run(t, "kubectl", "get", "node", containerd17Node, "-o", "jsonpath={..containerRuntimeVersion}")
	if !strings.HasPrefix(runtime, "containerd://1.7.") {
		t.Errorf("container runtime on %s = %s; want containerd 1.7", containerd17Node, runtime)
	}

	// Ignore the exit code, because p2pctl doctor may warn about low disk space on the test machine.
	out, _ := l.try(t.Context(), "sh", "-c", guideCommand(t, "p2pctl doctor")+" --image docker.io/library/pause:1")
	for _, want := range []string{"√ containerd", "√ test pull", "√ inside.example"} {
		if strings.Contains(out, "×") || !strings.Contains(out, want) {
			t.Errorf("p2pctl doctor in an agent pod printed:\n%s\nwant %q and no failed checks", out, want)
		}
	}
}

// serveInClusterRegistry starts an empty mock registry as the backend of the Service named "inside".
func (c *cluster) serveInClusterRegistry(t *testing.T) {
	t.Helper()
	listener, err := c.hubHost.Listen(t.Context(), "tcp", ":8080")
	must(t, err)

	mux := http.NewServeMux()
	mux.HandleFunc("/v2/{$}", func(http.ResponseWriter, *http.Request) {})
	server := &http.Server{Handler: mux}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
}

func (l lifecycle) agentStatus(t *testing.T, node string) (status adminapi.NodeStatus) {
	t.Helper()
	response, err := l.nodes[node].Client().Get("http://127.0.0.1:5080/v1/node")
	must(t, err)
	must(t, errors.Join(json.NewDecoder(response.Body).Decode(&status), response.Body.Close()))
	return status
}

func (l lifecycle) addNodeWithoutDNS(t *testing.T) {
	l.addNode(t, "n2")
	// Block cluster DNS for the new node. This takes effect well before the node starts its first pod.
	l.withoutDNS.Store(l.nodes["n2"].Addr(), true)
	defer l.withoutDNS.Clear()

	l.run(t, l.installCommand(t, "")...)
	pods := l.awaitPods(t, agents, 2) // An agent becomes ready only after it has joined the farm.

	must(t, l.early.AddTo(l.hub, "team/early", "1"))
	l.apply(t,
		`{apiVersion: v1, kind: Pod, metadata: {name: early, labels: {early: "1"}}, `+
			`spec: {nodeName: n2, hostNetwork: true,
  terminationGracePeriodSeconds: 0, automountServiceAccountToken: false, `+
			`containers: [{name: app, image: "team/early:1"}]}}`)
	l.awaitPods(t, "early", 1)
	l.run(t, "kubectl", "delete", "pod", "early")

	if got, want := l.agentStatus(t, "n2").Served.Bytes(), l.early.Layers[1].Size; got < want {
		t.Errorf("agent on n2 served %d bytes; want at least %d (the layer size)", got, want)
	}

	// Check that each agent can reach the upstream. A successful pull does not prove this, because a peer may have
	// downloaded the layer.
	for _, p := range pods {
		out, _ := l.try(t.Context(), "kubectl", "exec", p.Metadata.Name, "--", "p2pctl", "doctor", "--image=")
		if !strings.Contains(out, "√ docker.io") {
			t.Errorf("p2pctl doctor on %s printed:\n%s\nwant the docker.io check to pass", p.Spec.NodeName, out)
		}
	}
}

func (l lifecycle) pushedRepository(t *testing.T, node string) *remote.Repository {
	t.Helper()
	repo := repository(t, "127.0.0.1:5000/farm.internal/team/pushed", l.nodes[node].Client(), auth.EmptyCredential)
	repo.PlainHTTP = true
	return repo
}

func (l lifecycle) awaitPushedImage(t *testing.T) {
	t.Helper()
	for _, name := range l.liveNodes() {
		repo := l.pushedRepository(t, name)
		eventually(t, name+" resolves the pushed image", func(ctx context.Context) error {
			_, err := repo.Resolve(ctx, "1")
			return err
		})
	}
}

// scaleUp pushes an image to a single-server farm, scales to three servers, and checks that the image still resolves.
func (l lifecycle) scaleUp(t *testing.T) {
	repo := l.pushedRepository(t, "n1")
	eventually(t, "the image is pushed", func(ctx context.Context) error { return push(ctx, repo, l.pushed, "1") })

	for i := 4; i <= nodeCount; i++ {
		l.addNode(t, fmt.Sprint("n", i))
	}

	out, _ := l.try(t.Context(), "sh", "-c", guideCommand(t, "p2pctl status"))
	if !strings.Contains(out, "servers may run on any node") {
		t.Errorf("p2pctl status printed:\n%s\nwant a notice about servers.allowAnyNode", out)
	}

	l.runFromGuide(t, "servers.replicas=3")
	l.run(t, "kubectl", "rollout", "status", "statefulset/pullonce-server", "--timeout", waitLimit.String())
	l.awaitFarm(t)
	l.awaitPushedImage(t)

	out, err := l.try(t.Context(), l.installCommand(t, "")...)
	if err == nil || !strings.Contains(out+err.Error(), "lose its quorum") {
		t.Errorf("scaling down to one server: error %v, output:\n%s\nwant an error about losing quorum", err, out)
	}

	for _, node := range l.liveNodes() {
		s := l.agentStatus(t, node)
		if s.Name != node || s.Zone != zoneOf(node) || s.Server || !s.InPod {
			t.Errorf("agent on %s: Name = %q, Zone = %q, Server = %v, InPod = %v; want %q, %q, false, true",
				node, s.Name, s.Zone, s.Server, s.InPod, node, zoneOf(node))
		}
	}
}
