// Package firstrun measures the first docker run of a large image on a new host, with and without fast start. It is
// used by the benchmark and the demo.
//
// Start creates a Farm with one server that has cached the Image. Farm.AddHost then adds a Host to measure. Each Host
// is a network namespace that runs an agent and a Docker daemon, both with empty caches. Docker uses the containerd
// image store.
//
// The types in this package are not safe for concurrent use.
package firstrun

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

const (
	repository = "library/app"
	tag        = "1"
	imageName  = repository + ":" + tag
	nodeConfig = "cache: {max_size: 16GiB}\n"
	// waitTimeout is the timeout for wait. It is generous, so that slow machines do not cause failures.
	waitTimeout = 10 * time.Minute
	// toolsDockerDir is where scripts/setup-test-tools.sh installs Docker, relative to the repository root.
	toolsDockerDir = ".cache/tools/docker-26"
	// minDockerVersion is the oldest major version with which fast start was tested.
	minDockerVersion = 26
)

// Missing returns an error that lists any missing prerequisites for running a Farm, or nil if there are none.
func Missing(ctx context.Context) error {
	_, dockerErr := findDocker(ctx)
	return errors.Join(netfarm.CheckPrerequisites("nsenter", "unshare", "runc", python), findEROFS(ctx), dockerErr)
}

func findEROFS(ctx context.Context) error {
	_ = exec.CommandContext(ctx, "modprobe", "erofs").Run() // load the module so that /proc/filesystems lists it
	if known, _ := os.ReadFile("/proc/filesystems"); !strings.Contains(string(known), "\terofs\n") {
		return errors.New("kernel does not support EROFS: not listed in /proc/filesystems")
	}
	return nil
}

// findDocker returns the directory of a dockerd binary that is recent enough to support the containerd image store.
func findDocker(ctx context.Context) (string, error) {
	for _, name := range []string{toolsDockerDir + "/dockerd", "dockerd"} {
		path, err := exec.LookPath(name)
		if err != nil {
			continue
		}

		out, _ := exec.CommandContext(ctx, path, "--version").Output()
		var major int
		if _, err := fmt.Sscanf(string(out), "Docker version %d", &major); err == nil && major >= minDockerVersion {
			return filepath.Abs(filepath.Dir(path))
		}
	}

	return "", fmt.Errorf("no Docker with the containerd image store (%d or newer): "+
		"on Debian, run scripts/setup-test-tools.sh to install it in %s",
		minDockerVersion, toolsDockerDir)
}

// Config configures a Farm.
type Config struct {
	Net             netfarm.Config
	P2pd, P2pengine string // absolute paths of the programs
	Image           *Image
}

// A Farm consists of one server, which caches the image, and the hosts under test.
type Farm struct {
	cfg        Config
	docker     string // directory of the Docker binaries
	net        *netfarm.Farm
	server     *netfarm.Host
	nodes      []*netfarm.Node // nodes[0] is the server
	fileServer *http.Server    // nil until AddFileServerHost
}

// Start creates a Farm with one server and loads the image into the server's cache. The server does not unpack the
// layers until a host with fast start requests them.
func Start(ctx context.Context, cfg Config) (f *Farm, err error) {
	f = &Farm{cfg: cfg}
	if f.docker, err = findDocker(ctx); err != nil {
		return nil, err
	}
	if f.net, err = netfarm.New(ctx, cfg.Net); err != nil {
		return nil, err
	}

	if err := f.startServer(ctx); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// Close stops all programs and removes the hosts.
func (f *Farm) Close() error {
	if f.fileServer != nil {
		_ = f.fileServer.Close()
	}
	return f.net.Close()
}

func (f *Farm) startServer(ctx context.Context) (err error) {
	if f.server, err = f.net.AddHost(ctx, "server", netfarm.NetworkLink{}); err != nil {
		return err
	}

	upstream, err := f.server.StartHub(ctx, hub.Config{TokenTTL: time.Hour}, netfarm.DockerHub())
	if err != nil {
		return err
	}
	if err := f.cfg.Image.Image.AddTo(upstream, repository, tag); err != nil {
		return err
	}

	if _, err := f.startNode(ctx, f.server, ""); err != nil {
		return err
	}

	// Fetch the blobs directly, because a warm-up job would also preload hosts that join later.
	for _, blob := range f.cfg.Image.Image.Blobs() {
		err := f.getFromServer(ctx, "http://127.0.0.1:5000/v2/"+repository+"/blobs/"+blob.Digest.String(), io.Discard)
		if err != nil {
			return err
		}
	}
	return nil
}

// startNode starts a node and waits until all nodes agree on the ring.
func (f *Farm) startNode(ctx context.Context, h *netfarm.Host, token string) (*netfarm.Node, error) {
	if err := h.Resolve(netfarm.DockerHub().At(f.server)); err != nil {
		return nil, err
	}

	node, err := h.StartNode(ctx,
		netfarm.NodeSpec{Program: f.cfg.P2pd, Seeds: []*netfarm.Host{f.server}, Config: nodeConfig, Token: token})
	if err != nil {
		return nil, err
	}

	f.nodes = append(f.nodes, node)
	return node, netfarm.WaitFarm(ctx, f.nodes...)
}

// getFromServer sends a GET request from the server's network namespace and copies the response body to w.
func (f *Farm) getFromServer(ctx context.Context, url string, w io.Writer) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}

	response, err := (&http.Transport{DialContext: f.server.Dial, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()

	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("GET %s on the server: %s", url, response.Status)
	}
	_, err = io.Copy(w, response.Body)
	return err
}

// WaitUnpacked blocks until the server has unpacked all layers. Unpacking starts when a host with fast start requests
// them.
func (f *Farm) WaitUnpacked(ctx context.Context) error {
	server := f.nodes[0]
	done := fmt.Sprintf("p2pd_unpack_layers_total{result=\"unpacked\"} %d\n", len(f.cfg.Image.Image.Layers))

	return wait(ctx, server.Process, func(ctx context.Context) error {
		var metrics strings.Builder
		if err := f.getFromServer(ctx, "http://127.0.0.1:5080/metrics", &metrics); err != nil {
			return err
		}
		if !strings.Contains(metrics.String(), done) {
			return errors.New("server has not unpacked all layers; recent log output:\n" + server.Log())
		}
		return nil
	})
}

func wait(ctx context.Context, p *process.Process, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	return p.Poll(ctx, check)
}
