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

	"github.com/pullonce/pullonce/test/docpage"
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

// nodeCount is the number of nodes in the cluster. Each of the three servers requires a separate node.
var nodeCount = testsize.Pick(3, 4)

var hubUser = auth.Credential{Username: "alice", Password: "secret"}

// A lifecycle holds the cluster and the workload images that the steps of TestChartLifecycle share.
type lifecycle struct {
	*cluster
	public, private, pushed, newer, fast, early *images.Image
}

// This test installs, operates and uninstalls the chart, and each step depends on the previous steps. The farm must
// download each layer from the upstream only once (P1), and must not lose data when nodes are replaced (P5, P13).
func TestChartLifecycle(t *testing.T) {
	l := lifecycle{cluster: newCluster(t, hub.Config{
		Users:   map[string]string{hubUser.Username: hubUser.Password},
		Private: map[string][]string{"team/private": {hubUser.Username}},
	})}
	l.pullsPrivateFromHub = true

	workload := newWorkloads(t)
	l.public = workload(1, 3<<20, 1<<20)
	l.private = workload(2, 2<<20)
	l.pushed = workload(3, 1<<20)
	l.newer = workload(4, 1<<20)
	l.fast = workload(5, 1<<20, 1<<20)
	l.early = workload(6, 2<<20)
	must(t, workload(0).AddTo(l.hub, "library/pause", "1"))
	must(t, l.public.AddTo(l.hub, "team/public", "1"))
	must(t, l.private.AddTo(l.hub, "team/private", "1"))

	l.serveInClusterRegistry(t)
	l.addNode(t, "n1")
	l.publishPullonce(t)

	for _, step := range testsize.Pick(l.defaultSteps(), l.allSteps()) {
		if !t.Run(step.name, step.run) {
			l.recordState(t)
			return
		}
	}
}

type step struct {
	name string
	run  func(*testing.T)
}

func (l lifecycle) defaultSteps() []step {
	return []step{
		{"install on one node", l.install},
		{"roll back a port change", l.rollBackPortChange},
		{"add node without cluster DNS", l.addNodeWithoutDNS},
		{"add third node", func(t *testing.T) { l.addNode(t, "n3") }},
		{"scale to three servers", l.scaleUp},
		{"deploy workloads", l.deploy},
		{"list registries", l.listRegistries},
		{"validate manifests with all values", l.validateAllValues},
		{"uninstall", l.uninstall},
	}
}

// allSteps returns the full sequence of steps, which make test-long runs.
func (l lifecycle) allSteps() []step {
	return []step{
		{"install on one node", l.install},
		{"roll back a port change", l.rollBackPortChange},
		{"add node without cluster DNS", l.addNodeWithoutDNS},
		{"move the only server", l.moveOnlyServer},
		{"add node with fast start", l.checkFastStart},
		{"scale to three servers", l.scaleUp},
		{"roll back to one server", l.rollBackToOneServer},
		{"deploy workloads", l.deploy},
		{"list registries", l.listRegistries},
		{"roll out by digest", l.rollOut},
		{"pin tag", l.pin},
		{"upgrade", l.upgrade},
		{"pull inside a pod", l.pullFromPod},
		{"preload image into engines", l.warmEngines},
		{"agent permissions", l.checkAgentPermissions},
		{"server permissions", l.checkServerPermissions},
		{"validate manifests with all values", l.validateAllValues},
		{"push with TLS and credentials", l.pushThroughService},
		{"replace all nodes", l.replaceNodes},
		{"pull with a Secret", l.pullRestrictedImage},
		{"inject faults", l.injectFaults},
		{"replace tokens", l.replaceTokens},
		{"back up", l.backUp},
		{"uninstall", l.uninstall},
		{"clean up node manually", l.cleanUpMissedNode},
		{"reinstall with empty catalog", l.reinstallEmpty},
		{"deploy with kubectl", l.deployWithKubectl},
		{"install with persistent volume", l.installWithVolume},
		{"restore from backup", l.restore},
		{"back up with sidecar", l.backUpWithSidecar},
	}
}

// recordState records the cluster's nodes, pods and warning events, so that they are saved with the test logs.
func (l lifecycle) recordState(t *testing.T) {
	for _, command := range []string{
		"kubectl get nodes,pods -o wide",
		"kubectl get events --field-selector type=Warning",
	} {
		out, err := l.try(t.Context(), strings.Fields(command)...)
		systemtest.Notef(t, "%s: error %v, output:\n%s", command, err, out)
	}
}

const workloadManifest = `{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: %[1]s}, spec: {
  selector: {matchLabels: {workload: %[1]s}},
  template: {metadata: {labels: {workload: %[1]s}}, spec: {
    hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false, imagePullSecrets: [%[3]s],
    containers: [{name: app, image: "%[2]s"}]}}}}
`

func (l lifecycle) deploy(t *testing.T) {
	l.run(t, "kubectl", "create", "secret", "docker-registry", "login", "--docker-username", hubUser.Username,
		"--docker-password", hubUser.Password)
	l.apply(t, fmt.Sprintf(workloadManifest, "public", "team/public:1", ""))
	l.apply(t, fmt.Sprintf(workloadManifest, "private", "team/private:1", "{name: login}"))
	l.awaitPods(t, "workload", 2*nodeCount)
	l.checkPulls(t)
}

// checkPulls checks that the mock registry served each workload layer exactly once and that no image pull failed.
func (l lifecycle) checkPulls(t *testing.T) {
	t.Helper()
	sent := l.hub.Stats().Blobs
	// Skip the first layer, which nodes also download as part of the Kubernetes pause image.
	for _, layer := range slices.Concat(l.public.Layers[1:], l.private.Layers[1:]) {
		if got := sent[layer.Digest.String()].Bytes; got != layer.Size {
			t.Errorf("upstream sent %d bytes of layer %s; want %d", got, layer.Digest, layer.Size)
		}
	}

	var events struct{ Items []struct{ Message string } }
	must(t, l.get(t.Context(), "/api/v1/events", &events))
	for _, event := range events.Items {
		if strings.Contains(event.Message, "ImagePull") || strings.Contains(event.Message, "Failed to pull") {
			t.Errorf("Kubernetes reported a failed image pull: %s", event.Message)
		}
	}
}

// listRegistries runs the command from docs/own-images.md that lists the registries of the nodes' images.
func (l lifecycle) listRegistries(t *testing.T) {
	command := listRegistriesCommand(t)
	eventually(t, "docker.io to be listed", func(ctx context.Context) error {
		out, err := l.try(ctx, "sh", "-c", command)
		if err == nil && !slices.Contains(strings.Fields(out), "docker.io") {
			err = fmt.Errorf("registries = %q; want docker.io among them", out)
		}
		return err
	})
}

func (l lifecycle) pin(t *testing.T) {
	l.changePin(t, "pin team/public:1")
	// Move the upstream tag. Nodes that are added later must still get the pinned image.
	must(t, l.newer.AddTo(l.hub, "team/public", "1"))
}

func (l lifecycle) upgrade(t *testing.T) {
	getTokens := []string{
		"kubectl", "get", "secrets", "pullonce-server-token", "pullonce-agent-token", "-o", "jsonpath={.items[*].data}",
	}
	before := l.run(t, getTokens...)

	l.runFromGuide(t, "image.tag=next", "--set", "agents.maxUnavailable=2", "-f", mirrorValues(t),
		"--set",
		"p2pengine.enabled=true,startupTaint.enabled=true,registryService.enabled=true,"+
			"config.hosted.prefix=farm.internal",
		"--set", `config.upstreams.docker\.io.tag_ttl=1s`)

	for _, p := range l.awaitPods(t, "app.kubernetes.io/name=pullonce", nodeCount+3) {
		if image := p.Spec.Containers[0].Image; image != "pullonce/pullonce:next" {
			t.Errorf("image of pod %s after the upgrade = %s; want pullonce/pullonce:next", p.Metadata.Name, image)
		}
	}

	if l.run(t, getTokens...) != before {
		t.Error("tokens changed during the upgrade; want them unchanged")
	}
	if strings.Contains(l.run(t, "helm", "get", "hooks", "pullonce"), "pullonce-tokens") {
		t.Error("upgrade hooks include the pullonce-tokens Job, which can read the server token; want it omitted")
	}
}

// warmEngines preloads an image into each node's container engine, as described in docs/p2pengine.md.
func (l lifecycle) warmEngines(t *testing.T) {
	p2pctl := []string{"kubectl", "exec", "pullonce-server-0", "--", "p2pctl"}
	out := l.run(t, append(p2pctl, "warm", "farm.internal/team/pushed:1", "--engine", "--hosts", "role=agent",
		"--wait", "100%")...)
	if want := fmt.Sprintf("%d of %[1]d hosts ready", nodeCount); !strings.Contains(out, want) {
		t.Errorf("p2pctl warm --engine printed %q; want it to contain %q", out, want)
	}

	running := fmt.Sprintf(`"docker.io/team/public@%s":1`, l.public.Digest)
	eventually(t, "every agent reports its running workload pod", func(ctx context.Context) error {
		out, err := l.try(ctx, append(p2pctl, "image", "inspect", "team/public:1", "-o", "json")...)
		if strings.Count(strings.ReplaceAll(out, " ", ""), running) != nodeCount {
			return errors.Join(err, fmt.Errorf("p2pctl image inspect printed %s", out))
		}
		return nil
	})
}

// checkAgentPermissions impersonates the agent on n1 and checks that the API server denies unauthorized requests.
func (l lifecycle) checkAgentPermissions(t *testing.T) {
	agent := http.Header{
		"Impersonate-User": {"system:serviceaccount:pullonce:pullonce-agent"},
		"Impersonate-Extra-authentication.kubernetes.io%2fnode-name": {"n1"},
		"Content-Type": {"application/merge-patch+json"},
	}

	_, err := l.call(t.Context(), http.MethodGet, "/api/v1/namespaces/pullonce/secrets/pullonce-server-token", "",
		agent)
	if err == nil || !strings.Contains(err.Error(), "403") {
		t.Errorf("reading the server token as an agent: error = %v; want status 403", err)
	}

	l.run(t, "kubectl", "taint", "node", "n1", "other:PreferNoSchedule")
	for _, c := range []struct{ node, patch, wantErr string }{
		{"n2", `{"metadata": {"labels": {"a": "b"}}}`, "only its own node"},
		{"n1", `{"metadata": {"labels": {"a": "b"}}}`, "may change only taints"},
		{"n1", `{"metadata": {"labels": null}}`, "may change only taints"},
		{"n1", `{"spec": {"unschedulable": true}}`, "may change only taints"},
		{"n1", `{"spec": {"taints": null}}`, "only remove the startup taint"},
	} {
		_, err := l.call(t.Context(), http.MethodPatch, "/api/v1/nodes/"+c.node+"?dryRun=All", c.patch, agent)
		if err == nil || !strings.Contains(err.Error(), c.wantErr) {
			t.Errorf("patching %s with %s as the agent on n1: error = %v; want %q", c.node, c.patch, err, c.wantErr)
		}
	}
}

// pushThroughService pushes an image to an endpoint of the registry Service, as a build pod would.
func (l lifecycle) pushThroughService(t *testing.T) {
	l.run(t, "sh", "-c", "echo a-long-password | kubectl exec -i pullonce-server-0 -- p2pctl user add builder")
	caPEM := l.run(t, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "ca")
	addresses, err := l.endpoints(t.Context(), "pullonce-registry")
	if err != nil || len(addresses) == 0 {
		t.Fatalf("endpoints of the pullonce-registry Service = %v, %v; want at least one address", addresses, err)
	}
	client := clientAt(t, l.control, addresses[0].String(), []byte(caPEM))

	const name = "farm.internal:5443/team/built"
	anonymous := repository(t, name, client, auth.EmptyCredential)
	if err := push(t.Context(), anonymous, l.pushed, "1"); !systemtest.IsAccessDenied(err) {
		t.Errorf("push without credentials = %v; want an authorization error", err)
	}

	repo := repository(t, name, client, auth.Credential{Username: "builder", Password: "a-long-password"})
	// Retry, because the new user may not have been replicated to this server yet.
	eventually(t, "the authenticated push succeeds", func(ctx context.Context) error {
		return push(ctx, repo, l.pushed, "1")
	})

	// Set the rules now, because agents cache the previous permissions for two minutes.
	rules := docpage.Read(t, "../../docs/kubernetes.md").Take("who: puller") +
		"- {match: farm.internal/team/pushed, who: anonymous, allow: read}\n"
	writeFiles(t, l.control.Dir(), map[string]string{"permissions.yaml": rules})
	addPuller := strings.Replace(guideCommand(t, "user add puller"), " -it ", " -i ", 1)
	l.run(t, "sh", "-c", "echo another-password | "+addPuller)
	l.runFromGuide(t, "user permissions -")

	puller := repository(t, name, client, auth.Credential{Username: "puller", Password: "another-password"})
	if err := push(t.Context(), puller, l.pushed, "2"); !systemtest.IsAccessDenied(err) {
		t.Errorf("push as the Secret's user = %v; want an authorization error", err)
	}
}

// pullRestrictedImage checks that a pod can pull the image from pushThroughService only with the right Secret.
func (l lifecycle) pullRestrictedImage(t *testing.T) {
	const manifest = `{apiVersion: v1, kind: Pod, metadata: {name: %[1]s, labels: {restricted: %[1]s}}, spec: {
  hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false, imagePullSecrets: [%[2]s],
  containers: [{name: app, image: "farm.internal/team/built:1", imagePullPolicy: Always}]}}
`
	l.run(t, "sh", "-c", "PASSWORD=another-password; "+guideCommand(t, "secret docker-registry farm"))
	l.apply(t, fmt.Sprintf(manifest, "with-secret", "{name: farm}"))
	l.awaitPods(t, "restricted=with-secret", 1)

	l.apply(t, fmt.Sprintf(manifest, "without-secret", ""))
	eventually(t, "the pull without a Secret is denied", func(ctx context.Context) error {
		out, err := l.try(ctx, "kubectl", "get", "events", "--field-selector", "involvedObject.name=without-secret")
		if err == nil && !systemtest.IsAccessDenied(errors.New(out)) {
			err = fmt.Errorf("events of the pod:\n%s\nwant an authorization error", out)
		}
		return err
	})

	l.run(t, "kubectl", "delete", "pods", "with-secret", "without-secret")
	l.run(t, "kubectl", "delete", "secret", "farm")
}

func (l lifecycle) replaceNodes(t *testing.T) {
	for i, old := range l.liveNodes() {
		l.addNode(t, fmt.Sprint("n", 5+i), "--register-with-taints="+startupTaint+":NoSchedule")
		if i == 0 {
			l.checkServerAffinity(t)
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
				t.Errorf("image ID of pod %s = %s; want digest %s", p.Metadata.Name, got, image.Digest)
			}
		}
	}
	l.checkPulls(t)
}

// injectFaults runs the fault scenarios in parallel, because they are independent and mostly wait for the kubelet.
func (l lifecycle) injectFaults(t *testing.T) {
	for name, test := range map[string]func(*testing.T){
		"frozen agent":                     l.freezeAgent,
		"agent never becomes ready":        l.untaintAfterTimeout,
		"wrong containerd hosts directory": l.setUpWrongDirectory,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
}

func (l lifecycle) freezeAgent(t *testing.T) {
	pods := l.awaitPods(t, agents, nodeCount)
	// Freeze the agent on n6, because the parallel subtests run their pods on n5.
	frozen := pods[slices.IndexFunc(pods, func(p pod) bool { return p.Spec.NodeName == "n6" })]
	must(t, syscall.Kill(l.containerPID(t, frozen), syscall.SIGSTOP))

	eventually(t, "the kubelet has restarted the frozen agent", func(ctx context.Context) error {
		var current pod
		if err := l.get(ctx, podsPath+"/"+frozen.Metadata.Name, &current); err != nil {
			return err
		}
		if current.Status.ContainerStatuses[0].RestartCount == frozen.Status.ContainerStatuses[0].RestartCount {
			return errors.New("container restart count is unchanged")
		}
		return nil
	})
}

func (l lifecycle) untaintAfterTimeout(t *testing.T) {
	l.run(t, "kubectl", "taint", "node", "n5", startupTaint+":NoSchedule", "other:PreferNoSchedule")
	l.apply(t,
		`{apiVersion: v1, kind: Pod, metadata: {name: late}, spec: {hostNetwork: true, nodeName: n5,
   serviceAccountName: pullonce-agent,
  containers: [{name: untaint, image: "pullonce/pullonce:next",
    command: [p2pctl, kube, untaint, n5, `+startupTaint+`, "--address=http://127.0.0.1:1",
      --ready-timeout=1s]}]}}`)

	eventually(t, "only the startup taint has been removed", func(ctx context.Context) error {
		var n struct {
			Spec struct{ Taints []struct{ Key string } }
		}
		err := l.get(ctx, "/api/v1/nodes/n5", &n)
		if taints := n.Spec.Taints; len(taints) != 1 || taints[0].Key != "other" {
			return errors.Join(err, fmt.Errorf("taints on node n5 = %v; want only the key \"other\"", taints))
		}
		return nil
	})
}

func (l lifecycle) setUpWrongDirectory(t *testing.T) {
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

	out := l.run(t, "kubectl", "logs", "wrong")
	if !strings.Contains(out, "containerd does not read /etc/wrong: set its config_path") {
		t.Errorf("p2pctl setup printed %q; want a hint to set config_path", out)
	}
}

func (l lifecycle) replaceTokens(t *testing.T) {
	printCA := guideCommand(t, "p2pctl ca\n")
	oldCA := l.run(t, "sh", "-c", printCA)

	l.runFromGuide(t, "delete secret pullonce-server-token")
	l.runFromGuide(t, newTokensCommand)
	// Annotate the pods so that the kubelet reloads their Secrets immediately instead of up to 90 seconds later. Retry,
	// because kubectl fails if Kubernetes concurrently deletes a pod from a replaced node.
	eventually(t, "all pods are annotated", func(ctx context.Context) error {
		_, err := l.try(ctx, "kubectl", "annotate", "pods", "--all", "--overwrite", "changed=now")
		return err
	})

	for i := range 3 {
		server := fmt.Sprint("pullonce-server-", i)
		eventually(t, server+" has a new CA", func(ctx context.Context) error {
			ca, err := l.try(ctx, "sh", "-c", strings.Replace(printCA, "pullonce-server-0", server, 1))
			if err != nil || ca == oldCA {
				return errors.Join(err, errors.New("the CA is unchanged"))
			}
			return nil
		})
	}
	l.awaitOutput(t, guideCommand(t, "p2pctl catalog status"), "catalog lost")

	l.runFromGuide(t, "catalog restore")
	l.awaitPushedImage(t)
	l.awaitFarm(t)
}

// validateAllValues uses a server-side dry run to validate the objects that no other step creates. It omits the
// Prometheus objects, because their custom resource definitions are not installed.
func (l lifecycle) validateAllValues(t *testing.T) {
	manifests := l.run(t, "helm", "template", "other", absPath(t, chart), "-f", absPath(t, allValues),
		"--set", "monitoring.podMonitor=false,monitoring.alerts=false")
	writeFiles(t, l.control.Dir(), map[string]string{"all.yaml": manifests})
	l.run(t, "kubectl", "create", "--dry-run=server", "--validate=strict", "-f", "all.yaml")
}

func (l lifecycle) uninstall(t *testing.T) {
	l.runFromGuide(t, "helm uninstall")

	withData := 0
	for _, name := range l.liveNodes() {
		dir := l.nodes[name].Dir()
		hostsDir := os.DirFS(dir + "/etc/containerd/certs.d")
		entries, _ := fs.Glob(hostsDir, "*")
		text, _ := fs.ReadFile(hostsDir, "docker.io/hosts.toml")
		if len(entries) != 1 || string(text) != originalHostsTOML {
			t.Errorf("after uninstall, node %s has certs.d entries %v and hosts.toml %q; want only the original file",
				name, entries, text)
		}

		remaining, _ := fs.Glob(os.DirFS(dir+"/lib/pullonce"), "*")
		if slices.Equal(remaining, []string{"server"}) {
			withData++
			identity, err := os.ReadFile(dir + "/lib/pullonce/server/trust/identity.json")
			if err != nil || strings.Contains(string(identity), "pullonce-server.") {
				t.Errorf("identity.json on %s is unreadable or contains the server token (read error: %v)", name, err)
			}
		} else if len(remaining) > 0 {
			t.Errorf("data directory on %s contains %v after uninstall; want only server data", name, remaining)
		}
	}

	if withData < 3 {
		t.Errorf("%d nodes have server data after uninstall; want at least 3", withData)
	}

	eventually(t, "only the token Secrets remain", func(ctx context.Context) error {
		out, err := l.try(ctx, "kubectl", "get", "-o", "name",
			"all,secrets,configmaps,serviceaccounts,poddisruptionbudgets,roles,rolebindings,"+
				"clusterroles,clusterrolebindings,validatingadmissionpolicies,validatingadmissionpolicybindings")
		remaining := slices.DeleteFunc(strings.Fields(out), func(name string) bool {
			return !strings.Contains(name, "pullonce")
		})
		if !slices.Equal(remaining, []string{"secret/pullonce-agent-token", "secret/pullonce-server-token"}) {
			return errors.Join(err, fmt.Errorf("remaining objects: %v", remaining))
		}
		return nil
	})
}

// cleanUpMissedNode checks that the manual cleanup procedure removes a cache that helm uninstall left behind.
func (l lifecycle) cleanUpMissedNode(t *testing.T) {
	cache := filepath.Join(l.nodes["n5"].Dir(), "lib/pullonce/agent")
	writeFiles(t, cache, map[string]string{"index.db": "left behind"})

	l.runManualCleanup(t)
	if _, err := os.Stat(cache); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Stat(cache) after manual cleanup = %v; want fs.ErrNotExist", err)
	}
}

// reinstallEmpty installs one server over the data from a three-server farm, resets the catalog so that the server
// becomes ready, and uninstalls the chart.
func (l lifecycle) reinstallEmpty(t *testing.T) {
	l.run(t, l.installCommand(t, "--wait=hookOnly")...)
	l.awaitOutput(t, guideCommand(t, "p2pctl catalog status"), "servers.replicas")
	l.runFromGuide(t, "restore --empty")
	l.awaitPods(t, servers, 1)
	l.runFromGuide(t, "helm uninstall")
}

// installWithVolume reinstalls the chart with a PersistentVolume, reusing the tokens from the previous installation.
func (l lifecycle) installWithVolume(t *testing.T) {
	volume := filepath.Join(l.nodes["n5"].Dir(), "lib/volume")
	must(t, os.Mkdir(volume, 0o755))
	l.apply(t, `{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume}, spec: {
  storageClassName: local, capacity: {storage: 50Gi}, accessModes: [ReadWriteOnce], local: {path: /var/lib/volume},
  nodeAffinity: {required: {nodeSelectorTerms:
   [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n5]}]}]}}}}`)

	l.run(t, "helm", "install", "pullonce", absPath(t, chart), "--wait",
		"--set", "servers.allowAnyNode=true",
		"--set", "image.repository=pullonce/pullonce,servers.replicas=1,servers.storageClass=local,"+
			ignoreFullDisk)
	l.awaitPods(t, servers, 1)

	if files, err := os.ReadDir(volume); len(files) == 0 {
		t.Errorf("ReadDir(volume) returned no entries (error: %v); want the server's data", err)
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

// awaitPods waits until exactly want pods that match selector are ready on running nodes, and returns them.
func (c *cluster) awaitPods(t *testing.T, selector string, want int) (ready []pod) {
	t.Helper()
	eventually(t, "the pods matching "+selector+" are ready", func(ctx context.Context) error {
		var list struct{ Items []pod }
		if err := c.get(ctx, podsPath+"?labelSelector="+selector, &list); err != nil {
			return err
		}

		ready = slices.DeleteFunc(list.Items, func(p pod) bool {
			return !p.ready() || !slices.Contains(c.liveNodes(), p.Spec.NodeName)
		})
		if len(ready) != want {
			return fmt.Errorf("%d pods are ready; want %d", len(ready), want)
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

// containerPID returns the PID of a pod's first container, as seen from the test process.
func (c *cluster) containerPID(t *testing.T, p pod) int {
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

	t.Fatalf("no process found for pod %s", p.Metadata.Name)
	return 0
}
