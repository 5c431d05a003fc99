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

// checkBlock blocks an image that Docker Hub still has, and tries the settings in docs/blocking.md. Only the first host
// runs a containerd so far, and usual is its client with the usual settings.
func (w *world) checkBlock(t *testing.T, hosts []*netfarm.Host, usual client) {
	t.Helper()
	const bad, good, reason = "docker.io/library/bad:1", "docker.io/library/app:1", "a backdoor"
	spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(24, 2048)}
	image := w.image(t, w.hub, "library/bad", "1", spec)
	block := []string{w.programs.p2pctl, "--socket", hosts[0].AdminSocket(), "image", "block", bad, "--reason", reason}
	if _, err := hosts[0].Run(w.ctx, netfarm.Spec{Args: block}); err != nil {
		t.Fatal(err)
	}
	isRefused := func(what, want string, pull func(context.Context) error) {
		t.Helper()
		w.within(t, pullTime, what+" is refused", func(ctx context.Context) error {
			if got := fmt.Sprint(pull(ctx)); !strings.Contains(got, want) {
				return fmt.Errorf("pull = %s; want an error with %q", got, want)
			}
			return nil
		})
	}
	w.pulls(t, usual, bad, image) // from Docker Hub

	containerd, err := hosts[1].StartContainerd(w.ctx)
	if err != nil {
		t.Fatal(err)
	}
	strict := map[string]string{"docker.io": `server = "http://127.0.0.1:5000"` + "\n" + anyToml}
	isRefused("containerd", "403", func(ctx context.Context) error {
		return containerd.Pull(ctx, "strict", strict, bad)
	})
	w.within(t, pullTime, "containerd pulls another image", func(ctx context.Context) error {
		return containerd.Pull(ctx, "strict", strict, good)
	})

	podman, err := hosts[0].NewPodman(strings.ReplaceAll(mirrors, "[[registry]]", "[[registry]]\nblocked = true"))
	if err != nil {
		t.Fatal(err)
	}
	isRefused("podman", reason, func(ctx context.Context) error { return podman.Pull(ctx, bad) })
	w.within(t, pullTime, "podman pulls another image", func(ctx context.Context) error {
		return podman.Pull(ctx, good)
	})

	docker := w.dockerds(t, hosts[:1])[0]
	isRefused("docker", reason, func(ctx context.Context) error { return docker.Pull(ctx, "127.0.0.1:5000/"+bad) })
	w.within(t, pullTime, "docker falls back", func(ctx context.Context) error { return docker.Pull(ctx, bad) })
}
