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

// fastNode is the node that begins with fast start. No other has a pod network.
const fastNode = "n3"

const podNetwork = `{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.3.0/24"}}]}`

// fastDeployment says nothing about fast start. It takes a name, a node, and further fields of the pod.
const fastDeployment = `{apiVersion: apps/v1, kind: Deployment, metadata: {name: %[1]s, labels: {start: %[1]s}}, spec: {
  selector: {matchLabels: {start: %[1]s}},
  template: {metadata: {labels: {start: %[1]s}}, spec: {
    nodeSelector: {kubernetes.io/hostname: %[2]s}, terminationGracePeriodSeconds: 0,
    containers: [{name: app, image: "team/fast:1"}], %[3]s}}}}`

// startFast follows docs/fast-start.md for a new node, and turns fast start off again.
func (l life) startFast(t *testing.T) {
	const allAtOnce = "agents.maxUnavailable=3"
	l.follow(t, "p2pengine.fastStart=true", "--set", allAtOnce)
	l.addFastNode(t)
	l.awaitHostsWithoutFastStart(t, "n1", "n2")
	l.unpackFastImage(t)

	l.apply(t, fmt.Sprintf(fastDeployment, "ordinary", "n1", "hostNetwork: true"))
	l.apply(t, fmt.Sprintf(fastDeployment, "fast", fastNode, ""))
	l.awaitPods(t, "start", 2)
	if got, want := l.mountedLayers(t), len(l.fast.Layers)-1; got != want { // the first layer is also the sandbox's
		t.Errorf("the node has mounted %d layers; want %d", got, want)
	}
	l.runInUserNamespace(t)

	before := l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0]
	l.follow(t, "p2pengine.fastStart=true", "--set", "agents.podAnnotations.upgraded=once")
	l.run(t, "kubectl", "rollout", "status", "daemonset/pullonce-agent", "--timeout", waitLimit.String())
	l.awaitHostsWithoutFastStart(t, "n1", "n2")
	if after := l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0]; after != before {
		t.Errorf("the upgrade has changed the container from %+v to %+v", before, after)
	}
	l.rebootFastNode(t)

	// A node that runs pods gets fast start too, and keeps it for the rest of the test.
	if out, ok := l.nodes["n2"].shell(t, userData(t)); !ok {
		t.Fatalf("the user data has failed on a running node:\n%s", out)
	}
	// Like an uninstall, this takes the agent away from p2pengine.
	l.follow(t, "p2pengine.fastStart=true", "--set", "p2pengine.fastStart=false")
	l.run(t, "kubectl", "rollout", "status", "daemonset/pullonce-agent", "--timeout", waitLimit.String())
	l.run(t, "kubectl", "delete", "pods", "-l", "start=fast")
	l.awaitPods(t, "start=fast", 1)

	l.turnFastNodeOff(t)
	l.run(t, "kubectl", "delete", "deployments", "-l", "start")
}

// guideScript returns the block of commands in docs/fast-start.md that contains a text.
func guideScript(t *testing.T, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/fast-start.md")
	must(t, err)
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("the page has no commands with %q", text)
	return ""
}

// userData returns the guide's user data without the installation, because the nodes have the package's programs.
func userData(t *testing.T) string {
	t.Helper()
	const install = "apt-get install -y /tmp/pullonce.deb\n"
	_, rest, _ := strings.Cut(guideScript(t, install), install)
	return rest
}

func (l life) addFastNode(t *testing.T) {
	n := l.prepareNode(t, fastNode)
	writeFiles(t, n.Dir(), map[string]string{"user-data": userData(t), "etc/cni/net.d/1.conflist": podNetwork})
	l.boot(t, fastNode)
	l.awaitPods(t, agents, 3)
}

func (l life) awaitHostsWithoutFastStart(t *testing.T, want ...string) {
	t.Helper()
	eventually(t, "status names the nodes without fast start", func(ctx context.Context) error {
		// status exits with 3 for a degraded farm, for example because of this machine's disk.
		out, err := l.try(ctx, "sh", "-c",
			"kubectl exec pullonce-server-0 -- p2pctl status -o json 2>/dev/null || true")
		var status adminapi.FarmStatus
		if err := errors.Join(err, json.Unmarshal([]byte(out), &status)); err != nil {
			return err
		}
		var named []string
		hasFastNode := false
		for _, m := range status.Members {
			if m.Node != nil && m.Node.Engine.NoSnapshotter {
				named = append(named, m.Name)
			}
			hasFastNode = hasFastNode || m.FastStart
		}
		slices.Sort(named)
		if !hasFastNode || !slices.Equal(named, want) {
			return fmt.Errorf("it names %v, and a node has fast start: %v; want %v and true", named, hasFastNode, want)
		}
		return nil
	})
}

func (l life) unpackFastImage(t *testing.T) {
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

func (l life) mountedLayers(t *testing.T) int {
	t.Helper()
	mounts, err := os.ReadFile(fmt.Sprintf("/proc/%d/mounts", l.nodes[fastNode].init.PID()))
	must(t, err)
	return strings.Count(string(mounts), "/fs erofs ")
}

// runInUserNamespace fails if a pod with hostUsers: false copies its image.
func (l life) runInUserNamespace(t *testing.T) {
	l.apply(t, fmt.Sprintf(fastDeployment, "mapped", fastNode, "hostUsers: false"))
	l.awaitPods(t, "start=mapped", 1)
	copies := 0
	// Other snapshots come and go meanwhile, so errors do not count.
	_ = filepath.WalkDir(l.nodes[fastNode].Dir()+"/lib/p2pengine", func(path string, _ fs.DirEntry, _ error) error {
		if filepath.Base(path) == "pause" {
			copies++
		}
		return nil
	})
	if copies != 1 {
		t.Errorf("the node has %d copies of the image's program; want 1", copies)
	}
	l.run(t, "kubectl", "delete", "deployment", "mapped")
}

// rebootFastNode cuts the power. The pods must come back with the images that the node has.
func (l life) rebootFastNode(t *testing.T) {
	n := l.nodes[fastNode]
	pulls := func() int {
		log, err := os.ReadFile(n.Dir() + "/containerd.log")
		must(t, err)
		return strings.Count(string(log), `msg="Pulled image`)
	}
	pullsBefore, mountsBefore := pulls(), l.mountedLayers(t)
	n.init.Kill()
	must(t, netfarm.RemoveCgroups(t.Context(), l.cgroups(fastNode)...))
	l.boot(t, fastNode)
	eventually(t, "the pod has started again", func(context.Context) error {
		if l.awaitPods(t, "start=fast", 1)[0].Status.ContainerStatuses[0].RestartCount == 0 {
			return errors.New("no restart")
		}
		return nil
	})
	l.awaitHostsWithoutFastStart(t, "n1", "n2")
	if pulls() != pullsBefore || l.mountedLayers(t) != mountsBefore {
		t.Errorf("after the reboot: %d pulls and %d mounts; want %d and %d",
			pulls(), l.mountedLayers(t), pullsBefore, mountsBefore)
	}
}

func (l life) turnFastNodeOff(t *testing.T) {
	n := l.nodes[fastNode]
	out, ok := n.shell(t, "p2pctl setup containerd --fast-start --undo")
	if ok || !strings.Contains(out, "containers are running") {
		t.Fatalf("--undo on a node with pods says %q; want a refusal", out)
	}
	l.run(t, "kubectl", "drain", fastNode, "--ignore-daemonsets", "--delete-emptydir-data",
		"--timeout", waitLimit.String())
	if out, ok := n.shell(t, guideScript(t, "crictl")); !ok {
		t.Fatalf("the commands that turn fast start off have failed:\n%s", out)
	}
	l.run(t, "kubectl", "uncordon", fastNode)
	l.awaitPods(t, "start=fast", 1)
	config, err := os.ReadFile(n.Dir() + "/etc/containerd/config.toml")
	must(t, err)
	if string(config) != fmt.Sprintf(containerdConfig, l.tools) {
		t.Errorf("after --undo, config.toml is\n%s\nwant the original", config)
	}
}

// shell runs a script as root on the node, and returns its output and whether it has succeeded.
func (n *node) shell(t *testing.T, script string) (output string, ok bool) {
	t.Helper()
	pipe := filepath.Join(n.Dir(), "commands")
	must(t, os.WriteFile(pipe, []byte(script), 0o600))
	var result []byte
	eventually(t, "the script has ended", func(context.Context) error {
		if result, _ = os.ReadFile(pipe + ".result"); len(result) == 0 {
			return errors.New("it has no result")
		}
		return os.Remove(pipe + ".result")
	})
	log, err := os.ReadFile(pipe + ".log")
	must(t, err)
	return string(log), string(result) == "ok\n"
}
