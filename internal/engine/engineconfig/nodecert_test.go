package engineconfig

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

var hostedMirror = Mirror{Address: "127.0.0.1:5000", Upstreams: []string{"docker.io"}, HostedPrefix: "farm.internal"}

// packagedDocker is like dockerWith, but returns the Docker of a host on which the package is installed. The host's
// root directory is two levels above Engine.Dir.
func packagedDocker(t *testing.T, files map[string]string) Engine {
	t.Helper()
	e := dockerWith(t, nil)
	e.Dir = filepath.Join(t.TempDir(), "etc", "docker")
	must(t, replace(e.Dir, daemonFile, "{}\n"))
	for name, text := range files {
		must(t, replace(e.Dir, name, text))
	}

	dir := e.etcPath(nodeConfigDir)
	must(t, errors.Join(os.Mkdir(dir, 0o750), os.Chmod(dir, 0o750|fs.ModeSetgid)))
	return e
}

// filesIn returns the text of each file below dir, by relative path.
func filesIn(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			files[name] = textOf(t, dir, name)
		}
		return err
	}))
	return files
}

func textOf(t *testing.T, path ...string) string {
	t.Helper()
	file, err := read(filepath.Join(path...))
	must(t, err)
	return file.Text
}

// checkStableAndReversible checks that a second setup changes nothing, and that undo restores the given files.
func checkStableAndReversible(t *testing.T, e Engine, m Mirror, before map[string]string) {
	t.Helper()
	if changes, err := e.Plan(t.Context(), m); len(changes) > 0 || err != nil {
		t.Errorf("second Plan = %v, %v; want no changes", changes, err)
	}

	undo(t, e)
	if got := filesIn(t, e.Dir); !maps.Equal(got, before) {
		t.Errorf("files after Undo = %q; want %q", got, before)
	}
}

func TestNodeCertificateCoversOnlyNodeNames(t *testing.T) {
	e := packagedDocker(t, nil)
	before := filesIn(t, e.Dir)
	apply(t, e, hostedMirror)

	for _, address := range []string{"localhost:5000", "farm.internal:5000"} {
		block, rest := pem.Decode([]byte(textOf(t, dockerHostsDir(e), address, "pullonce.crt")))
		if block == nil || len(rest) > 0 {
			t.Fatalf("certificate for %s is missing, or is followed by %d bytes; want only a certificate",
				address, len(rest))
		}

		certificate, err := x509.ParseCertificate(block.Bytes)
		must(t, err)
		want := []string{"localhost", "farm.internal"}
		if certificate.IsCA || !slices.Equal(certificate.DNSNames, want) {
			t.Errorf("certificate for %s: IsCA = %t, names = %q; want false, %q",
				address, certificate.IsCA, certificate.DNSNames, want)
		}
	}

	key := e.etcPath(NodeCertificateFile)
	if info, err := os.Stat(key); err != nil || info.Mode() != 0o640 {
		t.Errorf("Stat(%s) = %v, %v; want mode 0640", key, info, err)
	}

	checkStableAndReversible(t, e, hostedMirror, before)
	if filestat.Exists(key) {
		t.Error("Undo kept the node's certificate; want it deleted, because no other engine has a copy")
	}
	if dirs, _ := os.ReadDir(dockerHostsDir(e)); len(dirs) > 0 {
		t.Errorf("certs.d after Undo = %v; want it empty, because a directory hides _default", dirs)
	}
}

func TestNodeCertificateIsListedInOperatorsFile(t *testing.T) {
	const path = "certs.d/farm.internal:5000/hosts.toml"
	for name, c := range map[string]struct{ before, want string }{
		"no CA":   {"server = 'https://farm.internal:5000'\n", "ca = [OURS]\nserver = 'https://farm.internal:5000'\n"},
		"one CA":  {"ca = \"a.pem\"\n", "ca = [\"a.pem\", OURS]\n"},
		"two CAs": {"ca = [\"a.pem\", \"b.pem\"]\n", "ca = [\"a.pem\", \"b.pem\", OURS]\n"},
		"hosts": {
			"[host.\"https://farm.internal:5000\"]\n[host.\"http://mirror.example\"]\n",
			"ca = [OURS]\n[host.\"https://farm.internal:5000\"]\n  ca = [OURS]\n[host.\"http://mirror.example\"]\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := packagedDocker(t, map[string]string{path: c.before})
			before := filesIn(t, e.Dir)
			apply(t, e, hostedMirror)

			ours := `"` + filepath.Join(e.Dir, "certs.d/farm.internal:5000/pullonce.crt") + `"`
			checkFile(t, filepath.Join(e.Dir, path), strings.ReplaceAll(c.want, "OURS", ours))
			checkStableAndReversible(t, e, hostedMirror, before)
		})
	}
}

func TestNodeCertificateFollowsPrefixAndPort(t *testing.T) {
	e := packagedDocker(t, map[string]string{daemonFile: `{"insecure-registries": []}`})
	before := filesIn(t, e.Dir)
	apply(t, e, hostedMirror)

	moved := Mirror{Address: "127.0.0.1:5001", Upstreams: []string{"docker.io"}, HostedPrefix: "images.corp"}
	apply(t, e, moved)
	copies, _ := fs.Glob(os.DirFS(dockerHostsDir(e)), "*/pullonce.crt")
	if want := []string{"images.corp:5001/pullonce.crt", "localhost:5001/pullonce.crt"}; !slices.Equal(copies, want) {
		t.Errorf("copies of the certificate = %q; want %q", copies, want)
	}
	if got, _ := daemonInsecure(textOf(t, e.Dir, daemonFile)); !slices.Equal(got, []string{"127.0.0.1:05001"}) {
		t.Errorf("insecure-registries = %q; want only 127.0.0.1:05001", got)
	}

	// With --mirror, setup does not know the prefix, and must not replace the certificate.
	moved.HostedPrefix = ""
	moved.NotRunning = true
	checkStableAndReversible(t, e, moved, before)
}

// Setup never creates insecure-registries, and adds neither a host name nor a network to it.
func TestSetupAppendsOnlyGrantAddress(t *testing.T) {
	for text, want := range map[string][]string{
		`{"debug": true}`:                                    nil,
		`{"insecure-registries": null}`:                      nil,
		`{"insecure-registries": []}`:                        {"127.0.0.1:05000"},
		`{"insecure-registries": ["127.0.0.1:05000"]}`:       {"127.0.0.1:05000"},
		"{\"insecure-registries\": [\n\t\"a\",\n\t\"b\"\n]}": {"a", "b", "127.0.0.1:05000"},
	} {
		e := packagedDocker(t, map[string]string{daemonFile: text})
		before := filesIn(t, e.Dir)
		apply(t, e, hostedMirror)

		got, err := daemonInsecure(textOf(t, e.Dir, daemonFile))
		if err != nil || !slices.Equal(got, want) || (got == nil) != (want == nil) {
			t.Errorf("insecure-registries after setup of %s = %#v, %v; want %#v", text, got, err, want)
		}
		for name, text := range filesIn(t, dockerHostsDir(e)) {
			if strings.Contains(text, "http://farm.internal") || strings.Contains(text, "skip_verify") {
				t.Errorf("%s allows an unverified connection:\n%s", name, text)
			}
		}
		checkStableAndReversible(t, e, hostedMirror, before)
	}
}

func TestValidateRejectsPrefixWithPath(t *testing.T) {
	m := hostedMirror
	m.HostedPrefix = "../../ssl"
	if err := m.Validate(); err == nil || !strings.Contains(err.Error(), "hosted prefix") {
		t.Errorf("Validate() = %v; want an error about the hosted prefix", err)
	}
}

// If the name disappears from /etc/hosts, these settings send the farm's password to the address from DNS.
func TestNodeCertificateReplacesPlainHTTP(t *testing.T) {
	const path, server = "certs.d/farm.internal:5000/hosts.toml", "server = 'http://farm.internal:5000'\n"
	for name, c := range map[string]struct {
		file, text  string
		wantProblem bool
	}{
		"only server":    {path, server, false},
		"other settings": {path, server + "dial_timeout = '5s'\n", true},
		"insecure entry": {daemonFile, `{"insecure-registries": ["farm.internal:5000"]}`, true},
	} {
		e := packagedDocker(t, map[string]string{c.file: c.text})
		root := filepath.Dir(filepath.Dir(e.Dir))
		must(t, replace(root, "run/docker.sock", ""))
		apply(t, e, hostedMirror)

		problem := SurveyHost(os.DirFS(root), hostedMirror).SetupProblem
		remains := strings.Contains(textOf(t, e.Dir, c.file), "http://farm.internal") || c.file == daemonFile
		if strings.Contains(problem, "plain HTTP") != c.wantProblem || remains != c.wantProblem {
			t.Errorf("%s: problem = %q, setting remains = %t; want both: %t", name, problem, remains, c.wantProblem)
		}
	}
}

// With TLS settings, containerd would reject the certificate for localhost and bypass the node.
func TestSetupReplacesLocalhostInEntryWithCA(t *testing.T) {
	const entry = "[host.\"http://localhost:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"
	for text, want := range map[string]string{
		entry:                    "http://localhost:5000",
		"ca = 'a.crt'\n" + entry: "http://127.0.0.1:5000",
	} {
		e, path := engineWith(t, "containerd", "certs.d/ghcr.io/hosts.toml", text)
		apply(t, e, mirror)
		if got, _ := hosts(textOf(t, path)); !slices.Equal(got, []string{want}) {
			t.Errorf("hosts after setup of %q = %q; want only %s", text, got, want)
		}
	}
}
