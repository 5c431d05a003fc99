//go:build system

package kube_test

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
)

// webManifest is a Deployment that always runs on node n1. Because the node caches the image's tag, only a rollout by
// digest can start a new version of the image.
const webManifest = `{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {
  selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {
    nodeName: n1, hostNetwork: true, terminationGracePeriodSeconds: 0, automountServiceAccountToken: false,
    containers: [{name: web, image: "team/web:stable"}]}}}}
`

// The commands in docs/rollouts.md must update the Deployment even if an offline host misses the pin (exit code 3), but
// not if preloading fails.
func TestGuideRolloutHandlesWarmExitCodes(t *testing.T) {
	needs.Program(t, "jq")
	const fakeKubectl = `kubectl() {
	if [ "$1" = set ]; then echo "$@"; return; fi
	echo '{"images": [{"name": "new-image"}]}'
	return %d
}
`
	commands := docpage.Read(t, "../../docs/rollouts.md").Take("kubectl set image")

	for code, want := range map[int]bool{0: true, 1: false, 3: true} {
		cmd := exec.CommandContext(t.Context(), "sh", "-ec", fmt.Sprintf(fakeKubectl, code)+commands)
		cmd.Dir = t.TempDir()
		out, err := cmd.CombinedOutput()

		if got := strings.Contains(string(out), "web=new-image"); got != want {
			t.Errorf("warm exit code %d: Deployment updated = %t; want %t; output:\n%s", code, got, want, out)
		}
		if got := err == nil; got != want {
			t.Errorf("warm exit code %d: commands succeeded = %t; want %t; error: %v", code, got, want, err)
		}
	}
}

// rollOut updates a Deployment by digest, as described in docs/rollouts.md.
func (l lifecycle) rollOut(t *testing.T) {
	needs.Program(t, "jq")
	workload := newWorkloads(t)
	v1, v2 := workload(11, 4096), workload(12, 4096)
	must(t, v1.AddTo(l.hub, "team/web", "stable"))
	l.apply(t, webManifest)
	l.awaitWeb(t, v1)

	must(t, v2.AddTo(l.hub, "team/web", "stable"))
	l.run(t, "sh", "-c", docpage.Read(t, "../../docs/rollouts.md").Take("kubectl set image"))
	l.awaitWeb(t, v2)

	l.run(t, "kubectl", "delete", "deployment", "web")
	l.changePin(t, "unpin team/web:stable")
}

// changePin runs p2pctl pin or unpin. It accepts exit code 3, which means that some members missed the change. This
// happens when Kubernetes moves a server pod to another node, because the farm still lists the old server as offline.
func (l lifecycle) changePin(t *testing.T, args string) {
	t.Helper()
	l.run(t, "sh", "-c", "kubectl exec pullonce-server-0 -- p2pctl "+args+" || [ $? = 3 ]")
}

func (l lifecycle) awaitWeb(t *testing.T, image *images.Image) {
	t.Helper()
	eventually(t, "a web pod is running image "+image.Digest.String(), func(ctx context.Context) error {
		out, err := l.try(ctx, "kubectl", "get", "pods", "-l", "app=web",
			"-o", "jsonpath={..containerStatuses[?(@.ready==true)].imageID}")
		if !strings.Contains(out, image.Digest.String()) {
			return errors.Join(err, fmt.Errorf("ready pods are running images %q", out))
		}
		return nil
	})
}
