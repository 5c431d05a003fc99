//go:build system

package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// checkBlock blocks an image in the farm and checks that engines configured as in docs/blocking.md cannot pull it.
// Engines with default mirror settings fall back to Docker Hub instead. The standard argument must be such a client for
// containerd on the first host, and the second host must not be running containerd yet.
func (w *world) checkBlock(t *testing.T, hosts []*netfarm.Host, standard client) {
	t.Helper()
	const (
		bad    = "docker.io/library/bad:1"
		good   = "docker.io/library/app:1"
		reason = "a backdoor"
	)
	spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(24, 2048)}
	image := w.image(t, w.hub, "library/bad", "1", spec)
	name := bad + "@" + image.Digest.String()
	block := []string{w.programs.p2pctl, "--socket", hosts[0].AdminSocket(), "image", "block", name, "--reason", reason}
	if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: block}); err != nil {
		t.Fatal(err)
	}

	checkBlocked := func(what, want string, pull func(context.Context) error) {
		t.Helper()
		w.within(t, pullTime, what+" pull of blocked image", func(ctx context.Context) error {
			if got := fmt.Sprint(pull(ctx)); !strings.Contains(got, want) {
				return fmt.Errorf("pull error = %s; want an error containing %q", got, want)
			}
			return nil
		})
	}

	w.checkPull(t, standard, bad, image) // containerd falls back to Docker Hub

	containerd, err := hosts[1].StartContainerd(w.ctx)
	if err != nil {
		t.Fatal(err)
	}
	strict := map[string]string{"docker.io": `server = "http://127.0.0.1:5000"` + "\n" + anyToml}
	checkBlocked("containerd", "403", func(ctx context.Context) error {
		return containerd.Pull(ctx, "strict", strict, bad)
	})
	w.within(t, pullTime, "containerd pull of allowed image", func(ctx context.Context) error {
		return containerd.Pull(ctx, "strict", strict, good)
	})

	podman, err := hosts[0].NewPodman(strings.ReplaceAll(mirrors, "[[registry]]", "[[registry]]\nblocked = true"))
	if err != nil {
		t.Fatal(err)
	}
	checkBlocked("podman", reason, func(ctx context.Context) error { return podman.Pull(ctx, bad) })
	w.within(t, pullTime, "podman pull of allowed image", func(ctx context.Context) error {
		return podman.Pull(ctx, good)
	})

	docker := w.dockerds(t, hosts[:1])[0]
	checkBlocked("docker", reason, func(ctx context.Context) error { return docker.Pull(ctx, "127.0.0.1:5000/"+bad) })
	w.within(t, pullTime, "docker pull with fallback to Docker Hub", func(ctx context.Context) error {
		return docker.Pull(ctx, bad)
	})
}
