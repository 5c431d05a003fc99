package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http/httpproxy"
)

// HostsDirEnv is the environment variable that the Helm chart sets to containerd's hosts.toml directory.
const HostsDirEnv = "P2PCTL_HOSTS_DIR"

// probeRegistry is a name that no DNS server resolves (RFC 6761).
const probeRegistry = "pullonce-check.invalid"

// HostsDir returns an Engine that configures containerd from inside a pod. It changes only the first directory in
// configPath. The directories must be mounted at the same paths as on the host. If socket is set, Check also verifies
// that containerd reads the first directory.
func HostsDir(configPath, socket string) Engine {
	tree := hostsTree{configPath: configPath}
	return Engine{
		Name:       "containerd",
		Dir:        tree.roots()[0],
		Socket:     socket,
		IsHostsDir: true,

		plan: func(_ context.Context, e Engine, m Mirror) ([]Change, error) {
			return e.hostsTree(configPath).plan(e, m, m.all())
		},
		planUndo: func(e Engine, r record) ([]Change, error) {
			return r.undoHosts(hostsTree{configPath: e.Dir}.files())
		},
		check: func(ctx context.Context, e Engine, m Mirror) error {
			if err := tree.check(m, m.Upstreams...); err != nil || e.Socket == "" {
				return err
			}
			return checkReadsDir(ctx, e)
		},
		inspect: func(_ context.Context, e Engine, m Mirror) (prober, error) {
			p := e.hostsTree(configPath).fileProber(m)
			if e.Socket != "" {
				p.probe = e.probeCRI
			}
			return p, nil
		},
	}
}

// Unreadable returns the registries whose hosts.toml files cannot be read, if HostsDir created the engine. This is
// normal in a pod, because distributions such as k3s allow only root to read the directories that they manage.
func (e Engine) Unreadable(m Mirror) (registries []string) {
	if !e.IsHostsDir {
		return nil
	}

	for _, registry := range m.all() {
		_, err := hostsTree{configPath: e.Dir}.planHost(registry, m)
		if _, isReadError := errors.AsType[*fs.PathError](err); isReadError {
			registries = append(registries, registry)
		}
	}
	return registries
}

// fileProber returns a prober that only inspects the hosts.toml files. It is used when a test pull is not possible.
func (h hostsTree) fileProber(m Mirror) prober {
	return prober{
		expect: func(registry string) Route {
			r := h.route(Route{Registry: registry, Coverage: ThroughFarm, Reason: "according to its hosts.toml"}, m)
			if r.Coverage != BypassesFarm && h.mayBeCopiedFromElsewhere(registry) {
				r.NeedsSetup = false
			}
			return r
		},
		probe:    func(_ context.Context, m Mirror, registry string) error { return h.check(m, registry) },
		settings: func(registry string) registrySettings { return h.settings(m, registry, httpproxy.Config{}) },
	}
}

// mayBeCopiedFromElsewhere reports whether a registry's hosts.toml has settings from another directory, such as
// /etc/docker/certs.d. A pod may be unable to read that directory, and would then consider the settings outdated.
func (h hostsTree) mayBeCopiedFromElsewhere(registry string) bool {
	file, _ := read(h.path(registry))
	return strings.HasPrefix(file.Text, copyHeader) && certificateSettings(filepath.Dir(h.path(registry))) == ""
}

// checkReadsDir returns ErrInactive unless containerd reads e.Dir. To test this, it configures a dummy registry in
// e.Dir and checks that a pull reaches a temporary listener. The node does not need to be running.
func checkReadsDir(ctx context.Context, e Engine) (err error) {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}

	var requested atomic.Bool
	server := &http.Server{
		ReadHeaderTimeout: callTimeout,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			requested.Store(true)
			http.NotFound(w, r)
		}),
	}

	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	defer serving.Wait()
	defer func() { _ = server.Close() }()

	probe := Change{Root: e.Dir, Path: filepath.Join(e.Dir, probeRegistry, hostsFile)}
	// Older containerd 1.7 releases reject a hosts.toml that has no host table.
	probe.After = Content{fmt.Sprintf("server = \"http://%s\"\n[host]\n", listener.Addr()), true}
	if err := probe.write(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, Change{Root: probe.Root, Path: probe.Path}.write()) }()

	if err := criPull(ctx, e.Socket, probeRegistry+"/check:1"); err != nil {
		return err
	}
	if !requested.Load() {
		return fmt.Errorf(
			"%w: containerd does not read %s: set its config_path to this directory alone, then restart containerd",
			ErrInactive, e.Dir)
	}

	return nil
}
