package netfarm

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// withoutCRI is a config.toml fragment that disables containerd's CRI plugin.
const withoutCRI = `disabled_plugins = ["io.containerd.grpc.v1.cri"]` + "\n"

// A Containerd is a running containerd daemon with a private image store.
type Containerd struct {
	*process.Process
	host    *Host
	address string
	wrapper []string // prefix for the daemon's command line
}

// StartContainerd starts containerd on the host and waits up to 3 minutes for it to accept requests.
func (h *Host) StartContainerd(ctx context.Context) (*Containerd, error) {
	c := &Containerd{host: h}
	return c, c.start(ctx, withoutCRI, nil)
}

// start adds settings to config.toml and starts the daemon with the given bind mounts (see Spec.Binds).
func (c *Containerd) start(ctx context.Context, settings string, binds map[string]string) error {
	file, err := c.configure(settings)
	if err != nil {
		return err
	}

	c.Process, err = c.host.Start(ctx, Spec{
		Args:    slices.Concat(c.wrapper, []string{"containerd", "--config", file}),
		Name:    "containerd",
		OwnPIDs: true,
		Binds:   binds,
		Ready: func(ctx context.Context) error {
			_, err := c.CLI(ctx, "version")
			return err
		},
	})
	return err
}

// configure writes the daemon's config.toml, including the extra settings, and returns its path.
func (c *Containerd) configure(settings string) (string, error) {
	dir := filepath.Join(c.host.dir, "ctd")
	c.address = filepath.Join(dir, "c.sock")
	config := fmt.Sprintf(`version = 2
root = %q
state = %q
%s
[grpc]
  address = %q
`, filepath.Join(dir, "root"), filepath.Join(dir, "state"), settings, c.address)

	file := filepath.Join(dir, "config.toml")
	if err := writeFile(file, config); err != nil {
		return "", fmt.Errorf("configure containerd on %s: %w", c.host.name, err)
	}
	return file, nil
}

// Socket returns the path of the daemon's unix socket.
func (c *Containerd) Socket() string { return c.address }

// CLI runs ctr against this daemon and returns its stdout.
func (c *Containerd) CLI(ctx context.Context, args ...string) (string, error) {
	out, err := c.host.Run(ctx, Spec{Args: append([]string{"ctr", "--address", c.address}, args...)})
	return strings.TrimSpace(out), err
}

// Pull pulls an image into a containerd namespace. The image name must include the registry. The hosts argument maps
// each registry name, or "_default", to the content of its hosts.toml file.
func (c *Containerd) Pull(ctx context.Context, namespace string, hosts map[string]string, image string) error {
	return c.pull(ctx, namespace, hosts, image)
}

// PullAs is like Pull but authenticates with the given credentials.
func (c *Containerd) PullAs(
	ctx context.Context, namespace string, hosts map[string]string, creds Credentials, image string,
) error {
	return c.pull(ctx, namespace, hosts, "--user", creds.pair(), image)
}

func (c *Containerd) pull(ctx context.Context, namespace string, hosts map[string]string, args ...string) error {
	dir, err := c.hostsDir(namespace, hosts)
	if err == nil {
		_, err = c.CLI(ctx,
			append([]string{"--namespace", namespace, "images", "pull", "--hosts-dir", dir}, args...)...)
	}
	return err
}

// Push pushes an image from a containerd namespace. See Pull for the meaning of hosts.
func (c *Containerd) Push(ctx context.Context, namespace string, hosts map[string]string, image string) error {
	dir, err := c.hostsDir(namespace, hosts)
	if err == nil {
		_, err = c.CLI(ctx, "--namespace", namespace, "images", "push", "--hosts-dir", dir, image)
	}
	return err
}

// hostsDir writes a hosts.toml file for each registry and returns the directory to pass as --hosts-dir.
func (c *Containerd) hostsDir(namespace string, hosts map[string]string) (string, error) {
	dir := filepath.Join(c.host.dir, "ctd", "hosts-"+namespace)
	for registry, text := range hosts {
		if err := writeFile(filepath.Join(dir, registry, "hosts.toml"), text); err != nil {
			return "", fmt.Errorf("configure ctr on %s: %w", c.host.name, err)
		}
	}
	return dir, nil
}

// Digest returns the digest of the manifest or index of a pulled image.
func (c *Containerd) Digest(ctx context.Context, namespace, image string) (string, error) {
	list, err := c.CLI(ctx, "--namespace", namespace, "images", "list", "name=="+image)
	if err != nil {
		return "", err
	}

	for line := range strings.Lines(list) {
		if fields := strings.Fields(line); len(fields) > 2 && fields[0] == image {
			return fields[2], nil
		}
	}
	return "", fmt.Errorf("containerd on %s has no image %s", c.host.name, image)
}

func writeFile(path, text string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, []byte(text), 0o644)
}
