//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	chart        = "../../packaging/helm/pullonce"
	namespace    = "pullonce"
	startupTaint = "startup-taint.cluster-autoscaler.kubernetes.io/pullonce"
	agents       = "app.kubernetes.io/component=agent"
	servers      = "app.kubernetes.io/component=server"
)

// nodeCount is the size of the cluster. Each of the three servers needs a node of its own.
var nodeCount = testsize.Pick(3, 4)

var hubUser = auth.Credential{Username: "alice", Password: "secret"}

// life is a cluster with the images that its workloads use.
type life struct {
	*cluster
	public, private, pushed, newer, fast, early *images.Image
}

// The steps build on each other. Nodes download each layer once (P1), and replacing them loses nothing (P5, P13).
func TestTheLifeOfAChart(t *testing.T) {
	l := life{cluster: newCluster(t, hub.Config{
		Users:   map[string]string{hubUser.Username: hubUser.Password},
		Private: map[string][]string{"team/private": {hubUser.Username}},
	})}
	workload := newWorkloads(t)
	l.public, l.private, l.pushed, l.newer = workload(1, 3<<20, 1<<20), workload(2, 2<<20), workload(3,
		1<<20), workload(4, 1<<20)
	l.fast, l.early = workload(5, 1<<20, 1<<20), workload(6, 2<<20)
	must(t, workload(0).AddTo(l.hub, "library/pause", "1"))
	must(t, l.public.AddTo(l.hub, "team/public", "1"))
	must(t, l.private.AddTo(l.hub, "team/private", "1"))
	l.serveInside(t)
	l.addNode(t, "n1")
	l.publishPullonce(t)

	for _, step := range testsize.Pick(l.usualSteps(), l.allSteps()) {
		if !t.Run(step.name, step.run) {
			l.report(t)
			return
		}
	}
}

type step struct {
	name string
	run  func(*testing.T)
}

func (l life) usualSteps() []step {
	return []step{
		{"install on one node", l.install},
		{"roll back a port change", l.rollBackPortChange},
		{"a second node without cluster DNS", l.addNodeWithoutDNS},
		{"a third node", func(t *testing.T) { l.addNode(t, "n3") }},
		{"grow to three servers", l.grow},
		{"deploy", l.deploy},
		{"all values", l.submitAllValues},
		{"uninstall", l.uninstall},
	}
}

// allSteps are those of make test-long.
func (l life) allSteps() []step {
	return []step{
		{"install on one node", l.install},
		{"roll back a port change", l.rollBackPortChange},
		{"a second node without cluster DNS", l.addNodeWithoutDNS},
		{"move the only server", l.moveOnlyServer},
		{"fast start on a third node", l.startFast},
		{"grow to three servers", l.grow},
		{"roll back to one server", l.rollBackToOneServer},
		{"deploy", l.deploy},
		{"roll out by digest", l.rollOut},
		{"pin", l.pin},
		{"upgrade", l.upgrade},
		{"pull inside a pod", l.pullInsideAPod},
		{"warm the engines", l.warmEngines},
		{"rights of an agent", l.checkRights},
		{"rights of a server", l.checkServerRights},
		{"all values", l.submitAllValues},
		{"push with TLS and a login", l.pushFromOutside},
		{"replace all nodes", l.replaceNodes},
		{"faults", l.injectFaults},
		{"new tokens", l.changeTokens},
		{"back up", l.backUp},
		{"uninstall", l.uninstall},
		{"clean a node later", l.cleanLater},
		{"start afresh with one server", l.startAfresh},
		{"helm template", l.deployWithKubectl},
		{"one server on a volume", l.installWithVolume},
		{"restore", l.restore},
	}
}

// report notes the state of the cluster, which is then saved with the logs.
func (l life) report(t *testing.T) {
	for _, command := range []string{
		"kubectl get nodes,pods -o wide",
		"kubectl get events --field-selector type=Warning",
	} {
		out, err := l.try(t.Context(), strings.Fields(command)...)
		systemtest.Notef(t, "%s: %v\n%s", command, err, out)
	}
}

const workloadManifest = `{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: %[1]s}, spec: {
  selector: {matchLabels: {workload: %[1]s}},
  template: {metadata: {labels: {workload: %[1]s}}, spec: {
    hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false, imagePullSecrets: [%[3]s],
    containers: [{name: app, image: "%[2]s"}]}}}}
`

func (l life) deploy(t *testing.T) {
	l.run(t, "kubectl", "create", "secret", "docker-registry", "login", "--docker-username", hubUser.Username,
		"--docker-password", hubUser.Password)
	l.apply(t, fmt.Sprintf(workloadManifest, "public", "team/public:1", ""))
	l.apply(t, fmt.Sprintf(workloadManifest, "private", "team/private:1", "{name: login}"))
	l.awaitPods(t, "workload", 2*nodeCount)
	l.checkPulls(t)
}

// checkPulls fails unless the stand-in has sent each layer of the workloads once, and no pull has failed.
func (l life) checkPulls(t *testing.T) {
	t.Helper()
	sent := l.hub.Stats().Blobs
	// The first layer is also the sandbox's.
	for _, layer := range slices.Concat(l.public.Layers[1:], l.private.Layers[1:]) {
		if got := sent[layer.Digest.String()].Bytes; got != layer.Size {
			t.Errorf("the upstream has sent %d bytes of the layer %s; want %d", got, layer.Digest, layer.Size)
		}
	}
	var events struct{ Items []struct{ Message string } }
	must(t, l.get(t.Context(), "/api/v1/events", &events))
	for _, event := range events.Items {
		if strings.Contains(event.Message, "ImagePull") || strings.Contains(event.Message, "Failed to pull") {
			t.Errorf("a pull has failed: %s", event.Message)
		}
	}
}

func (l life) pin(t *testing.T) {
	l.run(t, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "pin", "team/public:1")
	must(t, l.newer.AddTo(l.hub, "team/public", "1")) // only the pin keeps new nodes at the old image
}

func (l life) upgrade(t *testing.T) {
	tokens := []string{
		"kubectl", "get", "secrets", "pullonce-server-token", "pullonce-agent-token", "-o", "jsonpath={.items[*].data}",
	}
	before := l.run(t, tokens...)
	l.follow(t, "image.tag=next", "--set", "agents.maxUnavailable=2", "-f", mirrorValues(t),
		"--set",
		"p2pengine.enabled=true,startupTaint.enabled=true,registryService.enabled=true,"+
			"config.hosted.prefix=farm.internal",
		"--set", `config.upstreams.docker\.io.tag_ttl=1s`)
	for _, p := range l.awaitPods(t, "app.kubernetes.io/name=pullonce", nodeCount+3) {
		if image := p.Spec.Containers[0].Image; image != "pullonce/pullonce:next" {
			t.Errorf("%s runs %s after the upgrade", p.Metadata.Name, image)
		}
	}
	if l.run(t, tokens...) != before {
		t.Error("the upgrade has changed the tokens")
	}
	if strings.Contains(l.run(t, "helm", "get", "hooks", "pullonce"), "pullonce-tokens") {
		t.Error("the upgrade has run the Job that can read the server token")
	}
}

// warmEngines follows docs/p2pengine.md.
func (l life) warmEngines(t *testing.T) {
	onServer := []string{"kubectl", "exec", "pullonce-server-0", "--", "p2pctl"}
	out := l.run(t, append(onServer, "warm", "farm.internal/team/pushed:1", "--engine", "--hosts", "role=agent",
		"--wait", "100%")...)
	if want := fmt.Sprintf("%d of %[1]d hosts ready", nodeCount); !strings.Contains(out, want) {
		t.Errorf("warm --engine says %q; want %s", out, want)
	}
	running := fmt.Sprintf(`"docker.io/team/public@%s":1`, l.public.Digest)
	eventually(t, "each agent reports the pod of the workload", func(ctx context.Context) error {
		out, err := l.try(ctx, append(onServer, "image", "inspect", "team/public:1", "-o", "json")...)
		if strings.Count(strings.ReplaceAll(out, " ", ""), running) != nodeCount {
			return errors.Join(err, fmt.Errorf("image inspect says %s", out))
		}
		return nil
	})
}

// checkRights tries requests as the agent on n1.
func (l life) checkRights(t *testing.T) {
	agent := http.Header{
		"Impersonate-User": {"system:serviceaccount:pullonce:pullonce-agent"},
		"Impersonate-Extra-authentication.kubernetes.io%2fnode-name": {"n1"},
		"Content-Type": {"application/merge-patch+json"},
	}
	_, err := l.call(t.Context(), http.MethodGet, "/api/v1/namespaces/pullonce/secrets/pullonce-server-token", "",
		agent)
	if err == nil || !strings.Contains(err.Error(), "403") {
		t.Errorf("an agent reads the server token: %v; want status 403", err)
	}
	l.run(t, "kubectl", "taint", "node", "n1", "other:PreferNoSchedule")
	for _, c := range []struct{ node, patch, refusal string }{
		{"n2", `{"metadata": {"labels": {"a": "b"}}}`, "only its own node"},
		{"n1", `{"metadata": {"labels": {"a": "b"}}}`, "may change only taints"},
		{"n1", `{"metadata": {"labels": null}}`, "may change only taints"},
		{"n1", `{"spec": {"unschedulable": true}}`, "may change only taints"},
		{"n1", `{"spec": {"taints": null}}`, "only remove the startup taint"},
	} {
		_, err := l.call(t.Context(), http.MethodPatch, "/api/v1/nodes/"+c.node+"?dryRun=All", c.patch, agent)
		if err == nil || !strings.Contains(err.Error(), c.refusal) {
			t.Errorf("the agent of n1 patches %s with %s: %v; want the refusal %q", c.node, c.patch, err, c.refusal)
		}
	}
}

// pushFromOutside pushes to an endpoint of the registry's Service, as a pod that builds images does.
func (l life) pushFromOutside(t *testing.T) {
	l.run(t, "sh", "-c", "echo a-long-password | kubectl exec -i pullonce-server-0 -- p2pctl user add builder")
	authority := l.run(t, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "ca")
	addresses, err := l.endpoints(t.Context(), "pullonce-registry")
	if err != nil || len(addresses) == 0 {
		t.Fatalf("the registry's Service has the endpoints %v, %v", addresses, err)
	}
	client := clientAt(t, l.control, addresses[0].String(), []byte(authority))
	const name = "farm.internal:5443/team/built"
	if push(t.Context(), repository(t, name, client, auth.EmptyCredential), l.pushed, "1") == nil {
		t.Error("a push without a login has succeeded")
	}
	repo := repository(t, name, client, auth.Credential{Username: "builder", Password: "a-long-password"})
	// The replica of this server may not have the new user yet.
	eventually(t, "the user has pushed", func(ctx context.Context) error { return push(ctx, repo, l.pushed, "1") })
}

func (l life) replaceNodes(t *testing.T) {
	for i, old := range l.live() {
		l.addNode(t, fmt.Sprint("n", 5+i), "--register-with-taints="+startupTaint+":NoSchedule")
		if i == 0 {
			l.restartServerBesideAFreeNode(t)
		}
		l.run(t, "kubectl", "drain", old, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout",
			waitLimit.String())
		l.awaitLabels(t)
		l.nodes[old].init.Kill()
		l.run(t, "kubectl", "delete", "node", old)
		l.awaitFarm(t)
		l.awaitPods(t, "workload", 2*nodeCount)
	}
	l.apply(t, fmt.Sprintf(workloadManifest, "pushed", "farm.internal/team/pushed:1", ""))
	for workload, image := range map[string]*images.Image{"public": l.public, "pushed": l.pushed} {
		for _, p := range l.awaitPods(t, "workload="+workload, nodeCount) {
			if got := p.Status.ContainerStatuses[0].ImageID; !strings.HasSuffix(got, image.Digest.String()) {
				t.Errorf("%s runs %s; want %s", p.Metadata.Name, got, image.Digest)
			}
		}
	}
	l.checkPulls(t)
}

// injectFaults runs its subtests at the same time, because they are independent and mostly wait for the kubelet.
func (l life) injectFaults(t *testing.T) {
	for name, test := range map[string]func(*testing.T){
		"frozen agent":                            l.freezeAgent,
		"agent that does not get ready":           l.untaintAfterTimeout,
		"directory that containerd does not read": l.setUpWrongDirectory,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
}

func (l life) freezeAgent(t *testing.T) {
	pods := l.awaitPods(t, agents, nodeCount)
	// The pods of the other subtests run on n5.
	frozen := pods[slices.IndexFunc(pods, func(p pod) bool { return p.Spec.NodeName == "n6" })]
	must(t, syscall.Kill(l.processOf(t, frozen), syscall.SIGSTOP))
	eventually(t, "the kubelet has restarted the frozen agent", func(ctx context.Context) error {
		var now pod
		if err := l.get(ctx, podsPath+"/"+frozen.Metadata.Name, &now); err != nil {
			return err
		}
		if now.Status.ContainerStatuses[0].RestartCount == frozen.Status.ContainerStatuses[0].RestartCount {
			return errors.New("no restart")
		}
		return nil
	})
}

func (l life) untaintAfterTimeout(t *testing.T) {
	l.run(t, "kubectl", "taint", "node", "n5", startupTaint+":NoSchedule", "other:PreferNoSchedule")
	l.apply(t,
		`{apiVersion: v1, kind: Pod, metadata: {name: late}, spec: {hostNetwork: true, nodeName: n5,
   serviceAccountName: pullonce-agent,
  containers: [{name: untaint, image: "pullonce/pullonce:next",
    command: [p2pctl, kube, untaint, n5, `+startupTaint+`, "--address=http://127.0.0.1:1",
      --ready-timeout=1s]}]}}`)
	eventually(t, "only the other taint is left", func(ctx context.Context) error {
		var n struct {
			Spec struct{ Taints []struct{ Key string } }
		}
		err := l.get(ctx, "/api/v1/nodes/n5", &n)
		if taints := n.Spec.Taints; len(taints) != 1 || taints[0].Key != "other" {
			return errors.Join(err, fmt.Errorf("n5 has the taints %v", taints))
		}
		return nil
	})
}

func (l life) setUpWrongDirectory(t *testing.T) {
	l.apply(t, `{apiVersion: v1, kind: Pod, metadata: {name: wrong}, spec: {
  hostNetwork: true, nodeName: n5, restartPolicy: Never,
  volumes: [{name: dir, hostPath: {path: /etc/wrong, type: DirectoryOrCreate}},
   {name: socket, hostPath: {path: /run/containerd/containerd.sock}}],
  containers: [{name: setup, image: "pullonce/pullonce:next", securityContext: {runAsUser: 0},
    volumeMounts: [{name: dir, mountPath: /etc/wrong}, {name: socket, mountPath: /run/c.sock}],
    command: [p2pctl, setup, containerd, --hosts-dir=/etc/wrong, --containerd-socket=/run/c.sock,
   "--mirror=127.0.0.1:5000", --upstreams=docker.io]}]}}`)
	l.run(t, "kubectl", "wait", "pod/wrong", "--for=jsonpath={.status.containerStatuses[0].state.terminated}",
		"--timeout", waitLimit.String())
	if out := l.run(t, "kubectl", "logs", "wrong"); !strings.Contains(out,
		"containerd does not read /etc/wrong: set its config_path") {
		t.Errorf("setup says %q; want advice about config_path", out)
	}
}

func (l life) changeTokens(t *testing.T) {
	printCA := documented(t, "p2pctl ca\n")
	old := l.run(t, "sh", "-c", printCA)

	l.follow(t, "delete secret")
	l.follow(t, "--reuse-values")
	// Without a change of its pod, the kubelet reads a Secret up to 90 s later. The command fails when Kubernetes
	// deletes a pod of a replaced node meanwhile.
	eventually(t, "all pods are annotated", func(ctx context.Context) error {
		_, err := l.try(ctx, "kubectl", "annotate", "pods", "--all", "--overwrite", "changed=now")
		return err
	})

	for i := range 3 {
		server := fmt.Sprint("pullonce-server-", i)
		eventually(t, server+" has a new CA", func(ctx context.Context) error {
			now, err := l.try(ctx, "sh", "-c", strings.Replace(printCA, "pullonce-server-0", server, 1))
			if err != nil || now == old {
				return errors.Join(err, errors.New("the CA is unchanged"))
			}
			return nil
		})
	}
	l.awaitOutput(t, documented(t, "p2pctl catalog status"), "catalog lost")

	l.follow(t, "catalog restore")
	l.awaitPushedImage(t)
	l.awaitFarm(t)
}

// submitAllValues lets the API server check the objects that the other steps do not create. It lacks the types of
// Prometheus.
func (l life) submitAllValues(t *testing.T) {
	manifests := l.run(t, "helm", "template", "other", absolute(t, chart), "-f", absolute(t, allValues),
		"--set", "monitoring.podMonitor=false,monitoring.alerts=false")
	writeFiles(t, l.control.Dir(), map[string]string{"all.yaml": manifests})
	l.run(t, "kubectl", "create", "--dry-run=server", "--validate=strict", "-f", "all.yaml")
}

func (l life) uninstall(t *testing.T) {
	l.follow(t, "helm uninstall")
	withData := 0
	for _, name := range l.live() {
		dir := l.nodes[name].Dir()
		hostsDir := os.DirFS(dir + "/etc/containerd/certs.d")
		top, _ := fs.Glob(hostsDir, "*")
		text, _ := fs.ReadFile(hostsDir, "docker.io/hosts.toml")
		if len(top) != 1 || string(text) != ownHostsFile {
			t.Errorf("certs.d of %s has %v, and for docker.io %q; want only the operator's file", name, top, text)
		}
		left, _ := fs.Glob(os.DirFS(dir+"/lib/pullonce"), "*")
		if slices.Equal(left, []string{"server"}) {
			withData++
			identity, err := os.ReadFile(dir + "/lib/pullonce/server/trust/identity.json")
			if err != nil || strings.Contains(string(identity), "pullonce-server.") {
				t.Errorf("the identity of the server on %s: %v; want one without the token", name, err)
			}
		} else if len(left) > 0 {
			t.Errorf("%s still has %v; want at most the data of a server", name, left)
		}
	}
	if withData < 3 {
		t.Errorf("%d nodes have the data of a server; want 3", withData)
	}
	eventually(t, "only the tokens are left", func(ctx context.Context) error {
		out, err := l.try(ctx, "kubectl", "get", "-o", "name",
			"all,secrets,configmaps,serviceaccounts,poddisruptionbudgets,roles,rolebindings,"+
				"clusterroles,clusterrolebindings,validatingadmissionpolicies,validatingadmissionpolicybindings")
		left := slices.DeleteFunc(strings.Fields(out), func(name string) bool {
			return !strings.Contains(name, "pullonce")
		})
		if !slices.Equal(left, []string{"secret/pullonce-agent-token", "secret/pullonce-server-token"}) {
			return errors.Join(err, fmt.Errorf("the cluster has %v", left))
		}
		return nil
	})
}

// cleanLater removes the cache of a node that the uninstall has missed.
func (l life) cleanLater(t *testing.T) {
	cache := filepath.Join(l.nodes["n5"].Dir(), "lib/pullonce/agent")
	writeFiles(t, cache, map[string]string{"index.db": "left behind"})
	l.runManualCleanup(t)
	if _, err := os.Stat(cache); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("stat of the cache = %v; want that it is gone", err)
	}
}

// startAfresh installs one server on the data of three, and uninstalls it again.
func (l life) startAfresh(t *testing.T) {
	l.run(t, l.firstCommand(t, "--wait=hookOnly")...)
	l.awaitOutput(t, documented(t, "p2pctl catalog status"), "servers.replicas")
	l.follow(t, "restore --empty")
	l.awaitPods(t, servers, 1)
	l.follow(t, "helm uninstall")
}

// installWithVolume installs the chart again, with the tokens that the uninstall has left.
func (l life) installWithVolume(t *testing.T) {
	volume := filepath.Join(l.nodes["n5"].Dir(), "lib/volume")
	must(t, os.Mkdir(volume, 0o755))
	l.apply(t, `{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume}, spec: {
  storageClassName: local, capacity: {storage: 50Gi}, accessModes: [ReadWriteOnce], local: {path: /var/lib/volume},
  nodeAffinity: {required: {nodeSelectorTerms:
   [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n5]}]}]}}}}`)
	l.run(t, "helm", "install", "pullonce", absolute(t, chart), "--wait",
		"--set", "servers.allowAnyNode=true",
		"--set", "image.repository=pullonce/pullonce,servers.replicas=1,servers.storageClass=local,"+
			ignoreFullDisk)
	l.awaitPods(t, servers, 1)
	if files, err := os.ReadDir(volume); len(files) == 0 {
		t.Errorf("the server has written nothing to its volume: %v", err)
	}
}

const podsPath = "/api/v1/namespaces/" + namespace + "/pods"

type pod struct {
	Metadata struct{ Name, DeletionTimestamp string }
	Spec     struct {
		NodeName   string
		Containers []struct{ Image string }
	}
	Status struct {
		ContainerStatuses []struct {
			Ready                bool
			RestartCount         int
			ImageID, ContainerID string
		}
	}
}

func (p pod) ready() bool {
	return p.Metadata.DeletionTimestamp == "" &&
		len(p.Status.ContainerStatuses) > 0 && p.Status.ContainerStatuses[0].Ready
}

// awaitPods waits until a number of pods with a label are ready on live nodes, and returns them.
func (c *cluster) awaitPods(t *testing.T, selector string, want int) (ready []pod) {
	t.Helper()
	eventually(t, "the pods with "+selector+" are ready", func(ctx context.Context) error {
		var list struct{ Items []pod }
		if err := c.get(ctx, podsPath+"?labelSelector="+selector, &list); err != nil {
			return err
		}
		ready = slices.DeleteFunc(list.Items, func(p pod) bool {
			return !p.ready() || !slices.Contains(c.live(), p.Spec.NodeName)
		})
		if len(ready) != want {
			return fmt.Errorf("%d of %d are", len(ready), want)
		}
		return nil
	})
	return ready
}

func (c *cluster) awaitFarm(t *testing.T) {
	t.Helper()
	c.awaitPods(t, servers, 3)
	c.awaitPods(t, agents, nodeCount)
}

// processOf returns the ID that the first container of a pod has on this machine.
func (c *cluster) processOf(t *testing.T, p pod) int {
	t.Helper()
	container := strings.TrimPrefix(p.Status.ContainerStatuses[0].ContainerID, "containerd://")
	files, _ := filepath.Glob("/proc/[0-9]*/cgroup")
	for _, file := range files {
		if cgroups, _ := os.ReadFile(file); strings.Contains(string(cgroups), container) {
			pid, err := strconv.Atoi(filepath.Base(filepath.Dir(file)))
			must(t, err)
			return pid
		}
	}
	t.Fatalf("pod %s has no process", p.Metadata.Name)
	return 0
}
