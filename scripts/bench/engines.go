//go:build linux

package main

import (
	"context"
	"fmt"
	"path/filepath"

	"github.com/pullonce/pullonce/test/netfarm"
)

// toolsDir is where "make tools" installs the container engines.
const toolsDir = ".cache/tools"

const (
	docker29    = "Docker 29"
	containerd2 = "containerd 2"
)

// A pullFunc pulls and unpacks an image with a running engine. Only containerd uses the credentials, because Docker
// does not send credentials to a mirror by default.
type pullFunc func(ctx context.Context, reference string, creds netfarm.Credentials) error

// An engine is a specific version of a container engine.
type engine struct {
	name   string
	daemon string // path relative to toolsDir
	launch func(ctx context.Context, h *netfarm.Host, mirrors []string) (pullFunc, error)
}

func engines() []engine {
	return []engine{
		{"Docker 26", "docker-26/dockerd", launchDocker},
		{docker29, "docker-29/dockerd", launchDocker},
		{containerd2, "containerd-2/containerd", launchContainerd},
	}
}

// start starts the engine on a host, with the given mirror URLs for Docker Hub.
func (e engine) start(ctx context.Context, h *netfarm.Host, mirrors ...string) (pullFunc, error) {
	daemon, err := filepath.Abs(filepath.Join(toolsDir, e.daemon))
	if err != nil {
		return nil, err
	}
	h.UsePrograms(filepath.Dir(daemon))
	return e.launch(ctx, h, mirrors)
}

func launchDocker(ctx context.Context, h *netfarm.Host, mirrors []string) (pullFunc, error) {
	config := map[string]any{}
	if len(mirrors) > 0 {
		config["registry-mirrors"] = mirrors
	}

	docker, err := h.StartDockerd(ctx, config)
	if err != nil {
		return nil, err
	}

	return func(ctx context.Context, reference string, _ netfarm.Credentials) error {
		return docker.Pull(ctx, reference)
	}, nil
}

func launchContainerd(ctx context.Context, h *netfarm.Host, mirrors []string) (pullFunc, error) {
	hosts := map[string]string{}
	for _, url := range mirrors {
		hosts["docker.io"] += fmt.Sprintf("[host.%q]\n  capabilities = [\"pull\", \"resolve\"]\n", url)
	}

	containerd, err := h.StartCRIForMockHub(ctx, hosts)
	if err != nil {
		return nil, err
	}

	return func(ctx context.Context, reference string, creds netfarm.Credentials) error {
		_, err := containerd.PullByCRI(ctx, creds, reference)
		return err
	}, nil
}
