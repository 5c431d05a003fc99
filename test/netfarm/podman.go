package netfarm

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
)

// A Podman runs podman and buildah on a host, using a private image store.
type Podman struct {
	host       *Host
	dir        string
	registries string
	env        []string
	socket     string // API socket; empty until StartService
}

// NewPodman prepares podman on the host. The registries argument is written to registries.conf.
func (h *Host) NewPodman(registries string) (*Podman, error) {
	p := &Podman{host: h, dir: filepath.Join(h.dir, "podman")}
	p.registries = filepath.Join(p.dir, "registries.conf")
	if err := writeFile(p.registries, registries); err != nil {
		return nil, fmt.Errorf("configure podman on %s: %w", h.name, err)
	}
	p.env = []string{"CONTAINERS_REGISTRIES_CONF=" + p.registries}
	return p, nil
}

// EnablePartialPulls enables partial pulls, in which podman downloads only the files it is missing from a layer. This
// requires layers in zstd:chunked format.
//
// It also disables podman's garbage collector, to avoid a race in Podman 4.3 (containers/storage 1.43, pkg/chunked)
// that occurs with any registry. The collector can close an extracted file while setFileAttrs is still using its
// descriptor. If the resulting error occurs in one of the layer's last files, podman downloads the whole layer and
// cannot reuse its files later. Otherwise, storeMissingFiles stops and discards the error, so the pull succeeds
// although the remaining files are missing.
func (p *Podman) EnablePartialPulls() error {
	file := filepath.Join(p.dir, "storage.conf")
	err := writeFile(file, fmt.Sprintf(`[storage]
driver = "overlay"
graphroot = %q
runroot = %q
[storage.options]
pull_options = {enable_partial_images = "true", use_hard_links = "false", ostree_repos = ""}
`, filepath.Join(p.dir, "root"), filepath.Join(p.dir, "run")))
	if err != nil {
		return fmt.Errorf("configure podman storage on %s: %w", p.host.name, err)
	}

	p.env = append(p.env, "CONTAINERS_STORAGE_CONF="+file, "GOGC=off")
	return nil
}

// RegistriesFile returns the path of registries.conf, for skopeo.
func (p *Podman) RegistriesFile() string { return p.registries }

// CLI runs podman and returns its stdout.
func (p *Podman) CLI(ctx context.Context, args ...string) (string, error) {
	if p.socket != "" {
		return p.run(ctx, []string{"podman", "--url", "unix://" + p.socket}, args)
	}
	return p.run(ctx, p.command(), args)
}

func (p *Podman) command() []string {
	args := []string{
		"podman", "--tmpdir", filepath.Join(p.dir, "tmp"), "--cgroup-manager", "cgroupfs", "--events-backend", "none",
	}
	return append(args, p.storage()...)
}

// StartService starts the Podman API service and returns its socket path. Later calls to CLI go through the service, so
// that closing the farm also stops any containers.
func (p *Podman) StartService(ctx context.Context) (string, error) {
	if err := writeFile(p.host.PodmanPolicyFile(), `{"default": [{"type": "insecureAcceptAnything"}]}`); err != nil {
		return "", err
	}

	p.socket = filepath.Join(p.dir, "p.sock")
	_, err := p.host.Start(ctx, Spec{
		Args:    append(p.command(), "system", "service", "--time", "0", "unix://"+p.socket),
		Env:     p.env,
		Binds:   map[string]string{"/etc/containers/policy.json": p.host.PodmanPolicyFile()},
		OwnPIDs: true,
		Ready: func(ctx context.Context) error {
			_, err := p.CLI(ctx, "images")
			return err
		},
	})
	return p.socket, err
}

// PodmanPolicyFile returns the path of the signature policy that the host's Podman service and p2pengine read. The
// service has the file mounted, so overwrite it instead of replacing it.
func (h *Host) PodmanPolicyFile() string {
	return filepath.Join(h.dir, ".config/containers/policy.json")
}

// Buildah runs buildah with podman's image store and returns its stdout.
func (p *Podman) Buildah(ctx context.Context, args ...string) (string, error) {
	return p.run(ctx, append([]string{"buildah"}, p.storage()...), args)
}

func (p *Podman) storage() []string {
	return []string{
		"--root", filepath.Join(p.dir, "root"), "--runroot", filepath.Join(p.dir, "run"), "--storage-driver", "overlay",
	}
}

func (p *Podman) run(ctx context.Context, program, args []string) (string, error) {
	out, err := p.host.Run(ctx, Spec{Args: append(program, args...), Env: p.env})
	return strings.TrimSpace(out), err
}

// Pull runs podman pull.
func (p *Podman) Pull(ctx context.Context, image string) error {
	_, err := p.CLI(ctx, "pull", image)
	return err
}

// ImageID returns the ID of a pulled image, which is its configuration digest without the "sha256:" prefix.
func (p *Podman) ImageID(ctx context.Context, image string) (string, error) {
	return p.CLI(ctx, "image", "inspect", "--format", "{{.Id}}", image)
}
