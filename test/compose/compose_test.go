//go:build system

// Package compose runs docker-compose.test.yml and packaging/compose with Docker daemons in network namespaces.
package compose

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	testLimit = 10 * time.Minute
	root      = "../.."
)

// newFarm returns a network without hosts, and a context that ends with the test.
func newFarm(t *testing.T) (context.Context, *netfarm.Farm) {
	t.Helper()
	farm := systemtest.NewFarm(t, "dockerd", "docker", "docker-compose", "runc")
	return systemtest.Context(t, testLimit), farm
}

func TestAFarmOfContainersPullsOnce(t *testing.T) {
	systemtest.OnlyLong(t, "TestTheServiceMakesDockerHostsAFarm runs Compose")
	t.Parallel()
	ctx, farm := newFarm(t)
	host, err := farm.AddHost(ctx, "compose", netfarm.NetworkLink{})
	if err != nil {
		t.Fatal(err)
	}
	docker, err := host.StartDockerd(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	compose := dockerCompose(t, ctx, host, docker)
	out, err := compose("up", "--build", "--abort-on-container-exit", "--exit-code-from", "checker", "--no-color")
	systemtest.Notef(t, "docker-compose up:\n%s", out)
	if err != nil || !strings.Contains(out, "upstream wrote") {
		t.Errorf("the checker failed:\n%s%v", checkerLines(out), err)
	}
	// Without a farm the checker must fail. Otherwise the test above proves nothing.
	if out, err := compose("run", "--rm", "--no-deps", "checker", "-within=1s", "-hub=http://127.0.0.1:1",
		"-admin=http://127.0.0.1:1", "none"); err == nil {
		t.Errorf("a checker without a farm succeeded:\n%s", out)
	}
	if out, err := compose("down", "--volumes"); err != nil {
		t.Errorf("docker-compose down: %v\n%s", err, out)
	}
}

// dockerCompose builds the programs and returns a function that runs docker-compose with them.
func dockerCompose(
	t *testing.T, ctx context.Context, host *netfarm.Host, docker *netfarm.Docker,
) func(...string) (string, error) {
	t.Helper()
	dir := filepath.Join(host.Dir(), "build")
	check(t, os.Mkdir(dir, 0o755))
	for _, file := range []string{
		"Dockerfile",
		systemtest.Program(t, "./cmd/p2pd"),
		systemtest.Program(t, "./test/hub/cmd/hubd"),
		systemtest.Program(t, "./test/compose/checker"),
	} {
		content, err := os.ReadFile(file)
		check(t, err)
		check(t, os.WriteFile(filepath.Join(dir, filepath.Base(file)), content, 0o755))
	}
	file, err := filepath.Abs(filepath.Join(root, "docker-compose.test.yml"))
	if err != nil {
		t.Fatal(err)
	}
	return func(args ...string) (string, error) {
		return host.Run(ctx, netfarm.Spec{
			Args: append([]string{"docker-compose", "--project-name", "pullonce", "--file", file}, args...),
			Env:  []string{"DOCKER_HOST=unix://" + docker.Socket(), "PULLONCE_BUILD=" + dir},
		})
	}
}

// checkerLines returns the lines of out that the checker has printed.
func checkerLines(out string) string {
	var lines []string
	for line := range strings.Lines(out) {
		if strings.HasPrefix(line, "checker") {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines, "")
}
