package netfarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/test/process"
)

// mountsScript sleeps forever to keep a mount namespace alive. New mounts propagate to namespaces cloned from this one,
// but never to the machine's namespace.
const mountsScript = `mount --make-rshared / && echo ready && exec sleep infinity`

// dockerScript starts containerd with configuration $1, waits for socket $2, and then runs the remaining arguments as
// the dockerd command.
const dockerScript = `containerd --config "$1" &
until [ -S "$2" ]; do kill -0 $! || exit; sleep 0.02; done
shift 2
"$@" &
wait $!`

// defaultHostsTOML configures containerd to use the local node as a registry mirror.
const defaultHostsTOML = `[host."http://127.0.0.1:5000"]
  capabilities = ["pull", "resolve"]
`

// An EngineSpec describes the engine of a host, with or without fast start.
type EngineSpec struct {
	// Programs is the directory that contains the engine's binaries. They must be either Docker 26 and its containerd,
	// or containerd 2.
	Programs string
	// CRI selects containerd with the CRI plugin as the engine. The default is Docker with the containerd image store.
	CRI bool
	// DockerEnv lists additional environment variables for dockerd, as NAME=VALUE.
	DockerEnv []string
	// P2pengine is the path to the p2pengine binary, which is run with --fast-start. If empty, the engine uses its
	// built-in overlayfs snapshotter.
	P2pengine string
	// OriginalLayers, if set, is passed to p2pengine as --original-layers.
	OriginalLayers engineconfig.OriginalLayers
}

// An Engine is a container engine that pulls through its host's node. With fast start, it uses p2pengine as its
// snapshotter.
//
// Its mounts are in private namespaces, so they disappear on PowerOff or Farm.Close. PowerOn and StartP2pengine must
// not be called concurrently with any other use of the Engine.
type Engine struct {
	// Docker is the Docker daemon, or nil if EngineSpec.CRI is set. Its Process is the shell that runs both dockerd and
	// containerd.
	Docker *Docker
	// Containerd is the engine's containerd daemon. If the engine is Docker, Containerd.Process is the same as
	// Docker.Process.
	Containerd *Containerd
	// P2pengine is nil without fast start.
	P2pengine *process.Process
	// NodeSocket is the socket on which p2pengine connects to the node. It defaults to the host's AdminSocket. Changes
	// apply when p2pengine next starts.
	NodeSocket string
	// Copies hides the node's data directory from p2pengine, as in a pod, so that p2pengine must copy each layer.
	// Changes apply when p2pengine next starts.
	Copies bool

	host   *Host
	spec   EngineSpec
	mounts *process.Process // keeps the mount namespace alive across p2pengine restarts
}

// StartEngine starts a container engine and waits until it is ready. A host can have only one engine, which may start
// before or after the node. StartEngine requires nsenter and unshare.
//
// Docker containers must run with --network none. Pods require the image docker.io/library/pause:1.
func (h *Host) StartEngine(ctx context.Context, spec EngineSpec) (*Engine, error) {
	h.UsePrograms(spec.Programs)
	e := &Engine{host: h, spec: spec}
	return e, e.PowerOn(ctx)
}

// PowerOn starts p2pengine and the engine after PowerOff, simulating a boot.
func (e *Engine) PowerOn(ctx context.Context) error {
	if err := e.startMounts(ctx); err != nil {
		return err
	}
	if e.spec.P2pengine != "" {
		if err := e.StartP2pengine(ctx); err != nil {
			return err
		}
	}

	if e.spec.CRI {
		return e.startCRI(ctx)
	}
	return e.startDocker(ctx)
}

// PowerOff kills the engine, its containers and p2pengine, and removes their mounts and runtime state. The host's node
// keeps running.
func (e *Engine) PowerOff() error {
	e.Containerd.Kill()
	if e.P2pengine != nil {
		e.P2pengine.Kill()
	}
	e.mounts.Kill()

	var errs []error
	for _, path := range []string{"run", "ctd/state", "ctd/c.sock", "docker/exec", "docker/pid"} {
		errs = append(errs, os.RemoveAll(filepath.Join(e.host.dir, path)))
	}
	return errors.Join(errs...)
}

// StartP2pengine restarts p2pengine after it has exited and waits until it is listening.
func (e *Engine) StartP2pengine(ctx context.Context) (err error) {
	containerd := filepath.Join(e.host.dir, "ctd", "c.sock")
	args := []string{
		e.spec.P2pengine, "--socket", cmp.Or(e.NodeSocket, e.host.AdminSocket()), "--fast-start", "--containerd-socket",
		containerd,
		"--snapshotter-socket", e.snapshotterSocket(), "--snapshotter-dir", e.SnapshotterDir(), "--storage-dir",
		e.host.dir,
	}
	if e.spec.OriginalLayers != "" {
		args = append(args, "--original-layers", string(e.spec.OriginalLayers))
	}

	nodeDir := e.host.dataDir()
	if e.Copies {
		nodeDir = ""
	}
	args = append(args, "--node-dir", nodeDir)

	if e.spec.CRI {
		args = append(args, "--engine-socket", containerd, "--hosts-dir", filepath.Join(e.host.dir, "ctd", "hosts-cri"))
	} else {
		args = append(args, "--engine-socket", filepath.Join(e.host.dir, "docker", "docker.sock"))
	}

	e.P2pengine, err = e.host.Start(ctx, Spec{
		Name: "p2pengine",
		Args: slices.Concat(e.enterMounts(), args),
		Ready: func(ctx context.Context) error {
			conn, err := new(net.Dialer).DialContext(ctx, "unix", e.snapshotterSocket())
			if err != nil {
				return err
			}
			return conn.Close()
		},
	})
	return err
}

// Purge runs p2pengine --purge, which is part of disabling fast start.
func (e *Engine) Purge(ctx context.Context) error {
	socket := e.Containerd.address
	if !e.spec.CRI {
		socket = e.Docker.Socket()
	}

	_, err := e.host.Run(ctx, Spec{Args: []string{
		e.spec.P2pengine, "--purge", "--engine-socket", socket, "--containerd-socket", e.Containerd.address,
		"--snapshotter-dir", e.SnapshotterDir(),
	}})
	return err
}

// SnapshotterDir returns the directory in which p2pengine stores layers. Mounts under it are not visible to the test
// process.
func (e *Engine) SnapshotterDir() string { return filepath.Join(e.host.dir, "layers") }

// MountedLayers returns the mount points of unpacked layers, as the engine sees them.
func (e *Engine) MountedLayers() ([]string, error) {
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/mounts", e.Containerd.PID()))
	if err != nil {
		return nil, err
	}

	var dirs []string
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if fields[2] == "erofs" && strings.HasPrefix(fields[1], e.SnapshotterDir()) {
			dirs = append(dirs, fields[1])
		}
	}
	return dirs, nil
}

func (e *Engine) snapshotterSocket() string { return filepath.Join(e.host.dir, "snapshotter.sock") }

func (e *Engine) startMounts(ctx context.Context) (err error) {
	run := filepath.Join(e.host.dir, "run") // containerd and its shims have sockets in /run
	if err := os.MkdirAll(run, 0o755); err != nil {
		return err
	}

	e.mounts, err = e.host.Start(ctx,
		Spec{Name: "mounts", Args: []string{"sh", "-c", mountsScript}, Binds: map[string]string{"/run": run}})
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return e.mounts.Poll(ctx, func(context.Context) error {
		if log := e.mounts.Log(); !strings.Contains(log, "ready") {
			return errors.New("the mount namespace is not ready: " + log)
		}
		return nil
	})
}

// enterMounts returns a command that runs its arguments in p2pengine's mount namespace.
func (e *Engine) enterMounts() []string {
	return []string{"nsenter", fmt.Sprintf("--mount=/proc/%d/ns/mnt", e.mounts.PID())}
}

// followMounts returns a command prefix that runs the engine in a new mount namespace that receives p2pengine's mounts.
// The engine cannot share p2pengine's namespace because it needs its own /proc.
func (e *Engine) followMounts() []string {
	// Unmount the engine's /proc first, so that nsenter can find e.mounts in the machine's /proc.
	return slices.Concat(
		[]string{"sh", "-c", `umount /proc && exec "$@"`, "sh"}, e.enterMounts(),
		[]string{"unshare", "--mount-proc", "--propagation", "slave"},
	)
}

// proxyPlugin returns the containerd settings that register p2pengine as a snapshotter.
func (e *Engine) proxyPlugin() string {
	if e.spec.P2pengine == "" {
		return ""
	}
	return fmt.Sprintf(`[proxy_plugins.%s]
  type = "snapshot"
  address = %q
[proxy_plugins.%[1]s.exports]
  root = %[3]q
`, engineconfig.Snapshotter, e.snapshotterSocket(), e.SnapshotterDir())
}

func (e *Engine) startCRI(ctx context.Context) (err error) {
	settings := e.proxyPlugin() + withoutDestinationPolicy
	if e.spec.P2pengine != "" {
		settings += fmt.Sprintf(`[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = %q
  disable_snapshot_annotations = false
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc] # without a runtime, containerd 2 ignores the table above
  runtime_type = "io.containerd.runc.v2"
`, engineconfig.Snapshotter)
	}

	e.Containerd, err = e.host.startCRI(ctx, map[string]string{"_default": defaultHostsTOML}, settings,
		e.followMounts())
	return err
}

func (e *Engine) startDocker(ctx context.Context) error {
	e.Containerd = &Containerd{host: e.host}
	file, err := e.Containerd.configure(withoutCRI + e.proxyPlugin())
	if err != nil {
		return err
	}

	config := map[string]any{
		"registry-mirrors": []string{"http://127.0.0.1:5000"},
		"containerd":       e.Containerd.address,
		"features":         map[string]bool{"containerd-snapshotter": true, "lazy-pull": e.spec.P2pengine != ""},
		"storage-driver":   "overlayfs",
		"cgroup-parent":    e.host.Cgroup(),
	}
	if e.spec.P2pengine != "" {
		config["storage-driver"] = engineconfig.Snapshotter
	}

	wrapper := append(e.followMounts(), "sh", "-c", dockerScript, "sh", file, e.Containerd.address, "env")
	wrapper = append(wrapper, e.spec.DockerEnv...)
	if e.Docker, err = e.host.startDockerd(ctx, config, wrapper); err != nil {
		return err
	}
	e.Containerd.Process = e.Docker.Process
	return nil
}
