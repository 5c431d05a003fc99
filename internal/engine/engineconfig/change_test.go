package engineconfig

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// The mirror settings could come from a process that impersonates the node, so Plan must validate them.
func TestPlanRejectsInvalidMirror(t *testing.T) {
	for _, m := range []Mirror{
		{Address: "127.0.0.1:5000", Upstreams: []string{"../../x"}},
		{Address: "127.0.0.1:5000", Upstreams: []string{".."}},
		{Address: "127.0.0.1:5000", Upstreams: []string{"a\n[b]"}},
		{Address: "[::1%$(reboot)]:5000", Upstreams: []string{"docker.io"}},
		{Address: "192.0.2.1:5000", Upstreams: []string{"docker.io"}},
	} {
		for _, e := range Engines() {
			e.Dir = t.TempDir()
			changes, err := e.Plan(t.Context(), m)
			if err == nil || !strings.Contains(err.Error(), "the node reported an invalid") {
				t.Errorf("%s: Plan(%+v) = %v, %v; want a validation error", e.Name, m, changes, err)
			}
		}
	}
}

func TestChangeCannotWriteOutsideRootDirectory(t *testing.T) {
	outside := t.TempDir()
	root := filepath.Join(outside, "certs.d")
	kept := filepath.Join(outside, hostsFile)
	must(t, os.Mkdir(root, 0o755))
	must(t, os.Symlink(outside, filepath.Join(root, "link")))
	must(t, os.WriteFile(kept, []byte("kept"), 0o644))

	for _, dir := range []string{"..", "link"} {
		for _, after := range []Content{{"new", true}, {}} {
			err := Change{Root: root, Path: filepath.Join(root, dir, hostsFile), After: after}.write()
			if got, _ := read(kept); err == nil || got.Text != "kept" {
				t.Errorf("writing %v through %s = %v, file outside the root = %q; want an error and no change",
					after, dir, err, got.Text)
			}
		}
	}
}

// The node runs as another user, and must be able to read the engine's files. Existing directories keep their modes,
// because some of them protect secrets.
func TestChangeCreatesDirectoriesDespiteUmask(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o077))
	existing := filepath.Join(t.TempDir(), "etc")
	must(t, os.Mkdir(existing, 0o700))
	root := filepath.Join(existing, "docker", "certs.d")
	registry := filepath.Join(root, "docker.io")

	must(t, Change{Root: root, Path: filepath.Join(registry, hostsFile), After: Content{"new", true}}.write())
	must(t, Change{Path: filepath.Join(existing, "key.pem"), After: Content{"new", true}}.write())

	modes := map[string]os.FileMode{existing: 0o700, filepath.Dir(root): 0o755, root: 0o755, registry: 0o755}
	for dir, want := range modes {
		info, err := os.Stat(dir)
		must(t, err)
		if got := info.Mode().Perm(); got != want {
			t.Errorf("mode of %s = %o; want %o", dir, got, want)
		}
	}
}

func TestDiffRedactsSecrets(t *testing.T) {
	for _, text := range []string{
		`HTTPS_PROXY="http://bob:secret@p:1"`,
		`https_proxy="secret@p:1"`,
		`{"http-proxy": "http:\/\/bob:secret@p:1", "https-proxy":"https://secret:x@p"}`,
		"[header]\n  Authorization = 'Basic secret'",
		"-----BEGIN PRIVATE KEY-----\nMIsecret/+=\n-----END PRIVATE KEY-----",
	} {
		diff := Change{Path: "f", After: Content{text + "\n", true}}.Diff()
		if diff == "" || strings.Contains(diff, "secret") {
			t.Errorf("Diff() for %q = %q; want a non-empty diff without the secret", text, diff)
		}
	}
}
