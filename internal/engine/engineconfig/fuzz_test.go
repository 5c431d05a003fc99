package engineconfig

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"
)

// unmanagedSettings parses a configuration file and returns its values by key path. It omits the keys that setup may
// change.
func unmanagedSettings(file, text string) (map[string]string, error) {
	decode := toml.Unmarshal
	if filepath.Base(file) == daemonFile {
		decode = func(raw []byte, to any) error {
			decoder := json.NewDecoder(strings.NewReader(strings.TrimPrefix(string(raw), byteOrderMark)))
			decoder.UseNumber()
			return decoder.Decode(to)
		}
	}
	var all table
	err := decode([]byte(text), &all)

	managed := []string{
		"registry-mirrors", "storage-driver", "containerd-snapshotter", "lazy-pull",
		"config_path", "disable_snapshot_annotations", Snapshotter,
	}
	found := map[string]string{}
	var walk func(path string, t table)
	walk = func(path string, t table) {
		for key, value := range t {
			if value == nil || slices.ContainsFunc(managed, func(k string) bool { return strings.EqualFold(k, key) }) {
				continue
			}
			if list, isList := value.([]any); isList && strings.EqualFold(key, insecureKey) {
				value = slices.DeleteFunc(list, func(entry any) bool { return entry == mirror.grantAddress() })
			}
			if inner, isTable := value.(table); isTable {
				walk(fmt.Sprintf("%s%q.", path, key), inner)
			} else {
				found[fmt.Sprintf("%s%q", path, key)] = fmt.Sprint(value)
			}
		}
	}

	walk("", all)
	return found, err
}

// FuzzConfigFiles checks that setup either rejects a configuration file or makes an idempotent edit that preserves the
// operator's settings.
func FuzzConfigFiles(f *testing.F) {
	const cri = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".containerd]\n"
	files := []struct {
		engine, name string
		seeds        []string // Plan must accept the first seed
	}{
		{"docker", daemonFile, []string{
			`{"z":1e3,"registry-mirrors":["https://a"],"features":{"cdi":true},"insecure-registries":["a/8"]}`,
			`{"registry-mirrors":["a"],"registry-mirrors":["b"],"features":{"a":true},"features":{}}`,
			`{"Registry-Mirrors":["a"],"Features":{"containerd-snapshotter":false}}`,
		}},
		{"containerd", "config.toml", []string{
			cri + "default_runtime_name = 'a'\n[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.a]\nb = 1\n",
			"version = 3\n[plugins.other]\nconfig_path = ''\n[plugins.'io.containerd.cri.v1.images'.registry]\n",
		}},
		{
			"containerd", "certs.d/ghcr.io/hosts.toml",
			[]string{"server = 'a'\n[host.b]\nca = ['c']\n[header]\nx = '''\n[host\n'''"},
		},
		{"podman", "registries.conf", []string{
			"[[registry]]\nlocation = 'docker.io'\nmirror = [{location = 'a'}]\n[[registry]]\nprefix = '*.io'\n" +
				"[[registry.mirror]]\n",
		}},
	}

	for i, file := range files {
		for _, seed := range file.seeds {
			f.Add(uint8(i), seed)
		}
	}

	f.Fuzz(func(t *testing.T, kind uint8, text string) {
		file := files[int(kind)%len(files)]
		e, path := engineWith(t, file.engine, file.name, "")
		checkEdit(t, file.name, text, func(text string) (string, error) {
			must(t, os.WriteFile(path, []byte(text), 0o644))
			changes, err := e.Plan(t.Context(), mirror)
			if err != nil {
				if text == file.seeds[0] {
					t.Errorf("Plan for %s with %q = %v; want nil", file.name, text, err)
				}
				return "", err
			}

			for _, c := range changes {
				if c.Path == path {
					text = c.After.Text
				} else if _, err := unmanagedSettings(c.Path, c.After.Text); err != nil {
					t.Errorf("Plan produced invalid content for %s: %v\n%s", c.Path, err, c.After.Text)
				}
			}

			if urls, _ := dockerMirrors(text); file.name == daemonFile && !startsWith(urls, mirror) {
				t.Errorf("registry-mirrors = %q in %q; want the node listed first", urls, text)
			}
			return text, nil
		})

		checkEdit(t, file.name, text, func(text string) (string, error) {
			if file.name == daemonFile {
				return withoutJSONKey(text, "registry-mirrors")
			}
			return withoutSnapshotter(text, "")
		})

		switch file.name {
		case daemonFile:
			checkEdit(t, file.name, text, withStorageDriver)
		case "config.toml":
			checkEdit(t, file.name, text, func(text string) (string, error) {
				return withDefaultSnapshotter(text, e.Dir, true)
			})
		}
	})
}

// checkEdit checks that edit is idempotent and preserves unmanaged settings, unless it rejects the text.
func checkEdit(t *testing.T, file, text string, edit func(string) (string, error)) {
	t.Helper()
	edited, err := edit(text)
	if err != nil {
		return
	}

	if again, err := edit(edited); err != nil || again != edited {
		t.Errorf("editing %q produced %q, and editing it again produced %q (error: %v); want identical results",
			text, edited, again, err)
	}

	before, _ := unmanagedSettings(file, text) // An empty file is valid input, but fails to parse as JSON.
	after, err := unmanagedSettings(file, edited)
	if err != nil {
		t.Fatalf("editing %q produced %q, which cannot be parsed: %v", text, edited, err)
	}
	for key, value := range before {
		if after[key] != value {
			t.Errorf("editing %q produced %q, which sets %s to %q; want %q", text, edited, key, after[key], value)
		}
	}
}
