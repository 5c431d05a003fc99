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

// container is the name of Docker's only container.
const container = "main"

// A host has one engine, which runs one container at a time.
type host struct {
	*netfarm.Host
	*netfarm.Engine
	spec     netfarm.EngineSpec
	nodeSpec netfarm.NodeSpec
	node     *netfarm.Node
	// ordinary has the same engine without fast start. It has no node, so it pulls from the hub.
	ordinary *host
}

// newHost returns a host with fast start that does not run yet.
func (f *farm) newHost(t *testing.T, name string, spec netfarm.EngineSpec) *host {
	t.Helper()
	token, err := f.server.JoinToken(t.Context(), false)
	must(t, err)
	ordinary := &host{Host: f.addHost(t, name+"0"), spec: spec}
	spec.P2pengine = systemtest.Program(t, "./cmd/p2pengine")
	return &host{Host: f.addHost(t, name), spec: spec, nodeSpec: f.nodeSpec(t, token), ordinary: ordinary}
}

func (h *host) start(ctx context.Context) (err error) {
	if h.ordinary != nil {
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

// localName returns the name under which the engine asks its node, and nobody else, for an image. Docker needs it for
// hosted images, and to send a login to the node.
func (h *host) localName(name string) string {
	if h.spec.CRI {
		return name
	}
	return "localhost:5000/" + name
}

func (h *host) pull(ctx context.Context, name string) error {
	return h.pullAs(ctx, netfarm.Credentials{}, name)
}

func (h *host) pullAs(ctx context.Context, who netfarm.Credentials, name string) error {
	if h.spec.CRI {
		_, err := h.Containerd.PullByCRI(ctx, who, name)
		return err
	}
	if who == (netfarm.Credentials{}) {
		return h.Docker.Pull(ctx, name)
	}
	logins, err := h.CredentialsFile(who.User, map[string]netfarm.Credentials{"localhost:5000": who})
	if err != nil {
		return err
	}
	_, err = h.Docker.CLI(ctx, "--config", filepath.Dir(logins), "pull", name)
	return err
}

// docker runs the docker command, and returns its stdout.
func (h *host) docker(t *testing.T, args ...string) string {
	t.Helper()
	out, err := h.Docker.CLI(t.Context(), args...)
	must(t, err)
	return out
}

// run replaces the container by one of an image that the engine has.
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

// probe runs the probe in the container, and returns its stdout.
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

// checkMounted fails the test unless so many layers of the container's root are unpacked layers.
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

// checkText fails the test unless the container's /text has that content.
func (h *host) checkText(t *testing.T, want string) {
	t.Helper()
	if got := h.probe(t, "cat", "/text"); got != want {
		t.Errorf("/text on %s = %q; want %q", h.Name(), got, want)
	}
}

// checkSameFiles fails the test unless the container has the same files below the paths as the one on the ordinary
// host.
func (h *host) checkSameFiles(t *testing.T, paths ...string) {
	t.Helper()
	list := append([]string{"list"}, paths...)
	got, want := strings.Split(h.probe(t, list...), "\n"), strings.Split(h.ordinary.probe(t, list...), "\n")
	for i := range min(len(got), len(want)) {
		if got[i] != want[i] {
			t.Fatalf("the first file that differs:\nfast start: %s\nordinary:   %s", got[i], want[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("%d files with fast start; want %d", len(got), len(want))
	}
	systemtest.Notef(t, "%d files are equal", len(got))
}

// namespace returns the engine's namespace in containerd.
func (h *host) namespace() string {
	if h.spec.CRI {
		return "k8s.io"
	}
	return "moby"
}

// ctr runs ctr in the engine's namespace, and returns the words of its stdout.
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
