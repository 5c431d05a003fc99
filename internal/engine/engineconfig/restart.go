package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
)

// A Restart describes a Docker restart that replaces a reload. The zero value means that no restart is needed.
type Restart struct {
	// Effects explains the reason for the restart and its consequences, one sentence each.
	Effects []string
	// NeedsConsent indicates that Docker has containers or belongs to a swarm. Stopped containers count too, because
	// their restart policy may start them.
	NeedsConsent bool
}

// hasReloadBug reports whether a reload corrupts the IP addresses in dockerd's configuration, which breaks "dns" and
// "host-gateway" for new containers. See https://github.com/moby/moby/issues/52056.
func (i dockerInfo) hasReloadBug() bool { return i.isAtLeast(29, 0) && !i.isAtLeast(29, 3) }

func (e Engine) usesDefaultDockerReload() bool { return e.queryDocker != nil && !e.HasCustomReload }

// PlanRestart returns the Engine on which to call Apply with these changes. On Docker versions that cannot reload
// safely, that Engine restarts Docker if necessary, including for a rollback. Other engines are returned unchanged.
func (e Engine) PlanRestart(ctx context.Context, m Mirror, changes []Change) (Engine, Restart, error) {
	if !e.usesDefaultDockerReload() {
		return e, Restart{}, nil
	}
	info, err := e.queryDocker(ctx)
	if err != nil || !info.hasReloadBug() {
		return e, Restart{}, err
	}
	isLoaded := m.skipsDockerHub || startsWith(info.RegistryConfig.Mirrors, m)
	if isLoaded && !needReload(changes) {
		e.Reload = "true" // Apply still retries a failed test pull, but must not reload Docker first.
		return e, Restart{}, nil
	}
	return e.withRestart(ctx, info)
}

// PlanUndoRestart is like PlanRestart, but returns the Engine on which to call Undo. Docker need not be running.
func (e Engine) PlanUndoRestart(ctx context.Context, changes []Change) (Engine, Restart, error) {
	if !e.usesDefaultDockerReload() || !needReload(changes) {
		return e, Restart{}, nil
	}
	if !isActive(ctx, "docker.service") { // A query would start Docker through socket activation.
		return e, Restart{}, nil
	}
	if info, err := e.queryDocker(ctx); err == nil && info.hasReloadBug() {
		return e.withRestart(ctx, info)
	}
	return e, Restart{}, nil
}

func (e Engine) withRestart(ctx context.Context, info dockerInfo) (Engine, Restart, error) {
	// Docker survives a reload with an invalid file, but would not come back from a restart, even after a rollback.
	if path := filepath.Join(e.Dir, daemonFile); exists(path) {
		_, err := output(ctx, "dockerd", "--validate", "--config-file", path)
		if err != nil && !errors.Is(err, exec.ErrNotFound) {
			return e, Restart{}, fmt.Errorf("docker needs a restart, but its configuration is invalid: %w", err)
		}
	}
	e.Reload = "systemctl reset-failed docker && systemctl restart docker"
	e.beforeUndo = nil // Unlike a reload, a restart clears the mirrors when the key is missing.

	reason := "Reloading Docker " + info.ServerVersion + " would break new containers because of a bug that is fixed " +
		"in Docker 29.3.0."
	isInSwarm := info.Swarm.LocalNodeState != "" && info.Swarm.LocalNodeState != "inactive"
	return e, Restart{
		Effects:      append([]string{reason}, info.restartEffects()...),
		NeedsConsent: info.Containers > 0 || isInSwarm,
	}, nil
}
