//go:build system

// Package compose runs docker-compose.test.yml and packaging/compose with Docker daemons in network namespaces.
package compose

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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

// The checker in docker-compose.test.yml verifies that a farm of containers downloads an image only once.
func TestComposeFarmDownloadsImageOnce(t *testing.T) {
	systemtest.OnlyLong(t, "TestComposeServiceFormsFarm also covers Docker Compose")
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
	if err != nil || !strings.Contains(checkerLines(out), "PASS: ") {
		t.Fatalf("first docker compose up did not pass the check; checker output:\n%serror: %v", checkerLines(out), err)
	}

	if found := regexp.MustCompile(`(?m)^node\d-1 +\|.*`).FindString(out); found != "" {
		t.Errorf("docker compose up printed %q; want no node logs", found)
	}

	// Check that the existing containers can be started again. With --detach, the farm outlives the checker.
	_, err = compose("up", "--detach")
	check(t, err)
	if code, err := docker.CLI(ctx, "wait", "pullonce-checker-1"); code != "0" {
		log, _ := compose("logs", "checker")
		t.Errorf("checker exit code after the second docker compose up = %q, %v; want 0:\n%s", code, err, log)
	}

	// The checker does not wait for the catalog leader election, so the farm may not be healthy yet.
	electionCtx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	check(t, process.Poll(electionCtx, func(context.Context) error {
		out, err := compose("exec", "-T", "node1", "p2pctl", "status")
		if err != nil || !strings.Contains(out, "3 members") {
			return fmt.Errorf("p2pctl status = %q, %w; want 3 healthy members", out, err)
		}
		return nil
	}))

	// The checker must fail when there is no farm. Otherwise, its earlier success would be meaningless.
	out, err = compose("run", "--rm", "--no-deps", "checker", "-within=1s", "-hub=http://127.0.0.1:1",
		"-admin=http://127.0.0.1:1", "none")
	if err == nil {
		t.Errorf("checker succeeded without a farm; want an error:\n%s", out)
	}

	checkExitedNode(t, compose)

	_, err = compose("down", "--rmi", "local")
	check(t, err)
}

// checkExitedNode runs the demo with a node that exits immediately. Compose does not show that node's output, so the
// checker must identify the node and print a command that shows its log.
func checkExitedNode(t *testing.T, compose func(...string) (string, error)) {
	t.Helper()
	override := filepath.Join(t.TempDir(), "override.yml")
	check(t, os.WriteFile(override, []byte("services: {node2: {command: [--no-such-flag]}}"), 0o644))

	out, err := compose("--file", override, "up", "--exit-code-from", "checker", "--no-color")
	if err == nil {
		t.Fatalf("docker compose up succeeded although node2 exited; want an error:\n%s", out)
	}

	verdict := checkerLines(out)
	advice := regexp.MustCompile(`docker compose -f docker-compose.test.yml (logs node2)\n`).FindStringSubmatch(verdict)
	if advice == nil || !strings.Contains(verdict, "FAIL: node2 ") {
		t.Fatalf("checker printed:\n%swant a failure and a logs command for only node2", verdict)
	}

	if strings.Contains(verdict, "deadline exceeded") {
		t.Errorf("checker printed:\n%swant it to fail before its time limit", verdict)
	}

	if log, err := compose(strings.Fields(advice[1])...); !strings.Contains(log, "no-such-flag") {
		t.Errorf("docker compose %s = %q, %v; want the reason why node2 exited", advice[1], log, err)
	}
}

// importGoImage imports a substitute for the official Go image, because the test has no internet access. The image
// contains the local toolchain and the required part of the local module cache, which acts as the module proxy.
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

	// Keep the Go caches in a volume so that Docker does not spend time committing them to a layer.
	env := fmt.Sprintf("ENV PATH=%q GOPROXY=%q GOPATH=/tmp/go GOCACHE=/tmp/cache", goRoot+"/bin", "file://"+proxy)
	_, err := docker.CLI(ctx, "import", "--change", env, "--change", "VOLUME /tmp", archive, goImage)
	check(t, err)
}

// output runs a program in the repository root and returns its standard output.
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

// checkerLines returns the lines of Compose output that came from the checker container.
func checkerLines(out string) string {
	var lines []string
	for line := range strings.Lines(out) {
		if strings.HasPrefix(line, "checker") {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines, "")
}
