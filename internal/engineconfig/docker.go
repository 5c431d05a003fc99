package engineconfig

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

const daemonFile = "daemon.json"

// planDocker returns the changes that make m the first of registry-mirrors in daemon.json, and the first host in the
// hosts.toml of other upstreams. Only Docker 28 and later with the containerd image store reads those files. They do no
// harm before an upgrade.
func planDocker(e Engine, m Mirror) ([]Change, error) {
	c, err := edit(filepath.Join(e.Dir, daemonFile), func(text string) (string, error) {
		mirrors, err := dockerMirrors(text)
		if err != nil || startsWith(mirrors, m) {
			return text, err
		}
		others := slices.DeleteFunc(mirrors, m.hasURL)
		return withDockerMirrors(text, append([]string{m.url()}, others...))
	})
	if err != nil {
		return nil, err
	}
	files, err := planHosts(dockerHostsDir(e), dockerRegistries(e, m.all()), m)
	return append([]Change{c}, files...), err
}

// undoDocker returns the changes that remove the node from daemon.json and of all hosts.toml files.
func undoDocker(e Engine, r record) ([]Change, error) {
	changes, err := r.removeMirrors(func(text string) (string, error) {
		mirrors, err := dockerMirrors(text)
		if err != nil || !slices.ContainsFunc(mirrors, r.isNode) {
			return text, err
		}
		if others := slices.DeleteFunc(mirrors, r.isNode); len(others) > 0 {
			return withDockerMirrors(text, others)
		}
		return withoutJSONKey(text, "registry-mirrors")
	}, filepath.Join(e.Dir, daemonFile))
	if err != nil {
		return nil, err
	}
	files, err := undoHosts(dockerHostsDir(e), r)
	return append(files, changes...), err
}

func dockerHostsDir(e Engine) string { return filepath.Join(e.Dir, "certs.d") }

// dockerRegistries returns the upstreams that get a hosts.toml. For a registry with a mirror in that file, Docker
// ignores registry-mirrors, insecure-registries and the certificates next to the file, so registries that need one of
// these are skipped.
func dockerRegistries(e Engine, upstreams []string) []string {
	var config struct {
		Insecure []string `json:"insecure-registries"`
	}
	file, _ := read(filepath.Join(e.Dir, daemonFile))
	_ = json.Unmarshal([]byte(file.Text), &config) // planDocker reports a file that is not valid

	return slices.DeleteFunc(slices.Clone(upstreams), func(name string) bool {
		_, path := hostsPath(dockerHostsDir(e), name)
		if file, _ := read(path); file.Exists {
			return false
		}
		return name == oci.DockerHub || mayBeInsecure(name, config.Insecure) || hiddenCertificate(path) != ""
	})
}

// mayBeInsecure reports whether an entry of insecure-registries can apply to the upstream. An entry is a name or a
// network.
func mayBeInsecure(upstream string, entries []string) bool {
	return slices.ContainsFunc(entries, func(entry string) bool {
		return entry == upstream || strings.Contains(entry, "/")
	})
}

func sameURL(a, b string) bool { return strings.TrimSuffix(a, "/") == strings.TrimSuffix(b, "/") }

// startsWith reports whether m is the first of urls. Engines try later mirrors only when the first one fails.
func startsWith(urls []string, m Mirror) bool { return len(urls) > 0 && m.hasURL(urls[0]) }

// dockerMirrors returns the registry-mirrors in the text of a daemon.json. The text may be empty.
func dockerMirrors(text string) ([]string, error) {
	var config struct {
		Mirrors []string `json:"registry-mirrors"`
	}
	err := json.Unmarshal([]byte(cmp.Or(strings.TrimSpace(text), "{}")), &config)
	return config.Mirrors, err
}

// withDockerMirrors returns the text of a daemon.json with registry-mirrors set to mirrors.
func withDockerMirrors(text string, mirrors []string) (string, error) {
	return withJSONValue(text, "registry-mirrors", append([]string{}, mirrors...))
}

// dockerInfo is what the running dockerd reports about itself.
type dockerInfo struct {
	ServerErrors      []string // old clients exit with 0 in spite of them
	ServerVersion     string
	ContainersRunning int
	Driver            string
	DriverStatus      [][2]string
	RegistryConfig    struct{ Mirrors []string }
}

// queryDocker runs docker info and returns the result.
func queryDocker(ctx context.Context) (info dockerInfo, err error) {
	out, err := output(ctx, "docker", "info", "--format", "{{json .}}")
	if err != nil {
		return info, err
	}
	err = json.Unmarshal(out, &info)
	if len(info.ServerErrors) > 0 {
		err = errors.New(info.ServerErrors[0])
	}
	return info, err
}

func (i dockerInfo) readsHostsFiles() bool {
	text, _, _ := strings.Cut(i.ServerVersion, ".")
	major, _ := strconv.Atoi(text)
	return major >= 28 && slices.Contains(i.DriverStatus, [2]string{"driver-type", "io.containerd.snapshotter.v1"})
}

// checkDocker returns nil if dockerd reports m as its first mirror, and has the hosts.toml files that it would read.
func checkDocker(ctx context.Context, e Engine, m Mirror) error {
	info, err := queryDocker(ctx)
	if err != nil {
		return err
	}
	return info.check(e, m)
}

// CheckDockerInfo is Check for a caller that has dockerd's response to GET /info.
func (e Engine) CheckDockerInfo(response []byte, m Mirror) error {
	var info dockerInfo
	if err := json.Unmarshal(response, &info); err != nil {
		return err
	}
	return info.check(e, m)
}

// check returns ErrInactive unless i lists m as the first mirror, and the hosts.toml files that dockerd reads do too.
func (i dockerInfo) check(e Engine, m Mirror) error {
	if mirrors := i.RegistryConfig.Mirrors; !startsWith(mirrors, m) {
		return fmt.Errorf("%w: docker info lists the mirrors %q", ErrInactive, mirrors)
	}
	if !i.readsHostsFiles() {
		return nil
	}
	return checkHosts(dockerHostsDir(e), dockerRegistries(e, m.Upstreams), m)
}

// resetDocker reloads dockerd with the mirrors of c.After, and waits until dockerd reports them. It writes the key even
// for an empty list, because dockerd keeps its old mirrors when the key is missing.
func resetDocker(ctx context.Context, e Engine, c Change) error {
	want, err := dockerMirrors(c.After.Text)
	if err != nil {
		return err
	}
	text, err := withDockerMirrors(c.After.Text, want)
	if err != nil {
		return err
	}
	if err := (Change{Path: c.Path, After: Content{text, true}}).write(); err != nil {
		return err
	}
	return e.reloadUntil(ctx, func(ctx context.Context) error {
		info, err := queryDocker(ctx)
		got := info.RegistryConfig.Mirrors
		if err == nil && !slices.EqualFunc(got, want, sameURL) {
			return fmt.Errorf("docker info still lists the mirrors %q", got)
		}
		return err
	})
}
