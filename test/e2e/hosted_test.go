//go:build system

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/testsize"
)

// These settings let engines reach the farm's hosted registry as farm.internal. dockerd has no equivalent setting.
const (
	// containerd does not send the registry name when it pushes, so the name must be part of the URL path.
	farmToml = `[host."http://127.0.0.1:5000/v2/farm.internal"]
  capabilities = ["pull", "resolve", "push"]
  override_path = true
`
	farmRegistry = `
[[registry]]
prefix = "farm.internal"
location = "127.0.0.1:5000/farm.internal"
insecure = true
`
	// farmByName is the registries.conf entry for a host on which farm.internal resolves to a node on port 80.
	farmByName = `
[[registry]]
location = "farm.internal"
insecure = true
`
)

// A publisher is a client that can push and pull hosted images.
type publisher struct {
	name string
	// prefix is the client's name prefix for hosted images: farm.internal, optionally preceded by the node's address.
	prefix string
	push   func(ctx context.Context, image string) error
	// pull pulls the image and returns an error unless it has the given config digest.
	pull func(ctx context.Context, image, configHex string) error
}

const nodePrefix = "127.0.0.1:5000/farm.internal"

// An image that any client pushes must be pullable by every client on another host. By default, the test checks one
// other host per image; make test-long checks all hosts.
func TestPushedImagesAreAvailableOnOtherHosts(t *testing.T) {
	t.Parallel()
	w := newWorldWithTimeout(t, testsize.Pick(testLimit, 3*testLimit),
		"dockerd", "docker", "containerd", "ctr", "podman", "skopeo")
	w.names["farm.internal"] = netip.MustParseAddr("127.0.0.1")
	hosts := w.hosts(t, "h", 3)
	docker := w.dockerds(t, hosts)
	nodes := w.nodes(t, hosts, "", "P2PD_REGISTRY_LISTEN=127.0.0.1:5000,127.0.0.1:80")
	awaitCatalog(t, nodes...)

	image := w.image(t, w.hub, "library/app", "1", images.Spec{
		Docker:      true,
		Compression: images.Gzip,
		Layers:      images.RandomLayers(61, 6*mib, mib, 2048),
	})

	var all []publisher
	for i, h := range hosts {
		prefix := nodePrefix
		registries := farmRegistry
		if i > 0 {
			prefix = "farm.internal"
			registries = farmByName
		}
		all = append(all, w.dockerPublisher(i, prefix, docker[i]))
		all = append(all, w.toolPublishers(t, i, prefix, registries, h)...)
	}

	containerd, err := hosts[2].StartContainerd(w.ctx)
	if err != nil {
		t.Fatal(err)
	}
	all = append(all, containerdPublisher(containerd))

	for i, p := range all {
		if p.push == nil {
			continue
		}
		path := fmt.Sprintf("/team/app%d:1", i)
		w.within(t, pullTime, p.name+": push", func(ctx context.Context) error { return p.push(ctx, p.prefix+path) })

		pullers := all
		if !testsize.Long() {
			const perHost = 4
			next := (i/perHost + 1) % len(hosts) * perHost
			pullers = append(slices.Clone(all[next:next+perHost]), all[len(all)-1])
		}
		for _, other := range pullers {
			w.within(t, pullTime, other.name+": pull of image pushed by "+p.name, func(ctx context.Context) error {
				return other.pull(ctx, other.prefix+path, image.Config.Digest.Hex())
			})
		}
	}

	w.checkArchives(t, hosts, docker[2], containerd)
}

func (w *world) dockerPublisher(i int, prefix string, d *netfarm.Docker) publisher {
	return publisher{
		name:   fmt.Sprintf("docker on host %d", i+1),
		prefix: prefix,
		push: func(ctx context.Context, image string) error {
			if err := d.Pull(ctx, "app:1"); err != nil {
				return err
			}
			_, err := d.CLI(ctx, "tag", "app:1", image)
			if err == nil {
				_, err = d.CLI(ctx, "push", image)
			}
			return err
		},
		pull: func(ctx context.Context, image, configHex string) error {
			if err := d.Pull(ctx, image); err != nil {
				return err
			}
			return wantImageID(configHex)(d.ImageID(ctx, image))
		},
	}
}

// toolPublishers returns podman, skopeo and crane clients on h that push to image names with the given prefix. podman
// and skopeo always pull from farm.internal.
func (w *world) toolPublishers(t *testing.T, i int, prefix, registries string, h *netfarm.Host) []publisher {
	t.Helper()
	podman, err := h.NewPodman(mirrors + registries)
	if err != nil {
		t.Fatal(err)
	}

	skopeo := func(ctx context.Context, args ...string) (string, error) {
		return h.Run(ctx,
			netfarm.Spec{Args: append([]string{"skopeo", "--registries-conf", podman.RegistriesFile()}, args...)})
	}
	crane := func(ctx context.Context, args ...string) (string, error) {
		return h.Run(ctx, netfarm.Spec{Args: append([]string{w.programs.crane}, args...)})
	}

	on := fmt.Sprintf(" on host %d", i+1)
	return []publisher{
		{
			name:   "podman" + on,
			prefix: prefix,
			push: func(ctx context.Context, image string) error {
				if err := podman.Pull(ctx, "docker.io/library/app:1"); err != nil {
					return err
				}
				_, err := podman.CLI(ctx, "push", "--tls-verify=false", "docker.io/library/app:1", image)
				return err
			},
			pull: func(ctx context.Context, image, configHex string) error {
				image = "farm.internal" + strings.TrimPrefix(image, prefix)
				if err := podman.Pull(ctx, image); err != nil {
					return err
				}
				return wantImageID(configHex)(podman.ImageID(ctx, image))
			},
		},
		{
			name:   "skopeo" + on,
			prefix: prefix,
			push: func(ctx context.Context, image string) error {
				_, err := skopeo(ctx, "copy", "--dest-tls-verify=false", "docker://docker.io/library/app:1",
					"docker://"+image)
				return err
			},
			pull: func(ctx context.Context, image, configHex string) error {
				image = "farm.internal" + strings.TrimPrefix(image, prefix)
				dir := filepath.Join(h.Dir(), "skopeo-"+strings.NewReplacer("/", "-", ":", "-").Replace(image))
				if _, err := skopeo(ctx, "copy", "docker://"+image, "dir:"+dir); err != nil {
					return err
				}
				_, err := h.Run(ctx, netfarm.Spec{Args: []string{"test", "-s", filepath.Join(dir, configHex)}})
				return err
			},
		},
		{
			name:   "crane" + on,
			prefix: prefix,
			push: func(ctx context.Context, image string) error {
				_, err := crane(ctx, "copy", "--insecure", "127.0.0.1:5000/library/app:1", image)
				return err
			},
			pull: func(ctx context.Context, image, configHex string) error {
				if _, err := crane(ctx, "pull", "--insecure", image, filepath.Join(h.Dir(), "crane.tar")); err != nil {
					return err
				}
				out, err := crane(ctx, "manifest", "--insecure", image)
				if err == nil && !strings.Contains(out, configHex) {
					err = fmt.Errorf("manifest does not reference config digest %s: %s", configHex, out)
				}
				return err
			},
		},
	}
}

// containerdPublisher returns a ctr client that has a hosts.toml file for farm.internal.
func containerdPublisher(daemon *netfarm.Containerd) publisher {
	const namespace = "farm"
	registries := map[string]string{"docker.io": hubToml, "farm.internal": farmToml}

	return publisher{
		name:   "containerd",
		prefix: "farm.internal",
		push: func(ctx context.Context, image string) error {
			if err := daemon.Pull(ctx, namespace, registries, "docker.io/library/app:1"); err != nil {
				return err
			}
			_, err := daemon.CLI(ctx, "--namespace", namespace, "images", "tag", "docker.io/library/app:1", image)
			if err != nil {
				return err
			}
			return daemon.Push(ctx, namespace, registries, image)
		},
		pull: func(ctx context.Context, image, configHex string) error {
			if err := daemon.Pull(ctx, namespace, registries, image); err != nil {
				return err
			}
			_, err := daemon.CLI(ctx, "--namespace", namespace, "content", "get", "sha256:"+configHex)
			return err
		},
	}
}

// wantImageID returns a function that compares an image ID with want, ignoring the ID's "sha256:" prefix.
func wantImageID(want string) func(id string, err error) error {
	return func(id string, err error) error {
		if err == nil && strings.TrimPrefix(id, "sha256:") != want {
			err = fmt.Errorf("image ID = %s; want %s", id, want)
		}
		return err
	}
}

// awaitCatalog waits until every node reports a catalog leader.
func awaitCatalog(t *testing.T, nodes ...*netfarm.Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testLimit)
	defer cancel()

	err := process.Poll(ctx, func(ctx context.Context) error {
		for _, n := range nodes {
			s, err := n.Status(ctx)
			if err != nil {
				return err
			}
			for _, m := range s.Members {
				if m.Node == nil || m.Node.Catalog == nil || m.Node.Catalog.Leader == "" {
					return errors.New("a member does not report a catalog leader")
				}
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
