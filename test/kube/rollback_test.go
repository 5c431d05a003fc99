//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
)

func (l lifecycle) awaitRollout(t *testing.T, workload string) {
	t.Helper()
	l.run(t, "kubectl", "rollout", "status", workload, "--timeout", waitLimit.String())
}

// awaitOutput waits until a shell command prints want. It ignores the exit code, which is 3 while the farm is degraded.
func (l lifecycle) awaitOutput(t *testing.T, command, want string) {
	t.Helper()
	eventually(t, "the output contains "+want, func(ctx context.Context) error {
		out, err := l.try(ctx, "sh", "-c", command)
		if !strings.Contains(out, want) {
			return errors.Join(err, fmt.Errorf("%s printed %s", command, out))
		}
		return nil
	})
}

func (l lifecycle) rollBackPortChange(t *testing.T) {
	l.run(t, l.installCommand(t, "--set agents.ports.registry=5001")...)
	l.awaitRollout(t, "daemonset/pullonce-agent")
	l.checkOnlyMirror(t, "127.0.0.1:5001")

	l.runFromGuide(t, "helm rollback")
	l.awaitRollout(t, "daemonset/pullonce-agent")
	l.checkOnlyMirror(t, "127.0.0.1:5000")
}

func (l lifecycle) checkOnlyMirror(t *testing.T, address string) {
	t.Helper()
	for _, registry := range []string{"docker.io", "ghcr.io"} {
		raw, err := os.ReadFile(l.nodes["n1"].Dir() + "/etc/containerd/certs.d/" + registry + "/hosts.toml")
		must(t, err)

		if text := string(raw); strings.Count(text, "[host.") != 1 || !strings.Contains(text, address) {
			t.Errorf("hosts.toml for %s = %q; want %s as the only mirror", registry, text, address)
		}
	}
}

// moveOnlyServer moves the only server from n1 to n2, as a drain would, then moves it back as p2pctl status suggests.
func (l lifecycle) moveOnlyServer(t *testing.T) {
	repo := l.pushedRepository(t, "n1")
	eventually(t, "the image is pushed", func(ctx context.Context) error { return push(ctx, repo, l.pushed, "1") })

	// Wait until the agents know that the catalog has data, so that they can detect its loss when the server moves.
	status := guideCommand(t, "p2pctl status")
	eventually(t, "the server and both agents know that the catalog has data", func(ctx context.Context) error {
		out, err := l.try(ctx, "sh", "-c", status+" -o json")
		if strings.Count(out, `"written_catalog"`) < 3 {
			return errors.Join(err, fmt.Errorf("p2pctl status printed %s", out))
		}
		return nil
	})

	l.run(t, "kubectl", "cordon", "n1")
	l.run(t, "kubectl", "delete", "pod", "pullonce-server-0")
	l.awaitOutput(t, status, "move it back")

	l.run(t, "kubectl", "uncordon", "n1")
	l.run(t, "kubectl", "cordon", "n2")
	l.run(t, "kubectl", "delete", "pod", "pullonce-server-0")
	l.awaitPods(t, servers, 1)
	l.run(t, "kubectl", "uncordon", "n2")
	l.awaitPushedImage(t)
}

// rollBackToOneServer rolls the Helm release back from three servers to one, which loses quorum. It then checks that
// restoring servers.replicas, as p2pctl catalog status suggests, repairs the farm.
func (l lifecycle) rollBackToOneServer(t *testing.T) {
	l.runFromGuide(t, "helm rollback")
	l.awaitOutput(t, guideCommand(t, "p2pctl catalog status"), "servers.replicas")

	l.runFromGuide(t, "servers.replicas=3")
	l.awaitRollout(t, "statefulset/pullonce-server")
	l.awaitFarm(t)
	l.awaitPushedImage(t)
}
