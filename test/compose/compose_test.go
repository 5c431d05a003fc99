//go:build system

// Package compose runs docker-compose.test.yml and packaging/compose with Docker daemons in network namespaces.
package compose

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	root    = "../.."
	goImage = "go-stand-in"
)

func TestAFarmOfContainersPullsOnce(t *testing.T) {
	systemtest.OnlyLong(t, "TestTheServiceMakesDockerHostsAFarm runs Compose")
	t.Parallel()
	program := systemtest.Tool("compose/bin/docker-compose")
	farm := systemtest.NewFarm(t, program, systemtest.Tool("docker-26/dockerd"), "runc", "tar")
	ctx := systemtest.Context(t, 30*time.Minute) // the image is compiled without a build cache
	host, err := farm.AddHost(ctx, "compose", netfarm.NetworkLink{})
	check(t, err)
	host.UsePrograms(systemtest.Tool("docker-26"))
	docker, err := host.StartDockerd(ctx, nil)
	check(t, err)
	importGoImage(ctx, t, docker)
	file, err := filepath.Abs(filepath.Join(root, "docker-compose.test.yml"))
	check(t, err)
	compose := func(args ...string) (string, error) {
		out, err := host.Run(ctx, netfarm.Spec{
			Args: append([]string{program, "--project-name", "pullonce", "--file", file}, args...),
			// The classic builder needs neither buildx nor the default bridge network.
			Env: []string{"DOCKER_HOST=unix://" + docker.Socket(), "GO_IMAGE=" + goImage, "DOCKER_BUILDKIT=0"},
		})
		systemtest.Notef(t, "docker compose %s:\n%s", strings.Join(args, " "), out)
		return out, err
	}

	out, err := compose("up", "--build", "--exit-code-from", "checker", "--no-color")
	if err != nil || !strings.Contains(out, "upstream wrote") {
		t.Fatalf("the first up failed:\n%s%v", checkerLines(out), err)
	}

	// The second up reuses the containers, and leaves the farm running after the check.
	_, err = compose("up", "--detach")
	check(t, err)
	if code, err := docker.CLI(ctx, "wait", "pullonce-checker-1"); code != "0" {
		log, _ := compose("logs", "checker")
		t.Errorf("the checker's exit code in the second up = %q, %v; want 0:\n%s", code, err, log)
	}
	electing, cancel := context.WithTimeout(ctx, 2*time.Minute) // the checker does not wait for the catalog's leader
	defer cancel()
	check(t, process.Poll(electing, func(context.Context) error {
		out, err := compose("exec", "-T", "node1", "p2pctl", "status")
		if err != nil || !strings.Contains(out, "3 members") {
			return fmt.Errorf("p2pctl status = %q, %w; want 3 healthy members", out, err)
		}
		return nil
	}))

	// Without a farm the checker must fail. Otherwise the test above proves nothing.
	if out, err := compose("run", "--rm", "--no-deps", "checker", "-within=1s", "-hub=http://127.0.0.1:1",
		"-admin=http://127.0.0.1:1", "none"); err == nil {
		t.Errorf("a checker without a farm succeeded:\n%s", out)
	}
	_, err = compose("down", "--rmi", "local")
	check(t, err)
}

// importGoImage gives the daemon a stand-in for the official Go image, because the test has no internet. It holds the
// local toolchain, and a part of the local module cache that serves as the module proxy.
func importGoImage(ctx context.Context, t *testing.T, docker *netfarm.Docker) {
	t.Helper()
	goRoot := output(ctx, t, "go", "env", "GOROOT")
	proxy := filepath.Join(output(ctx, t, "go", "env", "GOMODCACHE"), "cache", "download")
	modFiles := output(ctx, t, "go", "list", "-buildvcs=false", "-deps", "-f", "{{with .Module}}{{.GoMod}}{{end}}",
		"./cmd/p2pd", "./cmd/p2pctl", "./test/hub/cmd/hubd", "./test/compose/checker")
	files := []string{goRoot}
	for modFile := range strings.SplitSeq(modFiles, "\n") {
		if strings.HasPrefix(modFile, proxy) && !slices.Contains(files, modFile) {
			files = append(files, modFile, strings.TrimSuffix(modFile, ".mod")+".zip")
		}
	}
	archive := filepath.Join(t.TempDir(), "go.tar")
	output(ctx, t, "tar", append([]string{"--create", "--dereference", "--file", archive}, files...)...)

	// Go's caches are in a volume, so that Docker does not spend time on committing them to a layer.
	env := fmt.Sprintf("ENV PATH=%q GOPROXY=%q GOPATH=/tmp/go GOCACHE=/tmp/cache", goRoot+"/bin", "file://"+proxy)
	_, err := docker.CLI(ctx, "import", "--change", env, "--change", "VOLUME /tmp", archive, goImage)
	check(t, err)
}

// output runs a program in the root of the repository, and returns its stdout.
func output(ctx context.Context, t *testing.T, program string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = root
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", cmd, err, &stderr)
	}
	return strings.TrimSpace(string(out))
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
