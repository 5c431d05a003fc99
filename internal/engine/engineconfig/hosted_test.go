package engineconfig

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/etchosts"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

var hosting = Mirror{Address: mirror.Address, Upstreams: mirror.Upstreams, HostedPrefix: "farm.internal"}

const localhostLine = "127.0.0.1 localhost\n"

// packagedHost returns an engine on a new host that has /etc/hosts and the package's /etc/p2pd.
func packagedHost(t *testing.T, name, etcHosts string) Engine {
	t.Helper()
	e := engineBeside(t, Engine{Dir: filepath.Join(t.TempDir(), "etc", "other")}, name)
	must(t, replace(filepath.Dir(e.Dir), "unrelated", ""))
	must(t, os.WriteFile(e.etcPath(etchosts.Path), []byte(etcHosts), 0o644))
	must(t, os.Mkdir(e.etcPath(nodeConfigDir), 0o750))
	must(t, os.Chmod(e.etcPath(nodeConfigDir), 0o750|fs.ModeSetgid))
	return e
}

// engineBeside returns the named engine on the same host as other.
func engineBeside(t *testing.T, other Engine, name string) Engine {
	t.Helper()
	e, _ := engineWith(t, name, "unrelated", "")
	e.Dir = other.etcPath("/etc/" + strings.Replace(name, "podman", "containers", 1))
	return e
}

func hosted(e Engine) Engine {
	e.Hosted = true
	return e
}

// etcFiles returns the files and directories on the engine's host, except for undo records.
func etcFiles(t *testing.T, e Engine) map[string]string {
	t.Helper()
	files := map[string]string{}
	must(t, fs.WalkDir(os.DirFS(filepath.Dir(e.Dir)), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() {
			files[name] = "(directory)"
		} else if err == nil && entry.Name() != recordFile {
			files[name] = textOf(t, filepath.Dir(e.Dir), name)
		}
		return err
	}))
	return files
}

func checkEtcFiles(t *testing.T, e Engine, when string, want map[string]string) {
	t.Helper()
	got := etcFiles(t, e)
	for name := range maps.Keys(got) {
		if _, isWanted := want[name]; !isWanted {
			t.Errorf("%s: %s exists %s; want no such file", e.Name, name, when)
		}
	}
	for name, text := range want {
		if got[name] != text {
			t.Errorf("%s: %s %s = %q; want %q", e.Name, name, when, got[name], text)
		}
	}
}

func mentions(files map[string]string, word string) (paths []string) {
	for path, text := range files {
		if text != "(directory)" && strings.Contains(path+text, word) {
			paths = append(paths, path)
		}
	}
	return paths
}

func hasFarmLine(e Engine) bool { return len(e.hostsAddresses("farm.internal")) > 0 }

func TestHostedSetupIsStableAndReversible(t *testing.T) {
	for name, file := range map[string]string{
		"docker":     "certs.d/farm.internal:5000/pullonce.crt",
		"containerd": "certs.d/farm.internal/hosts.toml",
		"podman":     "certs.d/farm.internal:5000/pullonce.crt",
	} {
		e := packagedHost(t, name, "127.0.0.1 localhost") // without a final newline
		before := etcFiles(t, e)
		apply(t, hosted(e), hosting)

		files := etcFiles(t, e)
		if hasFarmLine(e) != (name != "containerd") || !filestat.Exists(filepath.Join(e.Dir, file)) {
			t.Errorf("%s: files = %q; want %s, and a line in /etc/hosts except for containerd", name, files, file)
		}
		// These settings would remain if another program removed the line from /etc/hosts.
		podmanAllowsHTTP := allowsHTTP(podmanFilesOf(t, e).effective, "farm.internal")
		if podmanAllowsHTTP || mentions(files, "http://farm.internal") != nil {
			t.Errorf("%s: files = %q; want no plain HTTP for the name", name, files)
		}

		for _, m := range []Mirror{hosting, {Address: mirror.Address, Upstreams: mirror.Upstreams, NotRunning: true}} {
			if again, err := e.Plan(t.Context(), m); len(again) > 0 || err != nil {
				t.Errorf("%s: Plan without Hosted = %v, %v; want no change", name, again, err)
			}
		}

		moved := Mirror{Address: "127.0.0.1:5001", Upstreams: mirror.Upstreams, HostedPrefix: "other.example"}
		apply(t, hosted(e), moved)
		for _, outdated := range []string{"farm.internal", "localhost:5000", "127.0.0.1:5000"} {
			if paths := mentions(etcFiles(t, e), outdated); paths != nil {
				t.Errorf("%s: %v still mention %s after the prefix and port have changed", name, paths, outdated)
			}
		}

		undo(t, e)
		checkEtcFiles(t, e, "after Undo", before)
	}
}

func TestHostedUndoKeepsMirror(t *testing.T) {
	for _, name := range []string{"docker", "containerd", "podman"} {
		e := packagedHost(t, name, localhostLine)
		apply(t, e, hosting)
		before := etcFiles(t, e)
		apply(t, hosted(e), hosting)

		changes, err := PlanHostedUndo(e)
		must(t, err)
		must(t, WriteHosted(t.Context(), changes))
		refresh(t, e)

		checkEtcFiles(t, e, "after undoing --hosted", before)
	}
}

func TestHostedNameLastsUntilLastUndo(t *testing.T) {
	docker := packagedHost(t, "docker", localhostLine)
	podman := engineBeside(t, docker, "podman")
	before := etcFiles(t, docker)
	apply(t, hosted(docker), hosting)
	apply(t, hosted(podman), hosting)

	undo(t, docker)
	certificate := publicPart(textOf(t, docker.etcPath(NodeCertificateFile)))
	if !hasFarmLine(podman) || certificate == "" || textOf(t, docker.etcPath(HostedCertificateFile)) != certificate {
		t.Errorf("files after undoing Docker = %q; want the name and certificate kept for Podman", etcFiles(t, podman))
	}

	undo(t, podman)
	checkEtcFiles(t, podman, "after the last Undo", before)
}

func TestNewCertificateReachesOtherEngines(t *testing.T) {
	docker := packagedHost(t, "docker", localhostLine)
	podman := engineBeside(t, docker, "podman")
	apply(t, podman, hosting)
	apply(t, docker, Mirror{Address: mirror.Address, Upstreams: mirror.Upstreams, HostedPrefix: "other.example"})

	got := textOf(t, podmanCertificate(podman, "localhost:5000"))
	if want := publicPart(textOf(t, docker.etcPath(NodeCertificateFile))); got != want || want == "" {
		t.Errorf("Podman's copy of the certificate = %q; want %q", got, want)
	}
}

// With the name in /etc/hosts, Docker trusts whatever listens on the host's other ports.
func TestSetupAddsOnlyRequestedName(t *testing.T) {
	for _, name := range []string{"docker", "podman"} {
		e := packagedHost(t, name, localhostLine)
		apply(t, e, hosting)
		apply(t, hosted(e), Mirror{Address: mirror.Address, Upstreams: mirror.Upstreams, HostedPrefix: "other.example"})
		apply(t, e, hosting)

		if got := textOf(t, e.etcPath(etchosts.Path)); got != localhostLine {
			t.Errorf("%s: /etc/hosts = %q; want no name that the operator did not request", name, got)
		}
	}
}

func TestCheckHosted(t *testing.T) {
	const certificate = "certs.d/farm.internal:5443/ca.crt"
	for _, c := range []struct{ line, proxy, noProxy, file, want string }{
		{},
		{line: "127.0.0.1 farm.internal\n"},
		{line: "192.0.2.5 registry.lan Farm.Internal\n", want: "192.0.2.5"},
		{proxy: "http://proxy.invalid", noProxy: "localhost", want: "NO_PROXY"},
		{proxy: "http://proxy.invalid", noProxy: ".internal"},
		{file: certificate, want: certificate},
		{file: "certs.d/farm.internal/ca.crt", want: "ca.crt"},
		{file: "certs.d/farm.internal:5443/" + trustedName, want: trustedName},
		{line: "127.0.0.1 farm.internal\n", proxy: "http://proxy.invalid"},
	} {
		e := packagedHost(t, "docker", localhostLine+c.line)
		apply(t, e, hosting) // installs the node's certificate for the name
		e.queryDocker = func(context.Context, Engine) (dockerInfo, error) {
			return dockerInfo{HTTPProxy: c.proxy, NoProxy: c.noProxy}, nil
		}
		if c.file != "" {
			editFile(t, filepath.Join(e.Dir, c.file), "", "a certificate")
		}

		ctx, cancel := context.WithCancel(t.Context())
		cancel() // prevents DNS queries
		err := e.CheckHosted(ctx, hosting)
		if (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("CheckHosted with %+v = %v; want an error only if it mentions %q", c, err, c.want)
		}
	}
}

func TestHostedSetupOverridesInsecureEntries(t *testing.T) {
	const formerGuide = "[[registry]]\nlocation = 'farm.internal:5000'\ninsecure = true\n" +
		"[[registry]]\nprefix = 'farm.internal'\nlocation = 'farm.internal:5000'\ninsecure = true\n"
	e := packagedHost(t, "podman", localhostLine+"127.0.0.1 farm.internal\n")
	editFile(t, e.dropIn("farm.conf"), "", formerGuide)
	before := etcFiles(t, e)
	v := surveyor{files: os.DirFS("/"), mirror: hosting}

	apply(t, e, hosting)
	if problem, _ := v.outdatedPodman(e); !strings.Contains(problem, "setup podman --hosted") {
		t.Errorf("problem with the insecure entries = %q; want advice to run setup with --hosted", problem)
	}

	apply(t, hosted(e), hosting)
	if problem, notice := v.outdatedPodman(e); problem+notice != "" {
		t.Errorf("problem and notice after setup with --hosted = %q, %q; want none", problem, notice)
	}
	if got := sourcesOf(t, e, "farm.internal:5443"); got != "farm.internal:5443" {
		t.Errorf("sources of the servers' TLS listener = %q; want only that address", got)
	}

	undo(t, e)
	checkEtcFiles(t, e, "after Undo", before)
}

func TestNameReturnsOnlyAfterBoot(t *testing.T) {
	const certificate = "certs.d/farm.internal:5443/ca.crt"
	for name, c := range map[string]struct {
		text, file                 string
		keepsLine, isRunning, want bool
	}{
		"rewritten at boot":     {text: "::1 localhost", want: true},
		"removed while running": {text: localhostLine, isRunning: true},
		"operator's own line":   {text: "127.0.0.1 farm.internal\n"},
		"unrelated line":        {text: "192.0.2.5 other\n", keepsLine: true, isRunning: true, want: true},
		"another address":       {text: "192.0.2.5 farm.internal\n", keepsLine: true, isRunning: true},
		"CA for a TLS listener": {file: certificate, keepsLine: true, isRunning: true},
	} {
		e := packagedHost(t, "docker", localhostLine)
		apply(t, hosted(e), hosting)
		if c.keepsLine {
			c.text = textOf(t, e.etcPath(etchosts.Path)) + c.text
		}
		must(t, os.WriteFile(e.etcPath(etchosts.Path), []byte(c.text), 0o644))
		if c.file != "" {
			editFile(t, filepath.Join(e.Dir, c.file), "", "a certificate")
		}

		if c.isRunning {
			_, err := e.RefreshName(t.Context(), false)
			must(t, err)
			apply(t, e, hosting)
		}
		_, err := e.RefreshName(t.Context(), true)

		got := textOf(t, e.etcPath(etchosts.Path))
		if err != nil || strings.Contains(got, "\n127.0.0.1 farm.internal #") != c.want {
			t.Errorf("%s: /etc/hosts = %q, %v; want setup's line: %t", name, got, err, c.want)
		}
	}
}

func TestHostedUndoPlansAllEnginesTogether(t *testing.T) {
	docker := packagedHost(t, "docker", localhostLine)
	podman := engineBeside(t, docker, "podman")
	apply(t, docker, hosting)
	apply(t, podman, hosting)
	before := etcFiles(t, docker)
	apply(t, hosted(docker), hosting)
	apply(t, hosted(podman), hosting)

	changes, err := PlanHostedUndo(docker, podman)
	must(t, err)
	must(t, WriteHosted(t.Context(), changes))

	checkEtcFiles(t, docker, "after undoing --hosted", before)
}

func TestSurveyReportsIgnoredPins(t *testing.T) {
	const mirrored = "[[registry]]\nlocation = 'quay.io'\nmirror = [{location = 'a.test'}]"
	files := afterSetup(t, "podman", "usr/bin/podman").with("etc/containers/registries.conf.d/zzz.conf", mirrored)
	s := SurveyHost(files.fs(), surveyed)

	for upstream, want := range map[string]bool{"quay.io": true, "docker.io": false} {
		if got := s.PinProblem([]oci.Repository{{Upstream: upstream, Path: "team/app"}}); (got != "") != want {
			t.Errorf("PinProblem for %s = %q; want a problem: %t", upstream, got, want)
		}
	}
}

func TestSetupKeepsOthersCertificates(t *testing.T) {
	docker := packagedHost(t, "docker", localhostLine)
	podman := engineBeside(t, docker, "podman")
	editFile(t, filepath.Join(dockerHostsDir(docker), "registry.corp:5443", trustedName), "", "the operator's CA")
	apply(t, docker, hosting)
	must(t, os.Mkdir(podman.Dir, 0o755))
	must(t, os.Symlink(dockerHostsDir(docker), filepath.Join(podman.Dir, "certs.d")))
	before := filesIn(t, dockerHostsDir(docker))

	apply(t, podman, hosting)
	undo(t, podman)
	if got := filesIn(t, dockerHostsDir(docker)); !maps.Equal(got, before) {
		t.Errorf("shared certs.d after Podman's setup and undo = %q; want %q", got, before)
	}

	undo(t, docker)
	checkFile(t, filepath.Join(dockerHostsDir(docker), "registry.corp:5443", trustedName), "the operator's CA")
}

func TestOfflineSetupKeepsCustomPrefix(t *testing.T) {
	e := packagedHost(t, "containerd", localhostLine)
	apply(t, hosted(e), Mirror{Address: mirror.Address, Upstreams: mirror.Upstreams, HostedPrefix: "images.corp"})

	offline := Mirror{Address: mirror.Address, Upstreams: mirror.Upstreams, NotRunning: true}
	if changes, err := e.Plan(t.Context(), offline); len(changes) > 0 || err != nil {
		t.Errorf("Plan without a running node = %v, %v; want no change", changes, err)
	}
}

func TestSurveyReportsHostedSettings(t *testing.T) {
	const record = `{"prefix": "farm.internal", "address": "127.0.0.1:5000", "clients": ["docker"]}`
	setUp := hostFiles{"etc/pullonce/hosted.json": record, "etc/hosts": "127.0.0.1 farm.internal\n"}
	podman := afterSetup(t, "podman", "usr/bin/podman")

	for name, c := range map[string]struct {
		files hostFiles
		want  string
	}{
		"set up":       {setUp, ""},
		"missing line": {setUp.with("etc/hosts", localhostLine), "no longer points farm.internal"},
		"other prefix": {
			setUp.with("etc/pullonce/hosted.json", strings.ReplaceAll(record, "farm.", "a.")), "a.internal",
		},
		"BuildKit": {setUp.with(buildKitConfig[1:], "[registry.'farm.internal:5000']\nhttp = true"), "BuildKit"},
		"Podman":   {podman, ""},
		"namespace": {
			podman.with("etc/containers/registries.conf", "[[registry]]\nlocation = 'docker.io/library'"),
			"ignore pins and blocks for docker.io/library",
		},
	} {
		s := SurveyHost(c.files.fs(), hosting)
		if got := s.SetupProblem + s.SetupNotice; (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s: problem and notice = %q; want %q", name, got, c.want)
		}
	}
}
