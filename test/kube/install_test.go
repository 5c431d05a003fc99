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

// ignoreFullDisk makes nodes cache and accept pushes without a login, even if this machine's disk is nearly full.
const ignoreFullDisk = "config.cache.min_free=1MiB,config.hosted.min_free=1MiB," +
	"config.hosted.anonymous_writes=true"

// firstCommand returns the guide's first command, with the values for the test's upstreams.
func (l life) firstCommand(t *testing.T, more string) []string {
	t.Helper()
	values := fmt.Sprintf(`caBundleConfigMap=hub-ca,config.upstreams.docker\.io.auth_realm=%s,`+
		`config.upstreams.inside\.example.url=http://inside.pullonce.svc:8080`, l.hub.TokenURL())
	install := documented(t, "helm upgrade --install")
	return []string{"sh", "-c", fmt.Sprintf("%s --set '%s,%s' %s", install, values, ignoreFullDisk, more)}
}

// install needs a cluster of one node.
func (l life) install(t *testing.T) {
	l.apply(t,
		`{apiVersion: v1, kind: Namespace, `+
			`metadata: {name: pullonce, labels: {pod-security.kubernetes.io/enforce: privileged}}}`)
	l.apply(t,
		`{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, `+
			`metadata: {name: inside, labels: {kubernetes.io/service-name: inside}},
  addressType: IPv4, endpoints: [{addresses: [`+l.hubHost.Addr().String()+`], conditions: {ready: true}}]}`)
	l.run(t, "kubectl", "create", "configmap", "hub-ca", "--from-file="+l.farm.CAFile())
	if testsize.Long() { // the command also repairs an installation that has failed
		if _, err := l.try(t.Context(), l.firstCommand(t, "--set servers.replicas=3 --timeout 1m")...); err == nil {
			t.Fatal("three servers are ready on one node")
		}
	}
	l.run(t, l.firstCommand(t, "")...)
	l.awaitPods(t, servers, 1)
	l.awaitPods(t, agents, 1)

	runtime := l.run(t, "kubectl", "get", "node", containerd17Node, "-o", "jsonpath={..containerRuntimeVersion}")
	if !strings.HasPrefix(runtime, "containerd://1.7.") {
		t.Errorf("%s runs %s; want containerd 1.7", containerd17Node, runtime)
	}

	// doctor may warn, for example about this machine's disk.
	out, _ := l.try(t.Context(), "sh", "-c", documented(t, "p2pctl doctor")+" --image docker.io/library/pause:1")
	for _, want := range []string{"√ containerd", "√ test pull", "√ inside.example"} {
		if strings.Contains(out, "×") || !strings.Contains(out, want) {
			t.Errorf("p2pctl doctor in an agent's pod: want %q and no failure; got\n%s", want, out)
		}
	}
}

// serveInside stands in for a registry behind the Service "inside".
func (c *cluster) serveInside(t *testing.T) {
	t.Helper()
	listener, err := c.hubHost.Listen(t.Context(), "tcp", ":8080")
	must(t, err)
	empty := http.NewServeMux()
	empty.HandleFunc("/v2/{$}", func(http.ResponseWriter, *http.Request) {})
	server := &http.Server{Handler: empty}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
}

func (l life) agentStatus(t *testing.T, node string) (status adminapi.NodeStatus) {
	t.Helper()
	response, err := l.nodes[node].Client().Get("http://127.0.0.1:5080/v1/node")
	must(t, err)
	must(t, errors.Join(json.NewDecoder(response.Body).Decode(&status), response.Body.Close()))
	return status
}

func (l life) addNodeWithoutDNS(t *testing.T) {
	l.addNode(t, "n2")
	l.withoutDNS.Store(l.nodes["n2"].Addr(), true) // the node needs seconds to start its first pod
	defer l.withoutDNS.Clear()
	l.run(t, l.firstCommand(t, "")...)
	pods := l.awaitPods(t, agents, 2) // an agent is ready when it has joined

	must(t, l.early.AddTo(l.hub, "team/early", "1"))
	l.apply(t,
		`{apiVersion: v1, kind: Pod, metadata: {name: early, labels: {early: "1"}}, `+
			`spec: {nodeName: n2, hostNetwork: true,
  terminationGracePeriodSeconds: 0, automountServiceAccountToken: false, `+
			`containers: [{name: app, image: "team/early:1"}]}}`)
	l.awaitPods(t, "early", 1)
	l.run(t, "kubectl", "delete", "pod", "early")
	if got, want := l.agentStatus(t, "n2").Served.Bytes(), l.early.Layers[1].Size; got < want {
		t.Errorf("the agent has served %d bytes; want at least the layer's %d", got, want)
	}
	// Other nodes may have read the upstream for that pull.
	for _, p := range pods {
		out, _ := l.try(t.Context(), "kubectl", "exec", p.Metadata.Name, "--", "p2pctl", "doctor", "--image=")
		if !strings.Contains(out, "√ docker.io") {
			t.Errorf("p2pctl doctor on %s: want an upstream that answers; got\n%s", p.Spec.NodeName, out)
		}
	}
}

func (l life) pushedRepository(t *testing.T, node string) *remote.Repository {
	t.Helper()
	repo := repository(t, "127.0.0.1:5000/farm.internal/team/pushed", l.nodes[node].Client(), auth.EmptyCredential)
	repo.PlainHTTP = true
	return repo
}

func (l life) awaitPushedImage(t *testing.T) {
	t.Helper()
	for _, name := range l.live() {
		repo := l.pushedRepository(t, name)
		eventually(t, name+" resolves the pushed image", func(ctx context.Context) error {
			_, err := repo.Resolve(ctx, "1")
			return err
		})
	}
}

// grow pushes an image to the only server, and then goes to three.
func (l life) grow(t *testing.T) {
	repo := l.pushedRepository(t, "n1")
	eventually(t, "the image is pushed", func(ctx context.Context) error { return push(ctx, repo, l.pushed, "1") })
	for i := 4; i <= nodeCount; i++ {
		l.addNode(t, fmt.Sprint("n", i))
	}
	out, _ := l.try(t.Context(), "sh", "-c", documented(t, "p2pctl status"))
	if !strings.Contains(out, "servers may run on any node") {
		t.Errorf("status says\n%s\nwant a notice about servers.allowAnyNode", out)
	}
	l.follow(t, "servers.replicas=3")
	l.run(t, "kubectl", "rollout", "status", "statefulset/pullonce-server", "--timeout", waitLimit.String())
	l.awaitFarm(t)
	l.awaitPushedImage(t)
	if out, err := l.try(t.Context(), l.firstCommand(t, "")...); err == nil ||
		!strings.Contains(out+err.Error(), "lose its quorum") {
		t.Errorf("the first command with three servers: %v\n%s\nwant a refusal", err, out)
	}

	for _, node := range l.live() {
		s := l.agentStatus(t, node)
		if s.Name != node || s.Zone != zoneOf(node) || s.Server || !s.InPod {
			t.Errorf("the agent on %s has the name %q, zone %q, server = %v and in_pod = %v; "+
				"want an agent in a pod, with its node's name and zone",
				node, s.Name, s.Zone, s.Server, s.InPod)
		}
	}
}
