package netfarm

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// A Docker is a client for a running Docker daemon that has a private image store.
type Docker struct {
	*process.Process
	host   *Host
	socket string
	config string // directory with the user's credentials, or ""
}

// StartDockerd starts dockerd with config as its daemon.json and the given extra flags. It waits up to 3 minutes for
// the daemon to accept requests. The default bridge is disabled, so containers have no network unless the test creates
// one.
func (h *Host) StartDockerd(ctx context.Context, config map[string]any, flags ...string) (*Docker, error) {
	return h.startDockerd(ctx, config, nil, flags...)
}

// StartDockerdWithBridge is like StartDockerd but attaches containers to the docker0 bridge at 172.17.0.1. Containers
// can reach only their own host. The daemon reads /etc/docker from the "docker" subdirectory of h.Dir().
func (h *Host) StartDockerdWithBridge(ctx context.Context) (*Docker, error) {
	config := map[string]any{"bip": "172.17.0.1/16", "cgroup-parent": h.Cgroup()}
	return h.startDockerd(ctx, config, []string{"sh", "-c", `mount --bind docker /etc/docker && exec "$@"`, "sh"})
}

// startDockerd is like StartDockerd but prefixes the command line with wrapper.
func (h *Host) startDockerd(
	ctx context.Context, config map[string]any, wrapper []string, flags ...string,
) (*Docker, error) {
	dir := filepath.Join(h.dir, "docker")
	d := &Docker{host: h, socket: filepath.Join(dir, "docker.sock")}
	file := filepath.Join(dir, "daemon.json")

	if config == nil {
		config = map[string]any{}
	}
	text, err := json.Marshal(config)
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err == nil {
		err = os.WriteFile(file, text, 0o644)
	}
	if err != nil {
		return nil, fmt.Errorf("configure dockerd on %s: %w", h.name, err)
	}

	args := []string{
		"dockerd", "--config-file", file, "--data-root", filepath.Join(dir, "data"), "--exec-root",
		filepath.Join(dir, "exec"),
		"--host", "unix://" + d.socket, "--pidfile", filepath.Join(dir, "pid"),
		"--iptables=false", "--ip6tables=false", "--ip-forward=false",
	}
	if config["bip"] == nil {
		args = append(args, "--bridge=none")
	}

	d.Process, err = h.Start(ctx, Spec{
		Name:    "dockerd",
		Args:    slices.Concat(wrapper, args, flags),
		OwnPIDs: true,
		Ready: func(ctx context.Context) error {
			_, err := d.CLI(ctx, "version", "--format", "{{.Server.Version}}")
			return err
		},
	})
	return d, err
}

// CLI runs docker against this daemon and returns its stdout.
func (d *Docker) CLI(ctx context.Context, args ...string) (string, error) {
	base := []string{d.host.DockerCLI(), "--host", "unix://" + d.socket}
	if d.config != "" {
		base = append(base, "--config", d.config)
	}
	out, err := d.host.Run(ctx, Spec{Args: append(base, args...)})
	return strings.TrimSpace(out), err
}

// Socket returns the path of the daemon's unix socket.
func (d *Docker) Socket() string { return d.socket }

// Pull runs docker pull.
func (d *Docker) Pull(ctx context.Context, image string) error {
	_, err := d.CLI(ctx, "pull", image)
	return err
}

// ImageID returns the ID of a pulled image. With the classic image store, this is the configuration digest. With the
// containerd image store, it is the manifest or index digest.
func (d *Docker) ImageID(ctx context.Context, image string) (string, error) {
	return d.CLI(ctx, "image", "inspect", "--format", "{{.Id}}", image)
}

// DockerCLI returns the docker binary to run. It prefers the client that was installed with the daemon, because newer
// clients reject old daemons.
func (h *Host) DockerCLI() string {
	const packaged = "/usr/bin/docker"
	if _, err := os.Stat(packaged); err == nil && h.programs == "" {
		return packaged
	}
	return "docker"
}
