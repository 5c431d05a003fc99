package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

const dockerUnit = "docker.service"

// A Restart describes a Docker restart that is needed because reloading is unsafe. The zero value means that no restart
// is needed.
type Restart struct {
	// Effects describes the reason for the restart and its consequences, for display to the operator.
	Effects []string
	// NeedsConsent indicates that the operator must confirm the restart, because Docker may have containers or belong
	// to a swarm. Stopped containers also count, because a restart policy may start them.
	NeedsConsent bool
}

// hasReloadBug reports whether this Docker version corrupts the IP addresses in its configuration on reload. The bug
// breaks "dns" and "host-gateway" for new containers. See https://github.com/moby/moby/issues/52056.
func (i dockerInfo) hasReloadBug() bool { return i.isAtLeast(29, 0) && !i.isAtLeast(29, 3) }

func (e Engine) usesDefaultDockerReload() bool { return e.queryDocker != nil && !e.HasCustomReload }

// PlanRestart determines whether the changes require a Docker restart, because some Docker versions cannot reload
// safely. The caller must call Apply on the returned Engine, which restarts Docker when needed, including during a
// rollback. Engines other than Docker are returned unchanged.
func (e Engine) PlanRestart(ctx context.Context, m Mirror, changes []Change) (Engine, Restart, error) {
	if !e.usesDefaultDockerReload() {
		return e, Restart{}, nil
	}

	info, err := e.queryDocker(ctx, e)
	if err != nil || !info.hasReloadBug() {
		return e, Restart{}, err
	}

	isLoaded := m.skipsDockerHub || startsWith(info.RegistryConfig.Mirrors, m)
	if isLoaded && !needReload(changes) {
		e.Reload = "true" // Use a no-op command, so that Apply retries test pulls without reloading Docker.
		return e, Restart{}, nil
	}

	return e.withRestart(ctx, info)
}

// PlanUndoRestart is like PlanRestart, but returns the Engine on which to call Undo. If Docker is stopped, that Engine
// neither queries nor reloads it, because docker.socket would start it with the old files.
func (e Engine) PlanUndoRestart(ctx context.Context, changes []Change) (Engine, Restart, error) {
	if !e.usesDefaultDockerReload() || !needReload(changes) {
		return e, Restart{}, nil
	}

	if e.isDockerStopped(ctx) {
		e.Reload = ""
		e.beforeUndo = nil
	}
	if !isDockerServiceRunning(ctx) { // systemd does not run dockerd, so it cannot restart it
		return e, Restart{}, nil
	}

	if info, err := e.queryDocker(ctx, e); err == nil && info.hasReloadBug() {
		return e.withRestart(ctx, info)
	}
	return e, Restart{}, nil
}

// isDockerServiceRunning reports whether docker.service is running or starting. A masked unit has no state, but may
// still be active.
func isDockerServiceRunning(ctx context.Context) bool {
	state := unitState(ctx, dockerUnit)
	return (state != "" && !isStopped(state)) || isActive(ctx, dockerUnit)
}

// isDockerStopped reports whether dockerd is known not to be running. A query would then start it through
// docker.socket.
func (e Engine) isDockerStopped(ctx context.Context) bool {
	return isStopped(unitState(ctx, dockerUnit)) && !e.hasDockerProcess()
}

// hasDockerProcess reports whether the process in dockerd's PID file exists. It detects a dockerd that was started
// manually, without connecting to its socket.
func (e Engine) hasDockerProcess() bool {
	file, _ := read(filepath.Join(filepath.Dir(e.Socket), "docker.pid"))
	pid := strings.TrimSpace(file.Text)
	return pid != "" && filestat.Exists("/proc/"+pid)
}

// WithDockerReload extends the changes from PlanUndo if a running Docker still uses the node although daemon.json no
// longer lists it. It prepends a change that leaves daemon.json as it is, which makes Undo clear Docker's mirrors
// before it removes hosts.toml. Call it before PlanUndoRestart.
func (e Engine) WithDockerReload(ctx context.Context, changes []Change) ([]Change, error) {
	if e.queryDocker == nil || needReload(changes) {
		return changes, nil
	}

	r, _, err := e.readRecord()
	if err != nil || len(r.Mirrors) == 0 || !isDockerServiceRunning(ctx) { // a query would start a stopped Docker
		return changes, err
	}

	info, err := e.queryDocker(ctx, e)
	listsNode := err == nil && slices.ContainsFunc(info.RegistryConfig.Mirrors, r.isNode)
	if !listsNode || info.hasMirrorFlag() { // neither a reload nor a restart overrides the flag
		return changes, ctx.Err()
	}

	path := filepath.Join(e.Dir, daemonFile)
	file, err := read(path)
	return append([]Change{{Path: path, Before: file, After: file}}, changes...), err
}

func (e Engine) withRestart(ctx context.Context, info dockerInfo) (Engine, Restart, error) {
	// Validate daemon.json first. A reload tolerates an invalid file, but a restart would leave Docker down, even after
	// a rollback.
	if path := filepath.Join(e.Dir, daemonFile); filestat.Exists(path) {
		_, err := output(ctx, "dockerd", "--validate", "--config-file", path)
		if err != nil && !errors.Is(err, exec.ErrNotFound) {
			return e, Restart{}, fmt.Errorf("docker needs a restart, but its configuration is invalid: %w", err)
		}
	}

	e.Reload = "systemctl reset-failed docker && systemctl restart docker"
	e.beforeUndo = nil // unlike a reload, a restart clears the mirrors without this hook

	reason := "Reloading Docker " + info.ServerVersion + " would break new containers because of a bug that is fixed " +
		"in Docker 29.3.0."
	isInSwarm := info.Swarm.LocalNodeState != "" && info.Swarm.LocalNodeState != "inactive"
	return e, Restart{
		Effects:      append([]string{reason}, info.restartEffects()...),
		NeedsConsent: info.Containers > 0 || isInSwarm || info.mayBeOtherDaemon,
	}, nil
}
