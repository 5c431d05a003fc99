package engineconfig

import (
	"bytes"
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
)

const (
	fastStartRecord = "pullonce-fast-start-undo.json"

	containerdConfigPath = "/etc/containerd/config.toml"

	unitPath = "/etc/systemd/system/p2pengine.service"
	// dropInPath is the systemd drop-in that starts p2pengine with containerd. Unlike "systemctl enable", a drop-in can
	// be undone by restoring files.
	dropInPath = "/etc/systemd/system/containerd.service.d/pullonce.conf"
	dropInText = "# Written by p2pctl setup --fast-start.\n[Unit]\nWants=p2pengine.service\n"

	containerdSocket = "/run/containerd/containerd.sock"
	// managedContainerdSocket is the socket of dockerd's private containerd. dockerd starts that instance if the
	// system's containerd is not running.
	managedContainerdSocket = "/run/docker/containerd/containerd.sock"
)

// unitText is the systemd unit that starts p2pengine before the engine. The packaged unit starts it after the engine
// and must be replaced, because a drop-in cannot remove ordering dependencies.
//
//go:embed p2pengine.service
var unitText string

// A FastStart enables or disables the p2pengine snapshotter in Docker or containerd. Fast start depends on the mirror
// setup but has its own undo record. It must be undone before the mirror is removed.
type FastStart struct {
	Engine Engine // Engine.Reload restarts both p2pengine and the engine
	Root   string // the host's root directory, for all files outside of Engine.Dir
	// OriginalLayers sets p2pengine's --original-layers flag. The zero value leaves the flag unchanged.
	OriginalLayers OriginalLayers
}

// FastStart returns the FastStart for e. It returns false if the engine does not support snapshotters. It also returns
// false for an Engine created by HostsDir, which cannot edit config.toml.
func (e Engine) FastStart() (FastStart, bool) {
	if e.restart == "" {
		return FastStart{}, false
	}

	// This command serves both setup and undo. Restarting containerd also starts p2pengine while the drop-in exists,
	// but not after undo has removed it.
	e.Reload = "systemctl daemon-reload && systemctl stop p2pengine && systemctl reset-failed " +
		e.Name + " && " + e.restart +
		" && if systemctl --quiet is-enabled p2pengine; then systemctl start p2pengine; fi"
	e.record = fastStartRecord
	e.beforeUndo = nil
	return FastStart{Engine: e, Root: "/"}, true
}

func (f FastStart) isDocker() bool { return f.Engine.Name == "docker" }

func (f FastStart) path(name string) string { return filepath.Join(f.Root, name) }

// IsSetUp reports whether fast start has been applied and not undone.
func (f FastStart) IsSetUp() bool {
	_, err := os.Stat(f.Engine.recordPath())
	return err == nil
}

// CheckSupport returns an error if the kernel or the running engine does not support fast start.
func (f FastStart) CheckSupport(ctx context.Context) error {
	if err := f.checkKernel(); err != nil {
		return err
	}

	if !f.isDocker() {
		out, err := output(ctx, "containerd", "--version")
		return cmp.Or(err, checkVersion("containerd", string(out), 1, 7))
	}

	info, err := queryDocker(ctx, f.Engine)
	if err := cmp.Or(err, checkVersion("Docker", info.ServerVersion, 26, 0)); err != nil {
		return err
	}
	if info.isSnap() {
		return errSnap
	}

	if ping(ctx, f.path(managedContainerdSocket)) == nil {
		return errors.New("dockerd runs its own containerd, which cannot use the fast start snapshotter: " +
			"start containerd.service, then restart Docker")
	}
	if err := ping(ctx, f.path(containerdSocket)); err != nil {
		return fmt.Errorf("the system's containerd is not responding: %w", err)
	}

	return nil
}

// checkKernel returns an error if the kernel is too old or lacks EROFS. p2pengine detects other problems later, with a
// test mount.
func (f FastStart) checkKernel() error {
	raw, err := os.ReadFile(f.path("/proc/sys/kernel/osrelease"))
	release := strings.TrimSpace(string(raw))
	if err := cmp.Or(err, checkVersion("Linux", release, 5, 15)); err != nil {
		return err
	}

	loaded, _ := read(f.path("/proc/filesystems"))
	modules, _ := read(f.path("/lib/modules/" + release + "/modules.dep"))
	if !strings.Contains(loaded.Text, "\terofs\n") && !strings.Contains(modules.Text, "/erofs.ko") {
		return fmt.Errorf("kernel %s has no erofs module: install the extra modules package for this kernel", release)
	}
	return nil
}

var versionPattern = regexp.MustCompile(`(\d+)\.(\d+)`)

// checkVersion returns an error if the first version number in text is older than major.minor. It returns nil if text
// contains no version.
func checkVersion(program, text string, major, minor int) error {
	found := versionPattern.FindStringSubmatch(text)
	if found == nil {
		return nil
	}

	gotMajor, _ := strconv.Atoi(found[1])
	gotMinor, _ := strconv.Atoi(found[2])
	if slices.Compare([]int{gotMajor, gotMinor}, []int{major, minor}) < 0 {
		return fmt.Errorf("%s %s is too old: fast start needs %d.%d or later", program, found[0], major, minor)
	}
	return nil
}

// ping returns nil if a gRPC server responds on socket, even with an error.
func ping(ctx context.Context, socket string) error {
	return callSocket(ctx, socket, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
		return err
	})
}

// Plan returns the changes that enable fast start, or none if the files are already up to date. It writes nothing.
func (f FastStart) Plan() ([]Change, error) {
	configPath := f.path(containerdConfigPath)
	flags := criFlags
	edits := map[string]func(string) (string, error){}

	editConfig := func(text string) (string, error) {
		return withDefaultSnapshotter(text, filepath.Dir(configPath), CanMapIDs(f.Root))
	}
	if f.isDocker() {
		editConfig = withProxyPlugin
		flags = "--engine-socket=/run/docker.sock"
		edits[filepath.Join(f.Engine.Dir, daemonFile)] = withStorageDriver
	}
	edits[configPath] = func(text string) (string, error) {
		return editConfig(cmp.Or(text, emptyContainerdConfig+"\n"))
	}

	edits[f.path(dropInPath)] = func(string) (string, error) { return dropInText, nil }
	edits[f.path(unitPath)] = func(text string) (string, error) {
		if text != "" && !f.IsSetUp() {
			return "", errors.New(
				"the file already exists: if another engine uses fast start, undo that setup first; " +
					"otherwise, move your settings to a systemd drop-in and remove the file")
		}
		// Keep a unit written by an older release, because updating it is not worth an engine restart.
		return f.withOriginalLayers(cmp.Or(text, strings.Replace(unitText, "ENGINE_FLAGS", flags, 1))), nil
	}

	var changes []Change
	for _, path := range slices.Sorted(maps.Keys(edits)) {
		c, err := edit(path, edits[path])
		if err != nil {
			return nil, err
		}
		if c.Before != c.After {
			changes = append(changes, c)
		}
	}
	return changes, nil
}

var fastStartFlags = regexp.MustCompile(`(?m)^(ExecStart=\S+ --fast-start)( --original-layers=\w+)?`)

// withOriginalLayers sets the --original-layers flag in p2pengine's unit, unless f.OriginalLayers is empty.
func (f FastStart) withOriginalLayers(unit string) string {
	if f.OriginalLayers == "" {
		return unit
	}
	return fastStartFlags.ReplaceAllString(unit, "$1 --original-layers="+string(f.OriginalLayers))
}

// Check returns nil if the snapshotter responds, and the running engine is configured to use it.
func (f FastStart) Check(ctx context.Context) error {
	if err := ping(ctx, f.path(SnapshotterSocket)); err != nil {
		return fmt.Errorf("p2pengine's snapshotter is not responding: %w", err)
	}

	if f.isDocker() {
		info, err := queryDocker(ctx, f.Engine)
		if err == nil && info.Driver != Snapshotter {
			return fmt.Errorf("the storage driver that Docker reports is %q, not the fast start "+
				"snapshotter", info.Driver)
		}
		return err
	}

	return f.checkCRI(ctx)
}

// Apply writes the changes from Plan, restarts p2pengine and the engine, and waits for Check to succeed. On failure, it
// restores the files and restarts both services again. If there are no changes, it only runs Check.
func (f FastStart) Apply(ctx context.Context, changes []Change) error {
	if len(changes) == 0 {
		return f.Check(ctx)
	}

	if f.isDocker() {
		info, err := queryDocker(ctx, f.Engine)
		if err != nil {
			return err
		}
		if info.ContainersRunning > 0 {
			return errors.New("containers are running, and Docker will not be able to restart them after the storage " +
				"driver changes: stop them first")
		}
	} else if !f.IsSetUp() {
		if err := f.checkImagesAreComplete(ctx); err != nil {
			return err
		}
	}

	return f.Engine.apply(ctx, changes, f.Check)
}

// PlanUndo returns the changes that remove the snapshotter from the engine's files and restore the values that Apply
// replaced. All other settings are preserved.
func (f FastStart) PlanUndo() (changes []Change, err error) {
	r, _, err := f.Engine.readRecord()
	if err != nil {
		return nil, err
	}

	for _, path := range slices.Sorted(maps.Keys(r.Originals)) {
		original := r.Originals[path].Text
		more, err := r.revert(func(text string) (string, error) {
			switch {
			case text == "":
				return "", nil
			case filepath.Base(path) == daemonFile:
				return withoutStorageDriver(text, original)
			case path != f.path(containerdConfigPath):
				return original, nil // setup wrote the entire unit and drop-in
			case f.isDocker():
				return withoutSnapshotter(text, original)
			}
			return withoutDefaultSnapshotter(text, original)
		}, path)
		if err != nil {
			return nil, err
		}
		changes = append(changes, more...)
	}

	return changes, nil
}

// Undo deletes the snapshotter's containers and layers, writes the changes from PlanUndo, and restarts p2pengine and
// the engine. It fails if a running container uses the snapshotter. Fast start is turned off even if the deletion
// fails.
func (f FastStart) Undo(ctx context.Context, changes []Change) error {
	mounts, err := read(f.path("/proc/self/mounts"))
	if err != nil {
		return err
	}
	if len(changes) > 0 && strings.Contains(mounts.Text, "upperdir="+SnapshotterDir+"/") {
		return errors.New(
			"containers are running with fast start and cannot be restarted after fast start is turned off: stop the " +
				"containers first")
	}

	if len(changes) == 0 {
		return f.Engine.Undo(ctx, changes)
	}

	if !f.isDocker() {
		if err := f.releaseCRI(ctx); err != nil {
			return err
		}
	}

	purgeErr := f.purge(ctx)
	if err := f.Engine.Undo(ctx, changes); err != nil {
		return errors.Join(err, purgeErr)
	}
	if purgeErr != nil {
		return fmt.Errorf("fast start is off, but its layers could not be deleted from %s "+
			"(to retry, turn fast start on and off again): %w",
			SnapshotterDir, purgeErr)
	}

	return f.removeEmptyStore()
}

// purge deletes all snapshots through containerd and the running snapshotter, so that both update their metadata.
func (f FastStart) purge(ctx context.Context) error {
	args := []string{"--purge"}
	if f.isDocker() {
		args = append(args, "--engine-socket=/run/docker.sock")
	}
	if out, err := exec.CommandContext(ctx, f.path("/usr/bin/p2pengine"), args...).CombinedOutput(); err != nil {
		return fmt.Errorf("p2pengine --purge: %w: %s", err, bytes.TrimSpace(out))
	}
	return nil
}

// removeEmptyStore removes the files that remain in SnapshotterDir after a purge. It does not recurse, so it cannot
// follow a mount or symlink. The directory itself is kept, because it may be a mount point.
func (f FastStart) removeEmptyStore() error {
	dir := f.path(SnapshotterDir)
	if err := syscall.Rmdir(filepath.Join(dir, "snapshots")); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("fast start is off, but %s/snapshots could not be removed: %w", SnapshotterDir, err)
	}
	for _, name := range []string{"metadata.db", "farm", "purged", "incoming"} {
		_ = os.Remove(filepath.Join(dir, name)) // leftovers take only a few kB
	}
	return nil
}

// Effects describes the consequences of Apply, for display to the operator.
func (f FastStart) Effects() []string {
	const trust = "This host will trust the farm's servers to provide the correct image contents, " +
		"because it cannot verify unpacked layers against the image digest."

	if f.isDocker() {
		originals := "Pulls will also wait for the original layers to download, because docker save and docker push " +
			"need those layers."
		if f.OriginalLayers == SkipOriginals {
			originals = "Warning: without the original layers, \"docker save\" writes incomplete archives without " +
				"reporting an error, \"docker push\" fails, and the output of \"docker images\" may omit pulled images."
		}

		images := "Docker will switch storage drivers. You must pull your images and create your containers again. " +
			"Existing images and containers remain on disk and become available again if you turn fast start off " +
			"with --undo."
		if f.IsSetUp() {
			images = "Before you save or push an image that was pulled with --original-layers=skip, " +
				"remove it and pull it again."
		}

		return []string{
			"p2pengine, containerd and Docker will restart, in that order.",
			images,
			"Docker will depend on p2pengine to start containers.",
			trust,
			originals,
			"Each mounted layer has its own device and inode numbers, so running \"du -x\" in a container will skip " +
				"the files in those layers.",
			"If hard-linked files in two layers of an image have the same inode number, old 32-bit programs and the " +
				"Dockerfile instruction \"COPY --link\" will fail with that image.",
		}
	}

	return []string{
		"p2pengine and containerd will restart, in that order. Containers keep running, and images are preserved.",
		"All new containers will use fast start. containerd will need p2pengine to pull images and start containers.",
		trust,
	}
}

// UndoEffects describes the consequences of Undo, for display to the operator.
func (f FastStart) UndoEffects() []string {
	const data = "All containers and layers in " + SnapshotterDir + " will be deleted. Volumes are preserved."
	if f.isDocker() {
		return []string{
			"containerd and Docker will restart. " +
				"The images and containers that you had before enabling fast start will be available again.",
			data,
			"Any images and build cache entries that were stored while fast start was on will also be deleted. Push " +
				"or save any locally built images first.",
		}
	}

	return []string{"containerd will restart. Images that were pulled without their original layers will " +
		"be removed.", data}
}
