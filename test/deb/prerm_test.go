//go:build system

package deb

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// runPrerm runs the removal script in a temporary root directory, after the shell commands in prepare. Programs are
// replaced by shell functions, and draining always fails.
func runPrerm(t *testing.T, prepare string) (string, error) {
	t.Helper()
	const mocks = `mkdir -p etc/docker run/systemd/system
p2pctl() { :; }; docker() { :; }; command() { false; }; timeout() { false; }; systemctl() { echo "systemctl $*"; }
`
	script, err := os.ReadFile(filepath.Join(root, "packaging/scripts/prerm"))
	check(t, err)

	cmd := exec.Command("sh", "-c", mocks+prepare+"\n"+relativePaths(string(script)), "prerm", "remove")
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// relativePaths makes a script use the working directory as its root directory.
func relativePaths(script string) string {
	return strings.NewReplacer("/etc/", "etc/", "/run/", "run/", "/var/", "var/").Replace(script)
}

func TestPrermAbortsIfDockerSetupCannotBeUndone(t *testing.T) {
	out, err := runPrerm(t, `touch etc/docker/pullonce-undo.json; p2pctl() { [ "$*" != "setup docker --undo" ]; }`)
	if err == nil || !strings.Contains(out, "p2pctl setup docker --undo") || strings.Contains(out, "systemctl stop") {
		t.Errorf("prerm returned %v with output %q; want it to fail, print the undo command and stop no services",
			err, out)
	}
}

func TestPrermWarnsIfDaemonJSONListsLocalMirror(t *testing.T) {
	for config, want := range map[string]bool{
		`{"registry-mirrors": ["http://127.0.0.1:5000"]}`:                             true,
		"{\"registry-mirrors\": [\n\"https://corp\",\n\"http://localhost:5001/\"\n]}": true,
		`{"registry-mirrors": ["http://[::1]:5000"]}`:                                 true,
		`{"registry-mirrors": ["https://corp"], "hosts": ["tcp://127.0.0.1:2375"]}`:   false,
	} {
		out, err := runPrerm(t, "echo '"+config+"' >etc/docker/daemon.json")
		if err != nil || strings.Contains(out, "any local user") != want {
			t.Errorf("prerm with daemon.json %s returned %v, output %q; want a mirror warning: %t",
				config, err, out, want)
		}
	}
}

// dpkg has a separate purge step that disables the units, so "apt remove" leaves them enabled for a reinstallation.
func TestPrermDisablesUnitsOnlyOnRPMRemoval(t *testing.T) {
	for prepare, want := range map[string]bool{
		"set -- 0":                           true,
		"set -- 0; rmdir run/systemd/system": true, // systemd is not running
		"set -- 1":                           false,
		"set -- remove":                      false,
		"set -- upgrade 2":                   false,
	} {
		out, err := runPrerm(t, prepare)
		if err != nil || strings.Contains(out, "systemctl disable") != want {
			t.Errorf("prerm after %q returned %v, output %q; want the units disabled: %t", prepare, err, out, want)
		}
	}
}

func TestPurgeKeepsPushedImagesUnlessDrained(t *testing.T) {
	postrm, err := os.ReadFile(filepath.Join(root, "packaging/scripts/postrm"))
	check(t, err)
	t.Setenv("POSTRM", relativePaths(string(postrm)))
	const setUp = `mkdir -p var/lib/p2pd data etc/p2pd etc/systemd/system/p2pd.service.d; touch etc/p2pd/token
trap 'set -- purge; eval "$POSTRM"; find var etc -name p2pd -printf "kept %p\n"' EXIT
`
	const pushed = `echo '{"size":1,"hosted":true}' >`
	const inDefaultDir = pushed + "var/lib/p2pd/a.meta;"
	const elsewhere = pushed + "data/a.meta;"
	const toConfig = " >etc/p2pd/p2pd.yaml"
	const toUnit = " >etc/systemd/system/p2pd.service.d/override.conf"
	example, err := os.ReadFile(filepath.Join(root, "packaging/p2pd.yaml"))
	check(t, err)
	t.Setenv("EXAMPLE", string(example))

	for prepare, want := range map[string]bool{
		"":           false,
		inDefaultDir: true,
		inDefaultDir + "touch var/lib/p2pd.drained":                           true, // left by an earlier removal
		inDefaultDir + "systemctl() { [ $1 != --quiet ]; }; timeout() { :; }": true, // p2pd is stopped
		inDefaultDir + "timeout() { :; }":                                     false,

		pushed + `data/a.meta; echo 'data_dir: "data" # large disk' >etc/p2pd/p2pd.yaml`: true,

		elsewhere + `printf '\357\273\277data_dir: data'` + toConfig:     true,
		elsewhere + `echo 'data_dir: data' | iconv -t UTF-16` + toConfig: true,
		elsewhere + `echo Environment=P2PD_DATA_DIR=data` + toUnit:       true,
		elsewhere + `echo ExecStart=p2pd --data-dir data` + toUnit:       true,
		elsewhere + `echo ExecStart=p2pd --config other.yaml` + toUnit:   true,
		elsewhere + `echo EnvironmentFile=p2pd.env` + toUnit:             true,
		elsewhere + `timeout() { :; }; echo 'data_dir: data'` + toConfig: false,
		`printf %s "$EXAMPLE"` + toConfig:                                false,
		`echo '#data_dir: data' | iconv -t UTF-16` + toConfig:            false,
		`echo Environment=P2PD_CACHE_MIN_FREE=1MiB` + toUnit:             false,
	} {
		out, err := runPrerm(t, setUp+prepare)
		check(t, err)
		for _, text := range []string{"kept var/lib/p2pd", "kept etc/p2pd", "run: rm -r"} {
			if strings.Contains(out, text) != want {
				t.Errorf("purge after %q printed %q; want it to contain %q: %t", prepare, out, text, want)
			}
		}
	}
}

// The printed command must not contain a configured path, which the shell could split into other paths.
func TestPurgePrintsOnlyFixedPaths(t *testing.T) {
	postrm, err := os.ReadFile(filepath.Join(root, "packaging/scripts/postrm"))
	check(t, err)

	const setUp = `mkdir -p 'srv/a b' etc/p2pd; echo '{"hosted":true}' >'srv/a b/a.meta'
echo 'data_dir: srv/a b' >etc/p2pd/p2pd.yaml
`
	cmd := exec.Command("sh", "-c", setUp+relativePaths(string(postrm)), "postrm", "purge")
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()

	const want = "run: rm -r var/lib/p2pd etc/p2pd\n"
	if err != nil || !strings.Contains(string(out), want) {
		t.Errorf("purge returned %v with output %q; want it to contain %q", err, out, want)
	}
}

// The package removal script must warn if the running Docker daemon uses a local mirror that daemon.json does not list.
// This happens if a dockerd flag sets the mirror, or if the file was edited without a restart.
func TestPrermWarnsIfRunningDockerUsesLocalMirror(t *testing.T) {
	const local = `docker() { echo '["https://corp/","http://localhost:5000/"]'; };`
	for prepare, want := range map[string]bool{
		local: true,
		local + `systemctl() { [ "$1" = stop ]; }`: false, // Docker is stopped, and querying it would start it.
		`docker() { echo '["https://corp/"]'; }`:   false,
		`docker() { false; }`:                      false,
	} {
		out, err := runPrerm(t, `timeout() { shift; "$@"; };`+prepare)
		if err != nil || strings.Contains(out, "any local user") != want {
			t.Errorf("prerm with mocks %s returned %v, output %q; want a mirror warning: %t", prepare, err, out, want)
		}
	}
}

func TestPrermWarnsIfHostsTOMLListsLocalMirror(t *testing.T) {
	for text, want := range map[string]bool{
		`[host."http://localhost:5000"]`:    true,
		`[host."http://127.0.0.1:5000/v2"]`: true,
		`server = "http://127.0.0.1:5000"`:  true,
		`# [host."http://localhost:5000"]`:  false,
		`[host."https://corp"]`:             false,
	} {
		out, err := runPrerm(t, "mkdir -p etc/docker/certs.d/docker.io; echo '"+text+"' >."+hubHostsFile)
		if err != nil || strings.Contains(out, "hosts.toml still lists") != want {
			t.Errorf("prerm with hosts.toml %s returned %v, output %q; want a mirror warning: %t", text, err, out, want)
		}
	}
}
