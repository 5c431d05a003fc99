//go:build system

package faststart

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// container is the name of the test container on Docker hosts.
const container = "main"

// A host has one engine, which runs one container at a time.
type host struct {
	*netfarm.Host
	*netfarm.Engine
	spec     netfarm.EngineSpec
	nodeSpec netfarm.NodeSpec
	node     *netfarm.Node
	// baseline is a host that runs the same engine without fast start or p2pd. It pulls from the mock registry.
	baseline *host
}

// newHost creates a fast start host and its baseline host, but does not start them.
func (f *farm) newHost(t *testing.T, name string, spec netfarm.EngineSpec) *host {
	t.Helper()
	token, err := f.server.JoinToken(t.Context(), false)
	must(t, err)
	baseline := &host{Host: f.addHost(t, name+"0"), spec: spec}
	spec.P2pengine = systemtest.Program(t, "./cmd/p2pengine")
	return &host{Host: f.addHost(t, name), spec: spec, nodeSpec: f.nodeSpec(t, token), baseline: baseline}
}

func (h *host) start(ctx context.Context) (err error) {
	if h.baseline != nil {
		if err := h.startNode(ctx); err != nil {
			return err
		}
	}
	h.Engine, err = h.StartEngine(ctx, h.spec)
	return err
}

func (h *host) startNode(ctx context.Context) (err error) {
	h.node, err = h.StartNode(ctx, h.nodeSpec)
	return err
}

// localName returns an image reference that makes the engine contact only its local node. Docker needs such a
// reference to access hosted images and to send credentials to the node.
func (h *host) localName(name string) string {
	if h.spec.CRI {
		return name
	}
	return "localhost:5000/" + name
}

func (h *host) pull(ctx context.Context, name string) error {
	return h.pullAs(ctx, netfarm.Credentials{}, name)
}

func (h *host) pullAs(ctx context.Context, creds netfarm.Credentials, name string) error {
	if h.spec.CRI {
		_, err := h.Containerd.PullByCRI(ctx, creds, name)
		return err
	}
	if creds == (netfarm.Credentials{}) {
		return h.Docker.Pull(ctx, name)
	}

	credsFile, err := h.CredentialsFile(creds.User, map[string]netfarm.Credentials{"localhost:5000": creds})
	if err != nil {
		return err
	}
	_, err = h.Docker.CLI(ctx, "--config", filepath.Dir(credsFile), "pull", name)
	return err
}

// docker runs the docker command, and returns its stdout.
func (h *host) docker(t *testing.T, args ...string) string {
	t.Helper()
	out, err := h.Docker.CLI(t.Context(), args...)
	must(t, err)
	return out
}

// run replaces the host's container with a new container. The named image must already have been pulled.
func (h *host) run(t *testing.T, name string) {
	t.Helper()
	h.removeContainer(t)
	must(t, h.tryRun(t.Context(), name))
}

func (h *host) tryRun(ctx context.Context, name string) error {
	if h.spec.CRI {
		_, err := h.Containerd.RunPod(ctx, name, h.Cgroup())
		return err
	}
	_, err := h.Docker.CLI(ctx, "run", "--detach", "--name", container, "--network", "none", "--pull", "never", name)
	return err
}

func (h *host) pullAndRun(t *testing.T, name string) {
	t.Helper()
	must(t, h.pull(t.Context(), name))
	h.run(t, name)
}

func (h *host) removeContainer(t *testing.T) {
	t.Helper()
	if h.spec.CRI {
		must(t, h.Containerd.RemovePods(t.Context()))
		return
	}
	h.docker(t, "rm", "--force", container)
}

func (h *host) removeImage(t *testing.T, name string) {
	t.Helper()
	if h.spec.CRI {
		must(t, h.Containerd.RemoveImage(t.Context(), name))
		return
	}
	h.docker(t, "rmi", name)
}

// probe runs /probe with args in the container and returns its stdout.
func (h *host) probe(t *testing.T, args ...string) string {
	t.Helper()
	command := append([]string{"/probe"}, args...)
	if !h.spec.CRI {
		return h.docker(t, append([]string{"exec", container}, command...)...)
	}
	out, err := h.Containerd.Exec(t.Context(), command...)
	must(t, err)
	return out
}

func (h *host) mountedLayers(t *testing.T) []string {
	t.Helper()
	dirs, err := h.MountedLayers()
	must(t, err)
	return dirs
}

// checkMounted checks how many layers of the container's root file system were mounted by fast start.
func (h *host) checkMounted(t *testing.T, want int) {
	t.Helper()
	mounts := h.probe(t, "cat", "/proc/self/mounts")

	got := 0
	for _, dir := range h.mountedLayers(t) {
		if strings.Contains(mounts, dir) {
			got++
		}
	}

	if got != want {
		t.Errorf("the container on %s has %d mounted layers; want %d", h.Name(), got, want)
	}
}

// checkText checks that the file /text in the container contains want.
func (h *host) checkText(t *testing.T, want string) {
	t.Helper()
	if got := h.probe(t, "cat", "/text"); got != want {
		t.Errorf("file /text in the container on %s contains %q; want %q", h.Name(), got, want)
	}
}

// checkSameFiles checks that the files under paths are identical in the containers on h and on its baseline host.
func (h *host) checkSameFiles(t *testing.T, paths ...string) {
	t.Helper()
	list := append([]string{"list"}, paths...)
	got := strings.Split(h.probe(t, list...), "\n")
	want := strings.Split(h.baseline.probe(t, list...), "\n")

	for i := range min(len(got), len(want)) {
		if got[i] != want[i] {
			t.Fatalf("file listings differ:\nwith fast start:    %s\nwithout fast start: %s", got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("container has %d files with fast start; want %d", len(got), len(want))
	}

	systemtest.Notef(t, "%d files are identical with and without fast start", len(got))
}

// namespace returns the engine's namespace in containerd.
func (h *host) namespace() string {
	if h.spec.CRI {
		return "k8s.io"
	}
	return "moby"
}

// ctr runs ctr in the engine's namespace and returns its stdout, split at white space.
func (h *host) ctr(t *testing.T, args ...string) []string {
	t.Helper()
	out, err := h.Containerd.CLI(t.Context(), append([]string{"--namespace", h.namespace()}, args...)...)
	must(t, err)
	return strings.Fields(out)
}

// blobs returns the digests in the engine's content store.
func (h *host) blobs(t *testing.T) []string {
	t.Helper()
	return h.ctr(t, "content", "list", "--quiet")
}
