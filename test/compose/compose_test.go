// Package compose runs docker-compose.test.yml, and with -ansible also packaging/compose, with Docker daemons in network namespaces.
package compose

import (
	"context"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	testLimit = 10 * time.Minute
	root      = "../.."
)

// staticBuild builds programs that need no libraries. A static libc lets it reuse the packages that the other tests have compiled.
// Without cgo, nearly all are compiled again.
const staticBuild = `go build -ldflags '-w -linkmode external -extldflags -static' "$@" || CGO_ENABLED=0 go build "$@"`

// newFarm returns a network without hosts, and a context that ends with the test.
func newFarm(t *testing.T) (context.Context, *netfarm.Farm) {
	t.Helper()
	if err := netfarm.Missing("dockerd", "docker", "docker-compose", "runc"); err != nil {
		if os.Getenv("CI") == "true" {
			t.Fatal(err)
		}
		t.Skipf("containers cannot be run here: %v", err)
	}
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	t.Cleanup(stop)
	ctx, cancel := context.WithTimeout(ctx, testLimit)
	t.Cleanup(cancel)
	farm, err := netfarm.New(ctx, netfarm.Config{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := farm.Close(); err != nil {
			t.Error(err)
		}
	})
	return ctx, farm
}

func TestAFarmOfContainersPullsOnce(t *testing.T) {
	ctx, farm := newFarm(t)
	host, err := farm.AddHost(ctx, "compose", netfarm.Link{})
	if err != nil {
		t.Fatal(err)
	}
	docker, err := host.StartDockerd(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	compose := dockerCompose(t, ctx, host, docker)
	out, err := compose("up", "--build", "--abort-on-container-exit", "--exit-code-from", "checker", "--no-color")
	if err != nil || !strings.Contains(out, "upstream wrote") {
		t.Errorf("the checker failed: %v\n%s\n%s", err, out, docker.Log())
	} else {
		t.Logf("%s", checkerLines(out))
	}
	// Without a farm the checker must fail. Otherwise the test above proves nothing.
	if out, err := compose("run", "--rm", "--no-deps", "checker", "-within=1s", "-hub=http://127.0.0.1:1", "-admin=http://127.0.0.1:1", "none"); err == nil {
		t.Errorf("a checker without a farm succeeded:\n%s", out)
	}
	if out, err := compose("down", "--volumes"); err != nil {
		t.Errorf("docker-compose down: %v\n%s", err, out)
	}
}

// dockerCompose builds the programs and returns a function that runs docker-compose with them.
func dockerCompose(t *testing.T, ctx context.Context, host *netfarm.Host, docker *netfarm.Docker) func(...string) (string, error) {
	t.Helper()
	dir := filepath.Join(host.Dir(), "build")
	build := exec.CommandContext(ctx, "sh", "-c", staticBuild, "sh", "-o", dir+"/", "./cmd/p2pd", "./test/hub/cmd/hubd", "./test/compose/checker")
	build.Dir = root
	dockerfile, err := os.ReadFile("Dockerfile")
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "Dockerfile"), dockerfile, 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("go build: %v: %s", err, out)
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
