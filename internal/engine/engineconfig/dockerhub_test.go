package engineconfig

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"
	"golang.org/x/net/http/httpproxy"
)

const (
	hubPath = "certs.d/docker.io/hosts.toml"

	nodeEntry      = "[host.'http://127.0.0.1:5000']\ncapabilities = ['pull', 'resolve']\n"
	corpEntry      = "[host.'https://corp']\ncapabilities = ['pull', 'resolve']\n"
	pushEntry      = "[host.'https://registry-1.docker.io']\ncapabilities = ['push']\n"
	referrersEntry = "[host.'http://127.0.0.1:5000/v2']\n"
	corpReferrers  = "[host.'https://corp/']\n"

	corpMirror         = `{"registry-mirrors": ["https://corp"]}`
	insecureCorpMirror = `{"registry-mirrors": ["https://corp"], "insecure-registries": ["corp"]}`
)

// dockerWith returns a Docker engine whose configuration directory contains the given files.
func dockerWith(t *testing.T, files map[string]string) Engine {
	t.Helper()
	e, _ := engineWith(t, "docker", daemonFile, "{}")
	for name, text := range files {
		must(t, replace(e.Dir, name, text))
	}
	return e
}

// checkHubFile compares the settings and host order in Docker Hub's hosts.toml. In want, DIR stands for certs.d.
func checkHubFile(t *testing.T, e Engine, want string) {
	t.Helper()
	want = strings.ReplaceAll(want, "DIR", dockerHostsDir(e))
	got, err := read(filepath.Join(e.Dir, hubPath))
	must(t, err)

	var gotValues, wantValues table
	must(t, toml.Unmarshal([]byte(got.Text), &gotValues))
	must(t, toml.Unmarshal([]byte(want), &wantValues))
	gotOrder, _ := hosts(got.Text)
	wantOrder, _ := hosts(want)
	if !reflect.DeepEqual(gotValues, wantValues) || !slices.Equal(gotOrder, wantOrder) {
		t.Errorf("hosts.toml =\n%s\nwant\n%s", got.Text, want)
	}
}

func TestDockerHubConfigPreservesExistingSettings(t *testing.T) {
	const (
		hubTLS = "ca = ['DIR/docker.io/ca.crt']\nclient = [['DIR/docker.io/a.cert', 'DIR/docker.io/a.key']]\n"
		server = "server = 'https://registry-1.docker.io'\n"
		custom = "server = 'https://own/api'\noverride_path = true\nheader = {x = 'y'}\n"
	)

	for name, c := range map[string]struct {
		files map[string]string
		want  string
	}{
		"default": {nil, nodeEntry + pushEntry + referrersEntry},
		"mirror CA": {
			map[string]string{daemonFile: corpMirror, "certs.d/corp/ca.crt": ""},
			nodeEntry + corpEntry + "ca = ['DIR/corp/ca.crt']\n" + pushEntry + referrersEntry +
				corpReferrers + "ca = ['DIR/corp/ca.crt']\n",
		},
		"insecure mirror": {
			map[string]string{daemonFile: insecureCorpMirror},
			nodeEntry + corpEntry + "skip_verify = true\n" + pushEntry + referrersEntry +
				corpReferrers + "skip_verify = true\n",
		},
		"mirror in insecure network": {
			map[string]string{
				daemonFile: `{"registry-mirrors": ["https://[fd00::1]"], "insecure-registries": ["fd00::/64"]}`,
			},
			nodeEntry + strings.Replace(corpEntry, "corp", "[fd00::1]", 1) + "skip_verify = true\n" +
				pushEntry + referrersEntry + "[host.'https://[fd00::1]/']\nskip_verify = true\n",
		},
		"Hub as mirror": {
			map[string]string{daemonFile: `{"registry-mirrors": ["https://registry-1.docker.io"]}`},
			nodeEntry + strings.Replace(corpEntry, "corp", "registry-1.docker.io", 1) +
				strings.Replace(pushEntry, ".io", ".io/", 1) + referrersEntry +
				"[host.'https://registry-1.docker.io//']\n",
		},
		"Hub certificates": {
			map[string]string{
				daemonFile:                 corpMirror,
				"certs.d/docker.io/ca.crt": "",
				"certs.d/docker.io/a.cert": "",
				"certs.d/docker.io/a.key":  "",
			},
			hubTLS + nodeEntry + corpEntry + hubTLS + pushEntry + hubTLS + referrersEntry + corpReferrers + hubTLS,
		},
		"server setting only": {
			map[string]string{daemonFile: corpMirror, hubPath: server},
			server + nodeEntry + corpEntry + pushEntry + referrersEntry + corpReferrers,
		},
		"custom server": {
			map[string]string{hubPath: custom},
			custom + nodeEntry + "[host.'https://own/api']\ncapabilities = ['push']\n" +
				"override_path = true\nheader = {x = 'y'}\n" + referrersEntry,
		},
		"pushes disabled": {
			map[string]string{hubPath: server + "capabilities = ['pull']\n"},
			server + "capabilities = ['pull']\n" + nodeEntry,
		},
		"mirrors already overridden": {
			map[string]string{daemonFile: corpMirror, hubPath: "[host.own]\n"},
			nodeEntry + "[host.own]\n" + pushEntry + referrersEntry,
		},
		"default directory": {
			map[string]string{"certs.d/_default/hosts.toml": corpEntry},
			nodeEntry + corpEntry + pushEntry + referrersEntry,
		},
		"insecure server": {
			map[string]string{daemonFile: `{"insecure-registries": ["own"]}`, hubPath: custom},
			custom,
		},
		"insecure Hub": {map[string]string{daemonFile: `{"insecure-registries": ["registry-1.docker.io"]}`}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			e := dockerWith(t, c.files)
			for _, docker := range [][2]string{{"20.10.24", classicStore}, {"29.8.1", containerdStore}} {
				e.queryDocker = fakeDockerQuery(docker[0], docker[1])
				apply(t, e, mirror)
				checkHubFile(t, e, c.want)
			}

			if changes, err := e.Plan(t.Context(), mirror); len(changes) > 0 || err != nil {
				t.Errorf("second Plan = %v, %v; want no changes", changes, err)
			}

			undo(t, e)
			checkFile(t, filepath.Join(e.Dir, hubPath), c.files[hubPath])
		})
	}
}

func TestDockerHubConfigDropsRemovedMirror(t *testing.T) {
	e := dockerWith(t, map[string]string{daemonFile: corpMirror})
	apply(t, e, mirror)

	must(t, replace(e.Dir, daemonFile, "{}"))
	apply(t, e, mirror)
	checkHubFile(t, e, nodeEntry+pushEntry+referrersEntry)
}

func TestDockerHubConfigRecognizesManualSetup(t *testing.T) {
	manual := strings.ReplaceAll(nodeEntry+pushEntry+referrersEntry, "127.0.0.1", "localhost")
	e := dockerWith(t, map[string]string{hubPath: manual})

	apply(t, e, mirror)
	checkFile(t, filepath.Join(e.Dir, hubPath), manual)

	tree := hostsTree{configPath: dockerHostsDir(e)}
	if got := tree.settings(mirror, "docker.io", httpproxy.Config{}).mirrors; len(got) > 0 {
		t.Errorf("existing mirrors = %q; want none", got)
	}

	// Undo must remove every host entry, because Docker ignores registry-mirrors if hosts.toml lists any host.
	undo(t, e)
	checkHubFile(t, e, "")
}

// Docker Hub's hosts.toml must exist whenever daemon.json lists the node, even if Docker Hub is not an upstream.
func TestDockerHubConfigIsWrittenRegardlessOfUpstreams(t *testing.T) {
	e := dockerWith(t, nil)
	for _, m := range []Mirror{{Address: mirror.Address}, mirror.Skip("docker.io")} {
		apply(t, e, m)
		checkHubFile(t, e, nodeEntry+pushEntry+referrersEntry)
	}
}

func TestDockerHubConfigFailsCheckOnlyIfItBypassesNode(t *testing.T) {
	m := Mirror{Address: mirror.Address, Upstreams: []string{"docker.io"}}
	for text, want := range map[string]error{"": nil, "ca = 'ca.crt'": nil, corpEntry: ErrInactive} {
		e := dockerWith(t, map[string]string{hubPath: text})
		if err := checkDocker(t.Context(), e, m); !errors.Is(err, want) {
			t.Errorf("checking Docker with hosts.toml %q returned %v; want %v", text, err, want)
		}
	}
}

func TestProxyIgnoresMirrorTLSSettings(t *testing.T) {
	const mirrorTLS = "ca = 'corp.pem'\nclient = 'a'\nskip_verify = true"
	e := dockerWith(t, map[string]string{
		hubPath:                      "ca = 'hub.pem'\n" + corpEntry + mirrorTLS,
		"certs.d/docker.io/hub.pem":  "Hub CA",
		"certs.d/docker.io/corp.pem": "mirror CA",
	})

	got, err := e.proxiedRegistry(t.Context(), dockerInfo{}, Mirror{Address: mirror.Address}, "docker.io")
	if err != nil || got.CA != "Hub CA\n" {
		t.Errorf("proxy settings for docker.io = %+v (error: %v); want only Docker Hub's CA", got, err)
	}
}

func TestHostsFileIsSkippedForInsecureRegistry(t *testing.T) {
	for config, wantFile := range map[string]bool{
		`{"IndexConfigs": {"ghcr.io": {"Secure": false}}}`:      false,
		`{"InsecureRegistryCIDRs": ["10.0.0.0/8"]}`:             false,
		`{"InsecureRegistryCIDRs": ["127.0.0.0/8", "::1/128"]}`: true,
	} {
		info := dockerInfo{ServerVersion: "29.8.1", DriverStatus: [][2]string{{"driver-type", containerdStore}}}
		must(t, json.Unmarshal([]byte(config), &info.RegistryConfig))

		if reason := info.noHostsFileReason(dockerWith(t, nil), mirror, "ghcr.io"); (reason == "") != wantFile {
			t.Errorf("with registry settings %s, reason to skip hosts.toml = %q; want the file written: %t",
				config, reason, wantFile)
		}
	}
}

// A rollback must clear Docker's mirror list before removing Docker Hub's hosts.toml. Otherwise, dockerd would keep the
// node as a mirror, and without that file it would stop verifying Docker Hub's certificate.
func TestRollbackClearsDockerMirrors(t *testing.T) {
	e := dockerWith(t, nil)
	cleared := false
	e.beforeUndo = func(_ context.Context, _ Engine, c Change) error {
		_, err := os.Stat(filepath.Join(e.Dir, hubPath))
		cleared = err == nil && c.After.Text == "{}"
		return nil
	}

	changes, err := e.Plan(t.Context(), mirror)
	must(t, err)

	err = e.apply(t.Context(), changes, func(context.Context) error { return ErrInactive })
	if !errors.Is(err, ErrInactive) || !cleared {
		t.Errorf("failed setup returned %v, mirrors cleared before removing hosts.toml = %t; want ErrInactive, true",
			err, cleared)
	}
}

func TestCheckDetectsDisabledTLSVerificationForDockerHub(t *testing.T) {
	const withReferrers = "[host.'http://127.0.0.1:5000']\ncapabilities = ['pull', 'resolve', 'referrers']"
	for _, c := range []struct {
		version, file, text string
		wantExposed         bool
	}{
		{"27.5.1", daemonFile, "{}", false},
		{"28.0.0", daemonFile, "{}", true},
		{"29.8.1", daemonFile, `{"insecure-registries": ["registry-1.docker.io"]}`, false},
		{"29.8.1", hubPath, "server = 'https://registry-1.docker.io'", true},
		{"29.8.1", hubPath, nodeEntry + "invalid", true},
		{"29.8.1", hubPath, nodeEntry + pushEntry + referrersEntry, false},
		{"29.8.1", hubPath, withReferrers, false},
		{"28.5.2", hubPath, withReferrers, true},
	} {
		e := dockerWith(t, map[string]string{c.file: c.text})
		e.queryDocker = fakeDockerQuery(c.version, classicStore)

		err := e.CheckHubVerification(t.Context(), mirror)
		if err != nil && !strings.Contains(err.Error(), "does not verify Docker Hub's certificate") {
			t.Errorf("CheckHubVerification for Docker %s with %q failed unexpectedly: %v", c.version, c.text, err)
		}
		if (err != nil) != c.wantExposed {
			t.Errorf("CheckHubVerification for Docker %s with %q = %v; want an error: %t",
				c.version, c.text, err, c.wantExposed)
		}
	}
}

func TestUndoKeepsManuallyConfiguredDockerHubCA(t *testing.T) {
	const ca = "ca = 'hub.pem'\n"
	e := dockerWith(t, map[string]string{hubPath: ca + nodeEntry + pushEntry + ca + referrersEntry})
	apply(t, e, mirror)

	undo(t, e)
	checkHubFile(t, e, ca)
}

func TestUndoKeepsDockerHubConfigIfReloadFails(t *testing.T) {
	e := dockerWith(t, nil)
	apply(t, e, mirror)
	changes, err := e.PlanUndo()
	must(t, err)

	e.beforeUndo = func(context.Context, Engine, Change) error { return errors.New("reload failed") }
	if err := e.Undo(t.Context(), changes); err == nil {
		t.Error("Undo succeeded while Docker still lists the node; want an error")
	}
	checkHubFile(t, e, nodeEntry+pushEntry+referrersEntry)

	if again, err := e.PlanUndo(); err != nil || !slices.Equal(again, changes) {
		t.Errorf("PlanUndo after the failure = %v, %v; want %v", again, err, changes)
	}
}

func TestDockerHubCAAlsoAppliesToHostAliasAndMirrors(t *testing.T) {
	e := dockerWith(t, map[string]string{
		hubPath:                     "server = 'https://index.docker.io'\nca = 'hub.pem'\n",
		"certs.d/docker.io/hub.pem": "Hub CA",
	})

	got, err := e.proxiedRegistry(t.Context(), dockerInfo{}, mirror, "docker.io")
	if err != nil || got.CA != "Hub CA\n" {
		t.Errorf("proxy settings for docker.io = %+v (error: %v); want Docker Hub's CA", got, err)
	}

	settings := dockerInfo{}.hosts(e).settings(mirror, "docker.io", httpproxy.Config{})
	if got := settings.caFile("corp"); filepath.Base(got) != "hub.pem" {
		t.Errorf("CA file for a mirror listed in registry-mirrors = %q; want hub.pem", got)
	}
}

func TestPortChangeUpdatesDaemonJSONAndHostsFile(t *testing.T) {
	e := dockerWith(t, map[string]string{daemonFile: corpMirror})
	apply(t, e, Mirror{Address: "127.0.0.1:5001"})

	apply(t, e, mirror)
	checkHubFile(t, e, nodeEntry+corpEntry+pushEntry+referrersEntry+corpReferrers)
	checkFile(t, filepath.Join(e.Dir, daemonFile), `{"registry-mirrors": ["http://127.0.0.1:5000","https://corp"]}`)
}
