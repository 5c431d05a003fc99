package engineconfig

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// mentionsNode reports whether any file under dir contains the node's port.
func mentionsNode(t *testing.T, dir string) (found bool) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, entry os.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		file, err := read(path)
		found = found || strings.Contains(file.Text, ":5000")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// checkFile checks that the file at path has the content want. If want is empty, the file must not exist.
func checkFile(t *testing.T, path, want string) {
	t.Helper()
	if got, _ := read(path); got != (Content{want, want != ""}) {
		t.Errorf("content of %s = %+v; want %q", filepath.Base(path), got, want)
	}
}

// editFile simulates a manual edit by replacing the first occurrence of old. If old is empty, it appends to the file.
func editFile(t *testing.T, path, old, replacement string) {
	t.Helper()
	c, err := edit(path, func(text string) (string, error) {
		if old == "" {
			return text + replacement, nil
		}
		return strings.Replace(text, old, replacement, 1), nil
	})
	if err != nil || c.Before == c.After {
		t.Fatalf("cannot replace %q in %q: %v", old, c.Before.Text, err)
	}
	must(t, c.write())
}

func TestUndoKeepsLaterEdits(t *testing.T) {
	const (
		dropIn   = "registries.conf.d/zz-pullonce.conf"
		ghcr     = "certs.d/ghcr.io/hosts.toml"
		ownHost  = "# ours\n[host.a]\nclient = [\n['b', 'c']\n]\n"
		ownEntry = "[[registry]]\nlocation = 'a.test'\n[[registry.mirror]]\nlocation = 'b.test'\n"
	)

	for _, c := range []struct{ engine, file, old, replacement, want string }{
		{"docker", daemonFile, "{", `{"log-level": "warn",`, "{\"log-level\": \"warn\"\n}\n"},
		{
			"docker", daemonFile, `5000"`, `5000", "http://localhost:5001"`,
			"{\n  \"registry-mirrors\": [\"http://localhost:5001\"]\n}\n",
		},
		{"docker", ghcr, "", ownHost, ownHost},
		{"docker", ghcr, "", "[host.'http://127.0.0.1:5000'.header]\na = 'b'\n", ""},
		{"docker", "certs.d/a.test/hosts.toml", "", "invalid", "invalid"},
		{"containerd", ghcr, "", ownHost, ownHost},
		{"containerd", ghcr, "", "[host.a]", "[host.a]"},
		{"containerd", "config.toml", "\n", "\nroot = '/a'\n", "version = 2\nroot = '/a'\n"},
		{"podman", dropIn, "", ownEntry, ownEntry},
		{"crio", dropIn, "insecure = true", "insecure = false", ""},
	} {
		e, _ := engineWith(t, c.engine, "unused", "")
		path := filepath.Join(e.Dir, c.file)
		apply(t, e, mirror)
		editFile(t, path, c.old, c.replacement)

		undo(t, e)
		if got, _ := read(path); strings.TrimLeft(got.Text, "\n") != c.want || got.Exists != (c.want != "") {
			t.Errorf("file %s of engine %s after manual edit %q and Undo = %+v; want %q",
				c.file, c.engine, c.replacement, got, c.want)
		}
		if mentionsNode(t, e.Dir) {
			t.Errorf("after edit %q and Undo, the %s configuration still lists the node", c.replacement, c.engine)
		}
	}
}

// Undo removes config_path unless the operator has added files to that directory since setup.
func TestUndoKeepsConfigPathIfInUse(t *testing.T) {
	e, _ := engineWith(t, "containerd", "unused", "")
	path := filepath.Join(e.Dir, "config.toml")
	apply(t, e, mirror)
	undo(t, e)
	checkFile(t, path, "")

	apply(t, e, mirror)
	withPath, _ := read(path)
	editFile(t, filepath.Join(e.Dir, "certs.d/a.test/ca.crt"), "", "a")
	undo(t, e)
	checkFile(t, path, withPath.Text)
}

// Docker needs its hosts.toml to verify Docker Hub's certificate, even if containerd reads the same directory.
func TestUndoContainerdKeepsDockerHostsFiles(t *testing.T) {
	for name, configPath := range map[string]string{
		"list":    "ETC/containerd/certs.d:ETC/docker/certs.d",
		"shared":  "ETC/docker/certs.d/",
		"symlink": "ETC/link",
	} {
		t.Run(name, func(t *testing.T) {
			etc := t.TempDir()
			docker, _ := engineWith(t, "docker", "unused", "")
			docker.Dir = filepath.Join(etc, "docker")
			containerd, _ := engineWith(t, "containerd", "unused", "")
			containerd.Dir = filepath.Join(etc, "containerd")
			must(t, os.MkdirAll(dockerHostsDir(docker), 0o755))
			must(t, os.Symlink("docker/certs.d", filepath.Join(etc, "link")))
			editFile(t, filepath.Join(containerd.Dir, "config.toml"), "",
				fmt.Sprintf("[plugins.cri.registry]\nconfig_path = %q\n", strings.ReplaceAll(configPath, "ETC", etc)))

			apply(t, docker, mirror)
			apply(t, containerd, mirror)
			hubFile := filepath.Join(docker.Dir, hubPath)
			before, _ := read(hubFile)

			undo(t, containerd)
			checkFile(t, hubFile, before.Text)
			checkFile(t, filepath.Join(containerd.Dir, hubPath), "")

			undo(t, docker)
			apply(t, containerd, mirror)
			undo(t, containerd)
			if mentionsNode(t, etc) {
				t.Error("a file still lists the node after both engines were undone")
			}
		})
	}
}

// If setup configured Docker, a running daemon may use the node even though daemon.json no longer lists it. If the
// operator configured Docker manually, nothing else would remove the files for the other registries.
func TestUndoContainerdDependsOnDockerSetup(t *testing.T) {
	for _, c := range []struct {
		isSetUp      bool
		daemon, want string
	}{
		{true, "{}", "docker.io ghcr.io registry-1.docker.io"},
		{false, `{"registry-mirrors": ["http://127.0.0.1:5000"]}`, "docker.io"},
	} {
		etc := t.TempDir()
		docker, _ := engineWith(t, "docker", "unused", "")
		docker.Dir = filepath.Join(etc, "docker")
		containerd, _ := engineWith(t, "containerd", "unused", "")
		containerd.Dir = filepath.Join(etc, "containerd")
		editFile(t, filepath.Join(containerd.Dir, "config.toml"), "",
			fmt.Sprintf("[plugins.cri.registry]\nconfig_path = %q\n", dockerHostsDir(docker)))

		if c.isSetUp {
			apply(t, docker, mirror)
		}
		apply(t, containerd, mirror)
		must(t, os.WriteFile(filepath.Join(docker.Dir, daemonFile), []byte(c.daemon), 0o644))
		undo(t, containerd)

		if got := mirroredRegistries(docker); got != c.want {
			t.Errorf("registries left with daemon.json %s = %q; want %q", c.daemon, got, c.want)
		}
	}
}

func TestSetupRecognizesLoopbackAliases(t *testing.T) {
	m := Mirror{Address: mirror.Address, Upstreams: []string{"docker.io"}}
	for address, want := range map[string]error{
		"localhost:5000":      nil,
		"LocalHost:5000":      nil,
		"[::1]:5000":          nil,
		"127.0.0.1:5000":      nil,
		"localhost:5001":      ErrInactive,
		"127.0.0.2:5000":      ErrInactive,
		"localhost.test:5000": ErrInactive,
	} {
		const server, registry = "server = 'a'\n", "[[registry]]\nlocation = 'docker.io'\n"
		for _, c := range []struct {
			engine, file, text, without string
			check                       func(Engine) error
		}{
			{"docker", daemonFile, `{"a": 1, "registry-mirrors": ["http://%s"]}`, `{"a": 1}`, func(e Engine) error {
				return e.CheckDockerInfo(fmt.Appendf(nil, `{"RegistryConfig": {"Mirrors": ["http://%s/"]}}`, address),
					m)
			}},
			{
				"containerd", "certs.d/docker.io/hosts.toml", server + "[host.'http://%s']\n", server,
				func(e Engine) error {
					return hostsTree{configPath: filepath.Join(e.Dir, "certs.d")}.check(m, m.Upstreams...)
				},
			},
			{
				"podman", "registries.conf", registry + "[[registry.mirror]]\nlocation = '%s'\n", registry,
				func(e Engine) error {
					return e.CheckPodmanRegistries(fmt.Appendf(nil, `{"docker.io": {"Mirrors": [{"Location": %q}]}}`,
						address), m)
				},
			},
		} {
			text := fmt.Sprintf(c.text, address)
			e, path := engineWith(t, c.engine, c.file, text)
			if err := c.check(e); !errors.Is(err, want) {
				t.Errorf("checking %s with mirror %s = %v; want %v", c.engine, address, err, want)
			}

			undo(t, e)
			checkFile(t, path, text) // Without a prior setup, Undo must keep the entry: it may be another registry.

			apply(t, e, m)
			if want != nil {
				undo(t, e)
				checkFile(t, path, text)
				continue
			}

			checkFile(t, path, text)
			file, _ := read(dropInOf(e))
			if strings.Count(file.Text, ":5000") > strings.Count(file.Text, "prefix =") {
				t.Errorf("%s configuration lists the node more than once for a registry:\n%s", c.engine, file.Text)
			}

			undo(t, e)
			checkFile(t, path, c.without)
		}
	}
}

func TestUndoFailsIfMirrorCannotBeRemoved(t *testing.T) {
	for _, c := range []struct{ engine, file, text string }{
		{"docker", daemonFile, `{"registry-mirrors": ["http://localhost:5000"],}`},
		{"containerd", "certs.d/a.test/hosts.toml", "host = {'http://localhost:5000' = {}}"},
		{"podman", "registries.conf", "[[registry]]\nlocation = 'a.test'\nmirror = [{location = 'localhost:5000'}]"},
	} {
		e, _ := engineWith(t, c.engine, "unused", "")
		apply(t, e, mirror)
		must(t, Change{Path: filepath.Join(e.Dir, c.file), After: Content{c.text, true}}.write())

		if _, err := e.PlanUndo(); err == nil || !strings.Contains(err.Error(), c.file) {
			t.Errorf("PlanUndo with %q = %v; want an error that mentions %s", c.text, err, c.file)
		}
	}
}

func TestFastStartUndoKeepsLaterEdits(t *testing.T) {
	const (
		handlers = "\n[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes."
		runc     = handlers + "runc]\n  runtime_type = \"io.containerd.runc.v2\"\n"
		options  = handlers + "runc.options]\nSystemdCgroup = true\n"
	)

	for _, c := range []struct{ engine, file, before, old, replacement, want string }{
		{
			"docker", dockerFile, `{"storage-driver": "zfs"}`, "{", `{"debug": true,`,
			`{"debug": true,"storage-driver": "zfs"}`,
		},
		{"docker", dockerFile, "{}", `{"containerd`, `{"cdi":true,"containerd`, "{\n  \"features\": {\"cdi\":true}\n}"},
		{"docker", configFile, "version = 2\n", "", "[debug]\n", "version = 2\n[debug]\n"},
		{"containerd", configFile, "version = 2\n", "", options, "version = 2\n" + runc + options},
		{
			"containerd", configFile, "version = 3\n", `snapshotter = "pullonce"`, `snapshotter = "zfs"`,
			`version = 3 [plugins."io.containerd.cri.v1.images"] snapshotter = "zfs"`,
		},
	} {
		_, f := newFakeHost(t, c.engine, map[string]string{c.file: c.before})
		enableFastStart(t, f)
		editFile(t, f.path(c.file), c.old, c.replacement)

		must(t, disableFastStart(t.Context(), f))
		got, _ := read(f.path(c.file))
		if strings.Join(strings.Fields(got.Text), " ") != strings.Join(strings.Fields(c.want), " ") {
			t.Errorf("file after edit %q and Undo = %q; want %q", c.replacement, got.Text, c.want)
		}
	}

	_, f := newFakeHost(t, "containerd", map[string]string{configFile: "version = 2\n"})
	enableFastStart(t, f)
	editFile(t, f.path(configFile), "runtime_type", "snapshotter = 'pullonce'\nruntime_type")
	if _, err := f.PlanUndo(); err == nil || !strings.Contains(err.Error(), "would break containerd") {
		t.Errorf("PlanUndo while a runtime handler uses the snapshotter = %v; want an error", err)
	}
}

func TestUndoKeepsHostedRegistryConfig(t *testing.T) {
	const text = "[host.\"http://127.0.0.1:5000/v2/farm.internal\"]\n  override_path = true\n"
	e, path := engineWith(t, "containerd", "certs.d/farm.internal/hosts.toml", text)
	apply(t, e, mirror)
	undo(t, e)
	checkFile(t, path, text)
}
