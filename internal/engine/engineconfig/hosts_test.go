package engineconfig

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

const nodeHost = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"

// withTLSSettings returns a hosts.toml that has the given lines both at the top level and in the node's entry.
func withTLSSettings(lines ...string) string {
	inEntry := strings.Replace(nodeHost, "\n", "\n  "+strings.Join(lines, "\n  ")+"\n", 1)
	return strings.Join(lines, "\n") + "\n" + inEntry
}

// twoHostsDirs writes files to a temporary directory, dir, and returns an engine whose config_path lists dir/first and
// dir/second.
func twoHostsDirs(t *testing.T, files map[string]string) (e Engine, dir string) {
	t.Helper()
	dir = t.TempDir()
	for name, text := range files {
		must(t, Change{Path: filepath.Join(dir, name), After: Content{text, true}}.write())
	}
	return HostsDir(dir+"/first:"+dir+"/second", ""), dir
}

// A new hosts.toml takes precedence over existing certificates and hosts files, so it must include their settings.
func TestHostsFileCopiesSettingsThatItOverrides(t *testing.T) {
	for name, c := range map[string]struct {
		files map[string]string
		want  string
	}{
		"certificates in same directory": {
			map[string]string{"first/ghcr.io/a.crt": "a", "first/ghcr.io/b.cert": "b", "first/ghcr.io/b.key": "b"},
			withTLSSettings(`ca = ["DIR/first/ghcr.io/a.crt"]`,
				`client = [["DIR/first/ghcr.io/b.cert", "DIR/first/ghcr.io/b.key"]]`),
		},
		"certificate in second directory": {
			map[string]string{"second/ghcr.io/ca.crt": "a"}, withTLSSettings(`ca = ["DIR/second/ghcr.io/ca.crt"]`),
		},
		"_default overrides second directory": {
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
				checkFile(t, path, copyHeader+strings.ReplaceAll(c.want, "DIR", dir))
			}

			undo(t, e)
			checkFile(t, path, "")
			for name, text := range c.files {
				checkFile(t, filepath.Join(dir, name), text)
			}
		})
	}
}

// containerd requests tokens with the TLS settings of the host that sent the challenge, so the node's entry needs the
// registry's settings. Otherwise, private images from a registry with a private CA would bypass the farm.
func TestHostsFileRepeatsTLSSettingsForNode(t *testing.T) {
	nodeCA := func(path string) any {
		var all table
		_, err := toml.DecodeFile(path, &all)
		must(t, err)
		return lookup(all, "host", mirror.url(), "ca")
	}

	for _, text := range []string{
		"ca = 'own.pem'\n",
		"ca = 'other.pem'\n[host.'https://ghcr.io']\nca = 'own.pem'\n",
	} {
		e, _ := twoHostsDirs(t, map[string]string{"first/ghcr.io/hosts.toml": text})
		path := filepath.Join(e.Dir, "ghcr.io", hostsFile)

		apply(t, e, mirror)
		if got := nodeCA(path); got != "own.pem" {
			t.Errorf("node's ca after setup with %q = %v; want own.pem", text, got)
		}

		editFile(t, path, "ca = 'own.pem'\n", "")
		apply(t, e, mirror)
		if got := nodeCA(path); got != nil {
			t.Errorf("node's ca after the registry's ca was removed from %q = %v; want none", text, got)
		}
	}
}

func TestHostsFileTracksCertificateChanges(t *testing.T) {
	e, _ := twoHostsDirs(t, nil)
	path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
	certificate := filepath.Join(e.Dir, "ghcr.io/ca.crt")
	apply(t, e, mirror)

	editFile(t, certificate, "", "a")
	apply(t, e, mirror)
	checkFile(t, path, copyHeader+withTLSSettings(`ca = ["`+certificate+`"]`))

	must(t, Change{Path: certificate}.write())
	apply(t, e, mirror)
	checkFile(t, path, nodeHost)
}

// Setup removes the node from _default/hosts.toml if an earlier setup added it, but keeps a manually added entry.
func TestSetupRemovesDefaultMirrorUnlessAddedManually(t *testing.T) {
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
		checkFile(t, path, original)
		if got := filestat.Exists(filepath.Dir(path)); got != (original != "") {
			t.Errorf("directory %s exists = %t; want %t", defaultDir, got, original != "")
		}

		editFile(t, path, "", nodeHost)
		apply(t, e, mirror)
		checkFile(t, path, original+nodeHost)
	}
}

func TestHostsFileMadePrivateWhenHeadersAdded(t *testing.T) {
	e, dir := twoHostsDirs(t, map[string]string{"second/ghcr.io/hosts.toml": "skip_verify = true\n"})
	path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
	apply(t, e, mirror)

	const header = "[header]\nAuthorization = 'Basic secret'\n"
	editFile(t, filepath.Join(dir, "second/ghcr.io", hostsFile), "true\n", "true\n"+header)
	apply(t, e, mirror)
	checkFile(t, path, copyHeader+withTLSSettings("skip_verify = true")+header)

	info, err := os.Stat(path)
	must(t, err)
	if got := info.Mode().Perm(); got != 0o600 {
		t.Errorf("mode of %s = %#o; want 0600", path, got)
	}
}

// Headers may contain credentials, so a copied hosts.toml with headers gets mode 0600, whichever TOML syntax it uses.
func TestHostsFileWithHeadersIsPrivate(t *testing.T) {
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
			t.Errorf("mode of hosts.toml copied from %q = %#o; want %#o", text, got, want)
		}
	}
}

// The agent's pod does not mount /etc/docker/certs.d, so it cannot tell whether settings from there are up to date.
func TestPodReportsOutdatedCertificates(t *testing.T) {
	const own, renamed, dockers = "first/ghcr.io/ca.crt", "first/ghcr.io/new.crt", "second/ghcr.io/ca.crt"
	for name, c := range map[string]struct {
		atSetup, later string // the only certificate
		want           bool
	}{
		"none":            {},
		"unchanged":       {atSetup: own, later: own},
		"Docker's CA":     {atSetup: dockers, later: dockers},
		"added":           {later: own, want: true},
		"renamed":         {atSetup: own, later: renamed, want: true},
		"added to a copy": {atSetup: dockers, later: own, want: true},
	} {
		t.Run(name, func(t *testing.T) {
			e, dir := twoHostsDirs(t, map[string]string{cmp.Or(c.atSetup, "unused"): "a"})
			apply(t, e, mirror)
			if c.atSetup != c.later {
				must(t, os.Rename(filepath.Join(dir, cmp.Or(c.atSetup, "unused")), filepath.Join(dir, c.later)))
			}

			routes, err := HostsDir(e.Dir, "").Routes(t.Context(), mirror)
			must(t, err)
			if got := routes[1]; got.Registry != "ghcr.io" || got.NeedsSetup != c.want {
				t.Errorf("route = %+v; want ghcr.io with NeedsSetup = %t", got, c.want)
			}
		})
	}
}
