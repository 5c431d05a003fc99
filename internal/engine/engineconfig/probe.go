package engineconfig

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Coverage describes how much an engine uses the farm for a registry's images.
type Coverage string

// The values of Coverage.
const (
	ThroughFarm  Coverage = "all"
	PublicOnly   Coverage = "public_only"
	BypassesFarm Coverage = "none"
)

// description returns a human-readable form of r. The Coverage constants themselves must not be reworded, because they
// appear in JSON output.
func (r Coverage) description() string {
	switch r {
	case ThroughFarm:
		return "all pulls use the farm"
	case PublicOnly:
		return "only public images use the farm"
	case BypassesFarm:
		return "all pulls bypass the farm"
	}
	return string(r)
}

// A Route describes how an engine pulls from one mirrored registry.
type Route struct {
	Registry string   `json:"registry"`
	Coverage Coverage `json:"coverage"`
	Reason   string   `json:"reason,omitempty"`
	// NeedsSetup indicates that the engine's configuration is missing or out of date. If it is false, running setup
	// again will not improve Coverage.
	NeedsSetup bool `json:"needs_setup,omitempty"`
	// ProbeError is the reason why the farm's access to the registry could not be verified, or "".
	ProbeError string `json:"probe_error,omitempty"`
}

// Summary returns the coverage and its reason as one line.
func (r Route) Summary() string {
	text := r.Coverage.description()
	if r.Reason != "" {
		text += ": " + r.Reason
	}
	if r.ProbeError != "" {
		text += "; could not verify that the farm can reach the registry: " + r.ProbeError
	}
	return text
}

// A prober tests the routes of a running engine.
type prober struct {
	// expect returns the expected route, given the engine's type and settings.
	expect func(registry string) Route
	// probe returns nil if the engine's pulls from registry reach the node, and ErrInactive if they do not.
	probe func(ctx context.Context, m Mirror, registry string) error
	// settings returns how the engine connects to a registry without the node.
	settings func(registry string) registrySettings
	// advice is appended to the route's reason if probe returns ErrInactive.
	advice string
	// ownNames lists the node's own addresses from which the engine must be able to pull.
	ownNames []string
	// namespaces lists the parts of upstreams that have their own settings, such as docker.io/library. They are valid
	// arguments for expect and settings.
	namespaces []string
}

// Routes reports how the running engine pulls from each upstream of m. It makes concurrent test pulls from the
// upstreams that the engine can mirror, retrying timeouts for up to e.Wait. It returns an error if the engine or the
// node does not respond.
func (e Engine) Routes(ctx context.Context, m Mirror) ([]Route, error) {
	p, err := e.inspect(ctx, e, m)
	if err != nil {
		return nil, err
	}

	routes := make([]Route, len(m.all()))
	var probes errgroup.Group
	for i, registry := range m.all() {
		routes[i] = p.expect(registry)
		if routes[i].Coverage == BypassesFarm || m.NotRunning {
			continue
		}

		probes.Go(func() error {
			err := e.retryProbe(func() error { return p.probe(ctx, m, registry) })
			if !errors.Is(err, ErrInactive) {
				return err
			}

			routes[i] = Route{
				Registry:   registry,
				Coverage:   BypassesFarm,
				Reason:     "the engine's pulls are not reaching the node" + p.advice,
				NeedsSetup: true,
			}
			return nil
		})
	}

	return routes, probes.Wait()
}

// retryProbe calls probe, retrying after timeouts for up to e.Wait.
func (e Engine) retryProbe(probe func() error) error {
	for deadline := time.Now().Add(e.Wait); ; {
		if err := probe(); !errors.Is(err, errProbeTimeout) || time.Now().After(deadline) {
			return err
		}
	}
}

// Verify returns ErrInactive if any registry in m.Upstreams has a route that bypasses the farm and needs setup.
func (m Mirror) Verify(routes []Route) error {
	for _, r := range routes {
		if r.Coverage == BypassesFarm && r.NeedsSetup && m.requires(r.Registry) {
			return fmt.Errorf("%w for %s: %s", ErrInactive, r.Registry, r.Reason)
		}
	}
	return nil
}

const (
	// probeTimeout limits a test pull. It excludes the startup time of the engine's CLI, which can be long on a busy
	// host.
	probeTimeout      = 5 * time.Second
	probePollInterval = 50 * time.Millisecond
)

var errProbeTimeout = fmt.Errorf("the node received no request from the test pull within %s", probeTimeout)

// A pullFunc makes an engine pull an image. It calls begin when the pull starts.
type pullFunc func(ctx context.Context, image string, begin func()) error

// probe pulls a nonexistent image from registry. It returns nil as soon as the request reaches the node. It returns
// ErrInactive if the pull finishes or times out without reaching the node.
func probe(ctx context.Context, m Mirror, registry string, pull pullFunc) error {
	path := oci.ProbePrefix + strings.ToLower(rand.Text())
	pulling, stop := context.WithTimeout(ctx, callTimeout)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()

	done := make(chan error, 1)
	running.Go(func() {
		err := pull(pulling, registry+"/"+path, func() { time.AfterFunc(probeTimeout, stop) })
		if pulling.Err() != nil {
			err = errProbeTimeout
		}
		done <- err
	})

	for {
		var pullErr error
		isDone := false
		select {
		case pullErr = <-done:
			isDone = true
		case <-time.After(probePollInterval):
		}

		if arrived, err := m.hasSeen(ctx, registry, path); arrived || err != nil {
			return err
		}
		if isDone {
			return errors.Join(fmt.Errorf("%w for %s", ErrInactive, registry), pullErr)
		}
	}
}

// hasSeen reports whether the node has received a test pull for the given repository path.
func (m Mirror) hasSeen(ctx context.Context, registry, path string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	query := m.url() + "/" + path + "?ns=" + m.upstreamAt(registry)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, query, http.NoBody)
	if err != nil {
		return false, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false, err
	}
	_ = response.Body.Close()

	if response.StatusCode > http.StatusNoContent {
		return false, fmt.Errorf("the node responded to a probe with %s: upgrade or restart p2pd", response.Status)
	}
	return response.StatusCode == http.StatusOK, nil
}

// pullWithCLI runs an engine's CLI with a temporary credentials file that contains authConfig. It passes the file's
// path to command, which returns the command line. It adds env to the CLI's environment.
//
// It calls begin when the CLI first writes output. Test pulls specify no tag, and in that case Docker and Podman print
// a line just before the pull starts.
func pullWithCLI(
	ctx context.Context, env []string, authConfig string, begin func(), command func(file string) []string,
) error {
	dir, err := os.MkdirTemp("", "pullonce-probe")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	file := filepath.Join(dir, "config.json")
	if err := os.WriteFile(file, []byte(authConfig), 0o600); err != nil {
		return err
	}

	args := command(file)
	out := &watchedOutput{onFirst: begin}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(cmd.Environ(), env...)
	cmd.Stdout = out
	cmd.Stderr = out
	cmd.WaitDelay = time.Second

	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%w: %s", err, strings.Join(strings.Fields(out.text.String()), " "))
	}
	return nil
}

// A watchedOutput collects a program's output and calls onFirst on the first write.
type watchedOutput struct {
	text    bytes.Buffer
	onFirst func()
}

func (w *watchedOutput) Write(p []byte) (int, error) {
	if w.text.Len() == 0 {
		w.onFirst()
	}
	return w.text.Write(p)
}
