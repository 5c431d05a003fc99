package engineconfig_test

import (
	"io/fs"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

func TestAnEngineLacksTheMirrorWhenItRunsAndNoFileNamesTheNode(t *testing.T) {
	named := &fstest.MapFile{Data: []byte(`{"registry-mirrors": ["http://127.0.0.1:5000"]}`)}
	for name, c := range map[string]struct {
		host fstest.MapFS
		want bool
	}{
		"no engine runs":       {fstest.MapFS{"etc/docker/daemon.json": {}}, false},
		"no configuration":     {fstest.MapFS{"run/docker.sock": {}}, true},
		"only the undo record": {fstest.MapFS{"run/docker.sock": {}, "etc/docker/pullonce-undo.json": named}, true},
		"Docker is set up": {
			fstest.MapFS{"run/docker.sock": {}, "run/containerd/containerd.sock": {}, "etc/docker/daemon.json": named},
			false,
		},
		"containerd is set up": {
			fstest.MapFS{"run/containerd/containerd.sock": {}, "etc/containerd/certs.d/_default/hosts.toml": named},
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

func TestOnlyAnUnreadableConfigurationFileMayContainTheMirror(t *testing.T) {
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

func TestAnInsecureRegistryOnTheSamePortIsNotTheMirror(t *testing.T) {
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

func TestAnOverwrittenHostsFileIsNoticed(t *testing.T) {
	const docker, quay = "etc/containerd/certs.d/docker.io/hosts.toml", "etc/containerd/certs.d/quay.io/hosts.toml"
	const record = "etc/containerd/pullonce-undo.json"
	named, other := &fstest.MapFile{Data: []byte(`[host."http://127.0.0.1:5000"]`)}, &fstest.MapFile{}
	registries := []string{"docker.io", "quay.io"}
	for name, c := range map[string]struct {
		host          fstest.MapFS
		onHost, inPod bool
	}{
		"an upstream is new":  {fstest.MapFS{record: {}, docker: named}, false, false},
		"a file is replaced":  {fstest.MapFS{record: {}, docker: named, quay: other}, true, true},
		"the files are gone":  {fstest.MapFS{record: {}}, false, true},
		"setup has never run": {fstest.MapFS{docker: other}, false, true},
	} {
		hostsDir, _ := fs.Sub(c.host, "etc/containerd/certs.d")
		onHost := engineconfig.WasOverwritten(c.host, "5000", registries)
		inPod := engineconfig.WasOverwrittenInPod(hostsDir, "5000", registries)
		if onHost != c.onHost || inPod != c.inPod {
			t.Errorf("%s: overwritten on a host %v, in a pod %v; want %v, %v", name, onHost, inPod, c.onHost, c.inPod)
		}
	}
}

func TestAnOverwrittenDaemonFileIsNoticed(t *testing.T) {
	for text, want := range map[string]bool{
		`{"registry-mirrors": ["http://127.0.0.1:5000/"]}`: false,
		`{"registry-mirrors": ["http://10.0.0.5:5000"]}`:   true,
		`{"insecure-registries": ["10.0.0.5:5000"]}`:       true,
	} {
		host := fstest.MapFS{"etc/docker/pullonce-undo.json": {}, "etc/docker/daemon.json": {Data: []byte(text)}}
		if engineconfig.WasOverwritten(host, "5000", nil) {
			t.Errorf("WasOverwritten with %s, after Docker was removed = true; want false", text)
		}
		host["run/docker.sock"] = &fstest.MapFile{}
		if got := engineconfig.WasOverwritten(host, "5000", nil); got != want {
			t.Errorf("WasOverwritten with %s = %v; want %v", text, got, want)
		}
	}
}
