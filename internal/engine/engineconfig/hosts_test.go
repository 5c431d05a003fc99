package engineconfig

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

const nodeHost = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"

// twoHostsDirs returns an engine whose config_path has the directories first and second of dir.
func twoHostsDirs(t *testing.T, files map[string]string) (e Engine, dir string) {
	t.Helper()
	dir = t.TempDir()
	for name, text := range files {
		must(t, Change{Path: filepath.Join(dir, name), After: Content{text, true}}.write())
	}
	return HostsDir(dir+"/first:"+dir+"/second", ""), dir
}

func TestANewHostsFileRepeatsWhatItHides(t *testing.T) {
	for name, c := range map[string]struct {
		files map[string]string
		want  string
	}{
		"certificates beside it": {
			map[string]string{"first/ghcr.io/a.crt": "a", "first/ghcr.io/b.cert": "b", "first/ghcr.io/b.key": "b"},
			`ca = ["DIR/first/ghcr.io/a.crt"]` + "\n" +
				`client = [["DIR/first/ghcr.io/b.cert", "DIR/first/ghcr.io/b.key"]]` + "\n" + nodeHost,
		},
		"a later directory": {
			map[string]string{"second/ghcr.io/ca.crt": "a"}, `ca = ["DIR/second/ghcr.io/ca.crt"]` + "\n" + nodeHost,
		},
		"_default, which goes before a later directory": {
			map[string]string{
				"first/_default/hosts.toml": "[host.a]\nca = 'a.pem'\n",
				"first/_default/a.pem":      "a",
				"second/ghcr.io/ca.crt":     "a",
			},
			nodeHost + "[host.a]\n" + `ca = "DIR/first/_default/a.pem"` + "\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			e, dir := twoHostsDirs(t, c.files)
			path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
			for range 2 {
				apply(t, e, mirror)
				mustHave(t, path, copyHeader+strings.ReplaceAll(c.want, "DIR", dir))
			}
			undo(t, e)
			mustHave(t, path, "")
			for name, text := range c.files {
				mustHave(t, filepath.Join(dir, name), text)
			}
		})
	}
}

func TestSetupFollowsLaterCertificates(t *testing.T) {
	e, _ := twoHostsDirs(t, nil)
	path, certificate := filepath.Join(e.Dir, "ghcr.io", hostsFile), filepath.Join(e.Dir, "ghcr.io/ca.crt")
	apply(t, e, mirror)
	editFile(t, certificate, "", "a")
	apply(t, e, mirror)
	mustHave(t, path, copyHeader+`ca = ["`+certificate+"\"]\n"+nodeHost)
	must(t, Change{Path: certificate}.write())
	apply(t, e, mirror)
	mustHave(t, path, nodeHost)
}

func TestSetupRemovesOnlyItsOwnDefault(t *testing.T) {
	for _, original := range []string{"", "skip_verify = true\n"} {
		e, _ := twoHostsDirs(t, nil)
		path := filepath.Join(e.Dir, defaultDir, hostsFile)
		earlier := Change{
			Path:   path,
			Before: Content{original, original != ""},
			After:  Content{original + nodeHost, true},
		}
		_, err := e.Apply(t.Context(), Mirror{Address: mirror.Address}, []Change{earlier})
		must(t, err)

		apply(t, e, mirror)
		mustHave(t, path, original)
		if exists(filepath.Dir(path)) != (original != "") {
			t.Errorf("an empty %s remains, and hides the second directory", defaultDir)
		}

		editFile(t, path, "", nodeHost)
		apply(t, e, mirror)
		mustHave(t, path, original+nodeHost)
	}
}

func TestHeadersCopiedIntoAnExistingHostsFileArePrivate(t *testing.T) {
	e, dir := twoHostsDirs(t, map[string]string{"second/ghcr.io/hosts.toml": "skip_verify = true\n"})
	path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
	apply(t, e, mirror)
	const header = "[header]\nAuthorization = 'Basic secret'\n"
	editFile(t, filepath.Join(dir, "second/ghcr.io", hostsFile), "true\n", "true\n"+header)
	apply(t, e, mirror)
	mustHave(t, path, copyHeader+"skip_verify = true\n"+nodeHost+header)
	info, err := os.Stat(path)
	must(t, err)
	if got := info.Mode().Perm(); got != 0o600 {
		t.Errorf("mode of %s = %#o; want 0600", path, got)
	}
}

func TestCopiedHeadersArePrivateInEveryTOMLSyntax(t *testing.T) {
	for text, want := range map[string]os.FileMode{
		"[ header ]\nAuthorization = 'x'\n":              0o600,
		"[\"header\"]\nAuthorization = 'x'\n":            0o600,
		"header = { Authorization = 'x' }\n":             0o600,
		"header.authorization = 'x'\n":                   0o600,
		"[host.a]\n[host.a.header]\nAuthorization='x'\n": 0o600,
		"[host.\"https://headers.example\"]\n":           0o644,
	} {
		e, _ := twoHostsDirs(t, map[string]string{"second/ghcr.io/hosts.toml": text})
		apply(t, e, mirror)
		info, err := os.Stat(filepath.Join(e.Dir, "ghcr.io", hostsFile))
		must(t, err)
		if got := info.Mode().Perm(); got != want {
			t.Errorf("mode of the copy of %q = %#o; want %#o", text, got, want)
		}
	}
}
