package engineconfig_test

import (
	"io/fs"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// LacksMirror returns true only if an engine is running and no configuration file lists the node as a mirror.
func TestLacksMirrorDetectsUnconfiguredEngine(t *testing.T) {
	withMirror := &fstest.MapFile{Data: []byte(`{"registry-mirrors": ["http://127.0.0.1:5000"]}`)}
	for name, c := range map[string]struct {
		host fstest.MapFS
		want bool
	}{
		"no running engine": {fstest.MapFS{"etc/docker/daemon.json": {}}, false},
		"no configuration":  {fstest.MapFS{"run/docker.sock": {}}, true},
		"undo record only":  {fstest.MapFS{"run/docker.sock": {}, "etc/docker/pullonce-undo.json": withMirror}, true},
		"Docker configured": {
			fstest.MapFS{
				"run/docker.sock":                {},
				"run/containerd/containerd.sock": {},
				"etc/docker/daemon.json":         withMirror,
			},
			false,
		},
		"containerd configured": {
			fstest.MapFS{
				"run/containerd/containerd.sock":             {},
				"etc/containerd/certs.d/_default/hosts.toml": withMirror,
			},
			false,
		},
	} {
		if got := engineconfig.LacksMirror(c.host, "5000"); got != c.want {
			t.Errorf("%s: LacksMirror = %v; want %v", name, got, c.want)
		}
	}
}

// unreadableFile is a file system that denies access to one path.
type unreadableFile struct {
	fs.FS
	path string
}

func (u unreadableFile) Open(path string) (fs.File, error) {
	if path == u.path {
		return nil, fs.ErrPermission
	}
	return u.FS.Open(path)
}

// LacksMirror assumes that an unreadable configuration file lists the mirror. It ignores Docker's private key file.
func TestLacksMirrorAssumesUnreadableConfigHasMirror(t *testing.T) {
	for path, want := range map[string]bool{
		"etc/docker/key.json":        true,
		"etc/docker/daemon.json":     false,
		"etc/containerd/config.toml": false,
	} {
		host := unreadableFile{fstest.MapFS{"run/docker.sock": {}, path: {}}, path}
		if got := engineconfig.LacksMirror(host, "5000"); got != want {
			t.Errorf("LacksMirror with an unreadable %s = %v; want %v", path, got, want)
		}
	}
}

func TestLacksMirrorIgnoresInsecureRegistries(t *testing.T) {
	for _, path := range []string{"etc/docker/daemon.json", "var/snap/docker/current/config/daemon.json"} {
		for text, want := range map[string]bool{
			`{"insecure-registries": ["registry.corp:5000"]}`: true,
			`{"registry-mirrors": ["http://localhost:5000"]}`: false,
		} {
			host := fstest.MapFS{"run/docker.sock": {}, path: {Data: []byte(text)}}
			if got := engineconfig.LacksMirror(host, "5000"); got != want {
				t.Errorf("LacksMirror with %s in %s = %v; want %v", text, path, got, want)
			}
		}
	}
}

func TestOverwriteDetectionForHostsFiles(t *testing.T) {
	const docker, quay = "etc/containerd/certs.d/docker.io/hosts.toml", "etc/containerd/certs.d/quay.io/hosts.toml"
	const record = "etc/containerd/pullonce-undo.json"
	withMirror := &fstest.MapFile{Data: []byte(`[host."http://127.0.0.1:5000"]`)}
	empty := &fstest.MapFile{}
	registries := []string{"docker.io", "quay.io"}

	for name, c := range map[string]struct {
		host          fstest.MapFS
		onHost, inPod bool
	}{
		"new upstream":       {fstest.MapFS{record: {}, docker: withMirror}, false, false},
		"file replaced":      {fstest.MapFS{record: {}, docker: withMirror, quay: empty}, true, true},
		"files deleted":      {fstest.MapFS{record: {}}, false, true},
		"before first setup": {fstest.MapFS{docker: empty}, false, true},
	} {
		hostsDir, _ := fs.Sub(c.host, "etc/containerd/certs.d")
		onHost := engineconfig.WasOverwritten(c.host, "5000", registries)
		inPod := engineconfig.WasOverwrittenInPod(hostsDir, "5000", registries)
		if onHost != c.onHost || inPod != c.inPod {
			t.Errorf("%s: overwrite detected on the host = %v, in a pod = %v; want %v, %v",
				name, onHost, inPod, c.onHost, c.inPod)
		}
	}
}

func TestWasOverwrittenDetectsMirrorRemovedFromDaemonJSON(t *testing.T) {
	for text, want := range map[string]bool{
		`{"registry-mirrors": ["http://127.0.0.1:5000/"]}`: false,
		`{"registry-mirrors": ["http://10.0.0.5:5000"]}`:   true,
		`{"insecure-registries": ["10.0.0.5:5000"]}`:       true,
	} {
		host := fstest.MapFS{"etc/docker/pullonce-undo.json": {}, "etc/docker/daemon.json": {Data: []byte(text)}}
		if engineconfig.WasOverwritten(host, "5000", nil) {
			t.Errorf("WasOverwritten with %s and no Docker socket = true; want false", text)
		}

		host["run/docker.sock"] = &fstest.MapFile{}
		if got := engineconfig.WasOverwritten(host, "5000", nil); got != want {
			t.Errorf("WasOverwritten with %s = %v; want %v", text, got, want)
		}
	}
}
