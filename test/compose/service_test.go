//go:build system

package compose

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// override is a template for a Compose override file. It sets the trusted CAs and the node name, because all test hosts
// share one host name. It also keeps caching enabled when the test machine's disk is nearly full.
const override = `services: {pullonce: {volumes: ["%s:/etc/ssl/certs/ca-certificates.crt:ro"],
  environment: [P2PD_NAME=%s, P2PD_CACHE_MIN_FREE=1MiB]}}`

// localImage is the name that docs/ansible.md suggests for an image built from source.
const localImage = "pullonce:dev"

// A dockerHost is a host with the Pullonce image loaded into Docker and a copy of packaging/compose in its directory.
type dockerHost struct {
	*netfarm.Host
	docker *netfarm.Docker
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newDockerHost(
	ctx context.Context, t *testing.T, farm *netfarm.Farm, name, imageFile string, upstream *netfarm.Host,
) dockerHost {
	t.Helper()
	host, err := farm.AddHost(ctx, name, netfarm.NetworkLink{})
	check(t, err)
	check(t, host.Resolve(netfarm.DockerHub().At(upstream)))

	docker, err := host.StartDockerd(ctx, map[string]any{"registry-mirrors": []string{"http://127.0.0.1:5000"}})
	check(t, err)
	_, err = docker.CLI(ctx, "load", "--input", imageFile)
	check(t, err)

	check(t, os.CopyFS(host.Dir(), os.DirFS(root+"/packaging/compose")))
	h := dockerHost{host, docker}
	h.write(t, "compose.override.yaml", fmt.Sprintf(override, farm.CAFile(), name))
	return h
}

func (h dockerHost) write(t *testing.T, name, text string) {
	t.Helper()
	check(t, os.WriteFile(filepath.Join(h.Dir(), name), []byte(text), 0o600))
}

func (h dockerHost) compose(ctx context.Context, args ...string) (string, error) {
	return h.Run(ctx, netfarm.Spec{
		Args: append([]string{"docker-compose"}, args...),
		Env:  []string{"DOCKER_HOST=unix://" + h.docker.Socket(), "PULLONCE_IMAGE=" + localImage},
	})
}

// start starts the Compose service and waits until p2pctl status reports the given number of members.
func (h dockerHost) start(ctx context.Context, t *testing.T, members int) {
	t.Helper()
	_, err := h.compose(ctx, "up", "-d")
	check(t, err)

	check(t, process.Poll(ctx, func(ctx context.Context) error {
		out, err := h.compose(ctx, "exec", "-T", "pullonce", "p2pctl", "status")
		if !strings.Contains(out, fmt.Sprintf(": %d member", members)) {
			return fmt.Errorf("p2pctl status = %q, %w; want %d members", out, err, members)
		}
		return nil
	}))
}

func TestComposeServiceFormsFarm(t *testing.T) {
	t.Parallel()
	farm := systemtest.NewFarm(t, "dockerd", "docker", "docker-compose", "runc")
	ctx := systemtest.Context(t, 10*time.Minute)
	bin := t.TempDir()
	build := exec.CommandContext(ctx, "make", "-C", root, "image", "BIN="+bin, "IMAGE="+localImage)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("make image: %v\n%s", err, out)
	}

	outside, err := farm.AddHost(ctx, "hub", netfarm.NetworkLink{})
	check(t, err)
	upstream, err := outside.StartHub(ctx, hub.Default(), netfarm.DockerHub())
	check(t, err)
	image, err := images.Random(t.TempDir(), 1, 1<<20)
	check(t, err)
	check(t, image.AddTo(upstream, "library/app", "1"))

	imageFile := filepath.Join(bin, "pullonce-image.tar")
	server := newDockerHost(ctx, t, farm, "server", imageFile, outside)
	agent := newDockerHost(ctx, t, farm, "agent", imageFile, outside)

	out, err := server.compose(ctx, "run", "--rm", "-T", "--entrypoint", "p2pctl", "pullonce", "init", "-o", "json")
	check(t, err)
	var tokens struct {
		Server string `json:"server_token"`
		Agent  string `json:"agent_token"`
	}
	check(t, json.Unmarshal([]byte(out), &tokens))

	common := fmt.Sprintf("P2PD_JOIN=%s\nP2PD_CATALOG_EXPECT=1\nP2PD_TRUST_TOKEN=", server.Addr())
	server.write(t, ".env", common+tokens.Server)
	agent.write(t, ".env", common+tokens.Agent)
	server.start(ctx, t, 1)
	agent.start(ctx, t, 2)

	check(t, server.docker.Pull(ctx, "app:1"))
	check(t, agent.docker.Pull(ctx, "app:1"))

	// Restart only the agent. With the server down, the agent's volume holds the only available cached copy.
	for _, h := range []dockerHost{agent, server} {
		_, err = h.compose(ctx, "down")
		check(t, err)
	}
	agent.start(ctx, t, 1)

	_, err = agent.docker.CLI(ctx, "rmi", "app:1")
	check(t, err)
	check(t, agent.docker.Pull(ctx, "app:1"))
	_, err = agent.compose(ctx, "down")
	check(t, err)

	for _, blob := range image.Blobs() {
		if got := upstream.Stats().Blobs[blob.Digest.String()].Bytes; got != blob.Size {
			t.Errorf("upstream sent %d bytes of %s; want %d", got, blob.Digest, blob.Size)
		}
	}
}
