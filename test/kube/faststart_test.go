//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine"
)

// withFastStart returns a config.toml as p2pctl setup --fast-start changes it.
func withFastStart(t *testing.T, config string) string {
	t.Helper()
	const file = "etc/containerd/config.toml"
	root := t.TempDir()
	writeFiles(t, root, map[string]string{file: config})
	changes, err := engine.FastStart{Engine: engine.Engine{Name: "containerd"}, Root: root}.Plan()
	must(t, err)
	for _, c := range changes {
		if c.Path == filepath.Join(root, file) {
			config = c.After.Text
		}
	}
	return config
}

const podOnN1 = `{apiVersion: v1, kind: Pod, metadata: {name: %[1]s, labels: {start: %[1]s}, annotations: {%[2]s}}, spec: {
  nodeName: n1, hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false,
  containers: [{name: app, image: "team/fast:1"}], %[3]s}}`

// startFast runs a pod of the RuntimeClass. All nodes have its handler from their start, so all earlier pods ran without its snapshotter.
func (l life) startFast(t *testing.T) {
	must(t, l.fast.AddTo(l.hub, "team/fast", "1"))
	l.follow(t, "p2pengine.fastStart=true", "--set", "agent.maxUnavailable=4")
	l.run(t, "kubectl", "rollout", "status", "daemonset/pullonce-agent", "--timeout", waitLimit.String())
	layers := l.fast.Layers[1:] // the first layer is also the sandbox's
	eventually(t, "the servers have unpacked the layers", func(ctx context.Context) error {
		_, warmErr := l.try(ctx, "kubectl", "exec", "pullonce-server-0", "--", "p2pctl", "warm", "team/fast:1", "--hosts", "role=server", "--wait", "100%")
		log, err := l.try(ctx, "kubectl", "logs", "-l", servers, "--tail", "-1")
		for _, layer := range l.fast.Layers {
			if !regexp.MustCompile("layer unpacked.*" + layer.Digest.String()).MatchString(log) {
				return errors.Join(warmErr, err, fmt.Errorf("no server has unpacked %s", layer.Digest))
			}
		}
		return nil
	})

	l.apply(t, fmt.Sprintf(podOnN1, "fast", "io.containerd.cri.runtime-handler: pullonce", "runtimeClassName: pullonce"))
	l.awaitPods(t, "start=fast", 1)
	node := l.nodes["n1"]
	if log, _ := os.ReadFile(node.Dir() + "/containerd.log"); !regexp.MustCompile("team/fast.*using snapshotter pullonce").Match(log) {
		t.Error("containerd has not pulled the image with the snapshotter")
	}
	mounts, err := os.ReadFile(fmt.Sprintf("/proc/%d/mounts", node.init.PID()))
	must(t, err)
	if got := strings.Count(string(mounts), "/fs erofs "); got < len(layers) {
		t.Errorf("the node has %d mounts of EROFS; want at least %d", got, len(layers))
	}

	// The kubelet does not pull the image again, so the default snapshotter needs the original layers from p2pengine.
	l.apply(t, fmt.Sprintf(podOnN1, "ordinary", "", ""))
	l.awaitPods(t, "start=ordinary", 1)
	l.run(t, "kubectl", "delete", "pods", "-l", "start")
}
