//go:build system

package kube_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/netfarm"
)

// fastNode is the node that boots with fast start enabled. It is the only node with a pod network.
const fastNode = "n3"

const podNetwork = `{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.3.0/24"}}]}`

// fastDeployment is a template for an ordinary Deployment with no fast start settings. Its arguments are the Deployment
// name, the node name and any additional pod spec fields.
const fastDeployment = `{apiVersion: apps/v1, kind: Deployment, metadata: {name: %[1]s, labels: {start: %[1]s}}, spec: {
  selector: {matchLabels: {start: %[1]s}},
  template: {metadata: {labels: {start: %[1]s}}, spec: {
    nodeSelector: {kubernetes.io/hostname: %[2]s}, terminationGracePeriodSeconds: 0,
    containers: [{name: app, image: "team/fast:1"}], %[3]s}}}}`

// checkFastStart enables fast start on a new node as described in docs/fast-start.md, checks that pods survive an
// upgrade and a reboot, and then disables it.
func (l lifecycle) checkFastStart(t *testing.T) {
	const parallelUpdate = "agents.maxUnavailable=3"
	l.runFromGuide(t, "p2pengine.fastStart=true", "--set", parallelUpdate)
	l.addFastNode(t)
	l.awaitHostsWithoutFastStart(t, "n1", "n2")
	l.unpackFastImage(t)

	l.apply(t, fmt.Sprintf(fastDeployment, "ordinary", "n1", "hostNetwork: true"))
	l.apply(t, fmt.Sprintf(fastDeployment, "fast", fastNode, ""))
	l.awaitPods(t, "start", 2)
	// Expect no mount for the first layer, which the node already pulled as part of the Kubernetes pause image.
	if got, want := l.mountedLayers(t), len(l.fast.Layers)-1; got != want {
		t.Errorf("fast start mounted %d layers on the node; want %d", got, want)
	}
	l.runInUserNamespace(t)

	before := l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0]
	l.runFromGuide(t, "p2pengine.fastStart=true", "--set", "agents.podAnnotations.upgraded=once")
	l.run(t, "kubectl", "rollout", "status", "daemonset/pullonce-agent", "--timeout", waitLimit.String())
	l.awaitHostsWithoutFastStart(t, "n1", "n2")
	if after := l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0]; after != before {
		t.Errorf("container status after the upgrade = %+v; want it unchanged at %+v", after, before)
	}
	l.rebootFastNode(t)

	// Enable fast start on a node that is already running pods. It stays enabled for the rest of the test.
	if out, ok := l.nodes["n2"].shell(t, userData(t)); !ok {
		t.Fatalf("script to enable fast start failed on a running node:\n%s", out)
	}

	// Disabling fast start in the chart disconnects p2pengine from the agent, as uninstalling would. Pods must still
	// be able to start.
	l.runFromGuide(t, "p2pengine.fastStart=true", "--set", "p2pengine.fastStart=false")
	l.run(t, "kubectl", "rollout", "status", "daemonset/pullonce-agent", "--timeout", waitLimit.String())
	l.run(t, "kubectl", "delete", "pods", "-l", "start=fast")
	l.awaitPods(t, "start=fast", 1)

	l.disableFastStart(t)
	l.run(t, "kubectl", "delete", "deployments", "-l", "start")
}

// guideScript returns the first shell code block in docs/fast-start.md that contains text.
func guideScript(t *testing.T, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/fast-start.md")
	must(t, err)

	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}

	t.Fatalf("docs/fast-start.md has no shell code block containing %q", text)
	return ""
}

// userData returns the script from docs/fast-start.md that enables fast start when a node first boots. It omits the
// package installation, because the test nodes already have the binaries.
func userData(t *testing.T) string {
	t.Helper()
	const install = "apt-get install -y /tmp/pullonce.deb\n"
	_, rest, _ := strings.Cut(guideScript(t, install), install)
	return rest
}

func (l lifecycle) addFastNode(t *testing.T) {
	n := l.prepareNode(t, fastNode)
	writeFiles(t, n.Dir(), map[string]string{"user-data": userData(t), "etc/cni/net.d/1.conflist": podNetwork})
	l.boot(t, fastNode)
	l.awaitPods(t, agents, 3)
}

func (l lifecycle) awaitHostsWithoutFastStart(t *testing.T, want ...string) {
	t.Helper()
	eventually(t, "p2pctl status lists the nodes without fast start", func(ctx context.Context) error {
		// Ignore the exit code, which is 3 if the farm is degraded, for example by low disk space on the test machine.
		out, err := l.try(ctx, "sh", "-c",
			"kubectl exec pullonce-server-0 -- p2pctl status -o json 2>/dev/null || true")
		var status adminapi.FarmStatus
		if err := errors.Join(err, json.Unmarshal([]byte(out), &status)); err != nil {
			return err
		}

		var got []string
		hasFastNode := false
		for _, m := range status.Members {
			if m.Node != nil && m.Node.Engine.NoSnapshotter {
				got = append(got, m.Name)
			}
			hasFastNode = hasFastNode || m.FastStart
		}
		slices.Sort(got)

		if !hasFastNode || !slices.Equal(got, want) {
			return fmt.Errorf("nodes without fast start = %v (enabled on any node: %v); want it enabled on all but %v",
				got, hasFastNode, want)
		}
		return nil
	})
}

func (l lifecycle) unpackFastImage(t *testing.T) {
	must(t, l.fast.AddTo(l.hub, "team/fast", "1"))
	eventually(t, "the servers have unpacked the layers", func(ctx context.Context) error {
		_, warmErr := l.try(ctx, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "warm", "team/fast:1",
			"--hosts", "role=server", "--wait", "100%")
		log, err := l.try(ctx, "kubectl", "logs", "-l", servers, "--tail", "-1")
		for _, layer := range l.fast.Layers {
			if !regexp.MustCompile("layer unpacked.*" + layer.Digest.String()).MatchString(log) {
				return errors.Join(warmErr, err, fmt.Errorf("no server has unpacked %s", layer.Digest))
			}
		}
		return nil
	})
}

func (l lifecycle) mountedLayers(t *testing.T) int {
	t.Helper()
	mounts, err := os.ReadFile(fmt.Sprintf("/proc/%d/mounts", l.nodes[fastNode].init.PID()))
	must(t, err)
	return strings.Count(string(mounts), "/fs erofs ")
}

// runInUserNamespace checks that a pod with "hostUsers: false" starts without an extra copy of its image.
func (l lifecycle) runInUserNamespace(t *testing.T) {
	l.apply(t, fmt.Sprintf(fastDeployment, "mapped", fastNode, "hostUsers: false"))
	l.awaitPods(t, "start=mapped", 1)

	copies := 0
	// Ignore errors, because other snapshots may be created or removed during the walk.
	_ = filepath.WalkDir(l.nodes[fastNode].Dir()+"/lib/p2pengine", func(path string, _ fs.DirEntry, _ error) error {
		if filepath.Base(path) == "pause" {
			copies++
		}
		return nil
	})
	if copies != 1 {
		t.Errorf("found %d copies of the pause binary on the node; want 1", copies)
	}

	l.run(t, "kubectl", "delete", "deployment", "mapped")
}

// rebootFastNode simulates a power failure and checks that the pod restarts without pulling its image again.
func (l lifecycle) rebootFastNode(t *testing.T) {
	n := l.nodes[fastNode]
	pulls := func() int {
		log, err := os.ReadFile(n.Dir() + "/containerd.log")
		must(t, err)
		return strings.Count(string(log), `msg="Pulled image`)
	}
	pullsBefore := pulls()
	mountsBefore := l.mountedLayers(t)

	n.init.Kill()
	must(t, netfarm.RemoveCgroups(t.Context(), l.cgroups(fastNode)...))
	l.boot(t, fastNode)

	eventually(t, "the pod has restarted", func(context.Context) error {
		if l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0].RestartCount == 0 {
			return errors.New("container restart count is still 0")
		}
		return nil
	})
	l.awaitHostsWithoutFastStart(t, "n1", "n2")

	if pulls() != pullsBefore || l.mountedLayers(t) != mountsBefore {
		t.Errorf("node has %d image pulls and %d mounted layers after the reboot; want them unchanged at %d and %d",
			pulls(), l.mountedLayers(t), pullsBefore, mountsBefore)
	}
}

func (l lifecycle) disableFastStart(t *testing.T) {
	n := l.nodes[fastNode]
	out, ok := n.shell(t, "p2pctl setup containerd --fast-start --undo")
	if ok || !strings.Contains(out, "containers are running") {
		t.Fatalf("p2pctl setup --undo printed %q; want it to fail because containers are running", out)
	}

	l.run(t, "kubectl", "drain", fastNode, "--ignore-daemonsets", "--delete-emptydir-data",
		"--timeout", waitLimit.String())
	if out, ok := n.shell(t, guideScript(t, "crictl")); !ok {
		t.Fatalf("script to disable fast start failed:\n%s", out)
	}
	l.run(t, "kubectl", "uncordon", fastNode)
	l.awaitPods(t, "start=fast", 1)

	config, err := os.ReadFile(n.Dir() + "/etc/containerd/config.toml")
	must(t, err)
	if string(config) != fmt.Sprintf(containerdConfig, l.tools, !l.pullsPrivateFromHub) {
		t.Errorf("config.toml after --undo:\n%s\nwant the original contents", config)
	}
}

// shell runs a script as root on the node. It returns the output and reports whether the script succeeded.
func (n *node) shell(t *testing.T, script string) (output string, ok bool) {
	t.Helper()
	pipe := filepath.Join(n.Dir(), "commands")
	must(t, os.WriteFile(pipe, []byte(script), 0o600))

	var result []byte
	eventually(t, "the script has finished", func(context.Context) error {
		if result, _ = os.ReadFile(pipe + ".result"); len(result) == 0 {
			return errors.New("result file is missing or empty")
		}
		return os.Remove(pipe + ".result")
	})

	log, err := os.ReadFile(pipe + ".log")
	must(t, err)
	return string(log), string(result) == "ok\n"
}
