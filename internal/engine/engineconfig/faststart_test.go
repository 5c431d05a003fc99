package engineconfig

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"
)

const (
	configFile = "/etc/containerd/config.toml"
	dockerFile = "/etc/docker/daemon.json"

	proxyPlugin = `
[proxy_plugins.pullonce]
  address = "/run/p2pengine/snapshotter.sock"
  type = "snapshot"

[proxy_plugins.pullonce.exports]
  root = "/var/lib/p2pengine"
`
)

// newFakeHost creates a temporary root directory with the given files, and returns the named engine and its FastStart.
// Reloading is disabled for both.
func newFakeHost(t *testing.T, name string, files map[string]string) (Engine, FastStart) {
	t.Helper()
	e, _ := engineWith(t, name, "unused", "")
	root := t.TempDir()
	e.Dir = filepath.Join(root, "etc", name)

	f, _ := e.FastStart()
	f.Root = root
	f.Engine.Reload = ""
	setPurgeScript(t, f, "true")

	for path, text := range files {
		must(t, Change{Path: f.path(path), After: Content{text, true}}.write())
	}
	must(t, os.WriteFile(f.path("ctr"), []byte(ctrScript), 0o755))
	t.Setenv("PATH", root+":"+os.Getenv("PATH"))
	return e, f
}

// ctrScript is a fake ctr command. It prints the file in its directory that is named after the subcommand, and records
// the arguments of "images delete" in the file "deleted".
const ctrScript = `#!/bin/sh
cd "${0%/*}" && shift 4
case "$1 $2" in
"images delete") echo "$@" >deleted ;;
*) [ ! -e "$1" ] || cat "$1" ;;
esac`

// setPurgeScript installs a fake p2pengine that runs the given shell script.
func setPurgeScript(t *testing.T, f FastStart, script string) {
	t.Helper()
	program := f.path("/usr/bin/p2pengine")
	must(t, Change{Path: program, After: Content{"#!/bin/sh\n" + script, true}}.write())
	must(t, os.Chmod(program, 0o755))
}

// enableFastStart writes the fast start configuration. Unlike Apply, it does not need a running engine.
func enableFastStart(t *testing.T, f FastStart) {
	t.Helper()
	changes, err := f.Plan()
	must(t, err)
	must(t, f.Engine.apply(t.Context(), changes, func(context.Context) error { return nil }))
}

func disableFastStart(ctx context.Context, f FastStart) error {
	changes, err := f.PlanUndo()
	if err != nil {
		return err
	}
	return f.Undo(ctx, changes)
}

// Enabling fast start preserves unrelated settings, and Undo restores the original files.
func TestFastStartSetupAndUndo(t *testing.T) {
	const (
		v2 = `version = 2
[plugins."io.containerd.grpc.v1.cri".containerd]
  default_runtime_name = "crun"
  snapshotter = "native"
  disable_snapshot_annotations = true # note
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.crun]
  runtime_type = "other"
  pod_annotations = ["a"]
  options = {SystemdCgroup = true}
`
		v2Settings = `
[plugins."io.containerd.grpc.v1.cri".containerd]
  disable_snapshot_annotations = false
  snapshotter = "pullonce"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
`
		v3Settings = `
[plugins."io.containerd.cri.v1.images"]
  disable_snapshot_annotations = false
  snapshotter = "pullonce"
`
	)
	criPlugin := strings.Replace(proxyPlugin, "  address", "  capabilities = [\"remap-ids\"]\n  address", 1)
	v2After := strings.NewReplacer("true # note", "false # note", `"native"`, `"pullonce"`).Replace(v2)

	for _, c := range []struct{ engine, file, before, after string }{
		{
			"docker", dockerFile, "{}",
			"{\n  \"features\": {\"containerd-snapshotter\":true,\"lazy-pull\":true},\n" +
				"  \"storage-driver\": \"pullonce\"\n}",
		},
		{
			"docker", dockerFile, `{"features": {"cdi":true}, "z": 1e3, "storage-driver": "zfs"}`,
			`{"features": {"cdi":true,"containerd-snapshotter":true,"lazy-pull":true}, ` +
				`"z": 1e3, "storage-driver": "pullonce"}`,
		},
		{"docker", configFile, "disabled_plugins = ['cri']\n", "disabled_plugins = ['cri']\n" + proxyPlugin},
		{"containerd", configFile, v2, v2After + criPlugin},
		{"containerd", configFile, "version = 2\n", "version = 2\n" + criPlugin + v2Settings},
		{"containerd", configFile, "version = 3\n", "version = 3\n" + criPlugin + v3Settings},
	} {
		_, f := newFakeHost(t, c.engine, map[string]string{c.file: c.before})
		enableFastStart(t, f)
		if got, _ := read(f.path(c.file)); got.Text != c.after {
			t.Errorf("enabling fast start changed\n%s\nto\n%s\nwant\n%s", c.before, got.Text, c.after)
		}

		if again, err := f.Plan(); len(again) > 0 || err != nil {
			t.Errorf("second Plan = %v, %v; want no change", again, err)
		}

		must(t, disableFastStart(t.Context(), f))
		if got, _ := read(f.path(c.file)); got != (Content{c.before, true}) {
			t.Errorf("file after Undo = %v; want %q", got, c.before)
		}
		for _, path := range []string{f.path(unitPath), f.path(dropInPath), f.Engine.recordPath()} {
			if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("Stat(%s) after Undo = %v; want os.ErrNotExist", path, err)
			}
		}
	}
}

func TestFastStartConfigMatchesDocs(t *testing.T) {
	page, err := os.ReadFile("../../../docs/containerd.md")
	must(t, err)
	guide := regexp.MustCompile("(?s)```toml\n(version = 3\n.*?)```").FindStringSubmatch(string(page))[1]
	oldKernelGuide := regexp.MustCompile(`.*only with Linux 5.19.*`).ReplaceAllString(guide, "")

	for kernel, text := range map[string]string{"5.19.0": guide, "5.15.0": oldKernelGuide} {
		_, f := newFakeHost(t, "containerd", map[string]string{
			configFile:                   "version = 3\n",
			"/proc/sys/kernel/osrelease": kernel,
		})
		enableFastStart(t, f)

		var got, want table
		_, err := toml.DecodeFile(f.path(configFile), &got)
		must(t, errors.Join(err, toml.Unmarshal([]byte(text), &want)))
		if !reflect.DeepEqual(got, want) {
			t.Errorf("containerd configuration on Linux %s = %v; want %v, as in docs/containerd.md", kernel, got, want)
		}
	}
}

// On containerd, Undo fails while any pod exists. Once the pods are removed, it deletes images with missing layers.
func TestFastStartUndoDeletesIncompleteImages(t *testing.T) {
	const images = `REF TYPE DIGEST STATUS SIZE UNPACKED
docker.io/team/web:1 manifest sha256:1 incomplete (1/3) 1 KiB/2 MiB false
localhost/pause:1 manifest sha256:2 complete (2/2) 1 MiB/1 MiB false
sha256:3 manifest sha256:1 incomplete (1/3) 1 KiB/2 MiB false
`
	_, f := newFakeHost(t, "containerd", map[string]string{"containers": "5f3a9c01\n", "images": images})
	enableFastStart(t, f)

	if err := disableFastStart(t.Context(), f); err == nil || !strings.Contains(err.Error(), "crictl rmp") {
		t.Errorf("Undo with a stopped pod = %v; want an error that suggests crictl rmp", err)
	}

	must(t, os.Remove(f.path("containers")))
	must(t, disableFastStart(t.Context(), f))
	if got, _ := read(f.path("deleted")); got.Text != "images delete --sync docker.io/team/web:1 sha256:3\n" {
		t.Errorf("Undo ran ctr %q; want a command that deletes the two incomplete images", got.Text)
	}
}

func TestFastStartRejectsIncompleteImages(t *testing.T) {
	const images = "docker.io/team/web:1 manifest sha256:1 incomplete (1/3) 1 KiB/2 MiB true\n"
	_, f := newFakeHost(t, "containerd", map[string]string{"images": images})
	changes, err := f.Plan()
	must(t, err)

	if err := f.Apply(t.Context(), changes); err == nil || !strings.Contains(err.Error(), "team/web:1") {
		t.Errorf("Apply = %v; want an error that mentions the incomplete image team/web:1", err)
	}
}

func TestSnapshotterIsIdentifiedByDirectory(t *testing.T) {
	for dir, want := range map[string]bool{
		"/var/lib/containerd/io.containerd.snapshotter.v1.overlayfs": true,
		"/var/lib/containerd/io.containerd.snapshotter.v1.pullonce":  false,
		SnapshotterDir: false,
	} {
		if got := IsOtherSnapshotter(dir); got != want {
			t.Errorf("IsOtherSnapshotter(%s) = %v; want %v", dir, got, want)
		}
	}
}

func TestFastStartRejectsIncompatibleConfig(t *testing.T) {
	for _, c := range []struct{ engine, file, text, want string }{
		{"docker", dockerFile, `{"features": 1}`, "features"},
		{"docker", unitPath, "[Service]", "move your settings to a systemd drop-in"},
		{"containerd", configFile, "[plugins.cri]", "version 2"},
		{
			"containerd", configFile, "version = 3\n[plugins.'io.containerd.cri.v1.images']\n" +
				"discard_unpacked_layers = true", "original layers",
		},
		{"containerd", "/etc/containerd/conf.d/gpu.toml", "[plugins.'io.containerd.cri.v1.images']", "imported file"},
		{
			"containerd", configFile,
			"version = 3\n[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.kata]\nsnapshotter = 'devmapper'",
			"handler kata",
		},
		{
			"containerd", configFile,
			"version = 3\n[plugins.'io.containerd.cri.v1.images'.runtime_platforms.kata]\nsnapshotter = 'devmapper'",
			"handler kata",
		},
	} {
		_, f := newFakeHost(t, c.engine, map[string]string{c.file: c.text})
		if _, err := f.Plan(); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("Plan with %s %q = %v; want an error containing %q", c.file, c.text, err, c.want)
		}
	}
}

// Containers must be stopped before fast start is disabled, and fast start must be disabled before the mirror is
// removed.
func TestFastStartUndoRejectsUnsafeOrderOfSteps(t *testing.T) {
	const mounts = "/proc/self/mounts"
	e, f := newFakeHost(t, "docker",
		map[string]string{mounts: "overlay /a overlay rw,upperdir=/var/lib/p2pengine/snapshots/2/fs 0 0\n"})
	apply(t, e, mirror)
	enableFastStart(t, f)

	if _, err := e.PlanUndo(); err == nil || !strings.Contains(err.Error(), "--fast-start --undo first") {
		t.Errorf("PlanUndo for the mirror with fast start enabled = %v; want advice to undo fast start first", err)
	}

	err := disableFastStart(t.Context(), f)
	if err == nil || !strings.Contains(err.Error(), "containers are running") || !f.IsSetUp() {
		t.Errorf("Undo with a running container = %v; want advice to stop it, with fast start still enabled", err)
	}

	must(t, os.Remove(f.path(mounts)))
	must(t, disableFastStart(t.Context(), f))
	if changes, err := e.PlanUndo(); len(changes) == 0 {
		t.Errorf("PlanUndo after disabling fast start = no changes, %v; want changes that remove the mirror", err)
	}
}

func TestCheckSupportReportsUnmetRequirement(t *testing.T) {
	const builtIn, module = "/proc/filesystems", "/lib/modules/6.1.0/modules.dep"
	for _, c := range []struct{ engine, output, kernel, file, want string }{
		{"containerd", "containerd github.com/containerd/containerd/v2 v2.0.1", "5.15.0-1", builtIn, ""},
		{"containerd", "containerd github.com/containerd/containerd 1.7.24~ds1", "6.1.0", module, ""},
		{
			"containerd", "containerd github.com/containerd/containerd 1.6.20~ds1", "6.1.0", module,
			"containerd 1.6 is too old",
		},
		{"containerd", "", "5.4.0", builtIn, "Linux 5.4 is too old"},
		{"containerd", "", "6.2.0", module, "no erofs module"},
		{"docker", `{"ServerVersion": "20.10.24"}`, "6.1.0", builtIn, "Docker 20.10 is too old"},
		{"docker", `{"ServerVersion": "26.1.5"}`, "6.1.0", builtIn, "system's containerd is not responding"},
	} {
		_, f := newFakeHost(t, c.engine, map[string]string{
			"/proc/sys/kernel/osrelease": c.kernel + "\n",
			c.file:                       "\terofs\nkernel/fs/erofs/erofs.ko.xz:\n",
			c.engine:                     "#!/bin/sh\necho '" + c.output + "'",
		})
		must(t, os.Chmod(f.path(c.engine), 0o755))
		t.Setenv("PATH", f.Root)

		err := f.CheckSupport(t.Context())
		if (err == nil) != (c.want == "") {
			t.Errorf("CheckSupport with Linux %s and engine version output %q = %v; want error text %q",
				c.kernel, c.output, err, c.want)
		} else if err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("CheckSupport = %v; want an error containing %q", err, c.want)
		}
	}
}

func TestFastStartKeepsOriginalLayersFlagWhenSetupReruns(t *testing.T) {
	_, f := newFakeHost(t, "docker", nil)
	for _, c := range []struct {
		set  OriginalLayers
		want string
	}{
		{"", "--fast-start --engine"},
		{SkipOriginals, "--fast-start --original-layers=skip --engine"},
		{"", "--fast-start --original-layers=skip --engine"},
		{KeepOriginals, "--fast-start --original-layers=keep --engine"},
	} {
		f.OriginalLayers = c.set
		enableFastStart(t, f)

		if unit, _ := read(f.path(unitPath)); !strings.Contains(unit.Text, c.want) {
			t.Errorf("with OriginalLayers %q, the systemd unit does not contain %q:\n%s", c.set, c.want, unit.Text)
		}
		if warns := strings.Contains(strings.Join(f.Effects(), " "), "Warning"); warns != (c.set == SkipOriginals) {
			t.Errorf("with OriginalLayers %q, setup describes its effects as %q; want a warning only for SkipOriginals",
				c.set, f.Effects())
		}
	}
}

// If p2pengine fails, Undo still disables fast start, but does not delete the snapshotter's data.
func TestFastStartUndoKeepsDataIfPurgeFails(t *testing.T) {
	const database = SnapshotterDir + "/metadata.db"
	_, f := newFakeHost(t, "docker", map[string]string{database: "x"})
	must(t, os.Mkdir(f.path(SnapshotterDir+"/snapshots"), 0o700))
	enableFastStart(t, f)

	setPurgeScript(t, f, "echo no answer; false")
	err := disableFastStart(t.Context(), f)
	if err == nil || !strings.Contains(err.Error(), "no answer") || f.IsSetUp() {
		t.Errorf("Undo returned %v, fast start enabled = %t; want the purge error and fast start disabled",
			err, f.IsSetUp())
	}
	if _, err := os.Stat(f.path(database)); err != nil {
		t.Errorf("Stat(metadata.db) after a failed purge = %v; want nil", err)
	}
}
