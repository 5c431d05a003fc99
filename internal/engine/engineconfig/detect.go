package engineconfig

import (
	"bytes"
	"errors"
	"io/fs"
	"net"
	"net/url"
	"path/filepath"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
)

// HasEngineSocket reports whether a container engine's socket exists at its default path. host is the host's root
// directory.
func HasEngineSocket(host fs.FS) bool {
	sockets := []string{
		"run/docker.sock", "run/containerd/containerd.sock", "run/crio/crio.sock", "run/podman/podman.sock",
	}
	return slices.ContainsFunc(sockets, func(path string) bool { _, err := fs.Stat(host, path); return err == nil })
}

// LacksMirror reports whether the host runs a container engine but has no engine configured to use the node's port. It
// checks only the default configuration files. host is the host's root directory.
func LacksMirror(host fs.FS, port string) bool {
	if !HasEngineSocket(host) || !daemonFilesLackMirror(host, port) {
		return false
	}
	return !slices.ContainsFunc(Engines(), func(e Engine) bool { return mayContain(host, e.Dir[1:], ":"+port) })
}

// ProxyProblem returns the reason why Docker cannot use the registry proxy. It returns "" if the proxy is not set up or
// no problem is found. host is the host's root directory.
func ProxyProblem(host fs.FS) string {
	if _, err := fs.Stat(host, proxyDropInPath[1:]); err != nil {
		return ""
	}

	if count, _ := fs.ReadFile(host, overridesPath); len(count) > 0 && count[0] != '0' {
		return "the proxies setting in daemon.json overrides the registry proxy, so Docker's pulls bypass the farm"
	}
	if _, err := fs.Stat(host, stoppedPath); err == nil {
		return "p2pd-proxy.socket is stopped, so Docker cannot reach any registry"
	}
	return ""
}

// HostsDirEnv is the environment variable that the Helm chart sets to containerd's hosts.toml directory.
const HostsDirEnv = "P2PCTL_HOSTS_DIR"

// WasOverwritten reports whether the mirror added by "p2pctl setup" has been removed from an engine's configuration. It
// looks for the node's port in Docker's daemon.json and in containerd's hosts.toml for each given registry. host is the
// host's root directory.
func WasOverwritten(host fs.FS, port string, registries []string) bool {
	has := func(path string) bool { _, err := fs.Stat(host, path); return err == nil }
	if has("etc/containerd/"+recordFile) && anyHostsFileLacks(host, "etc/containerd/certs.d", port, registries) {
		return true
	}
	// With the registry proxy, Docker's pulls reach the node even without the mirror.
	if !has("etc/docker/"+recordFile) || !has("run/docker.sock") || has(proxyDropInPath[1:]) {
		return false
	}
	return daemonFilesLackMirror(host, port)
}

func daemonFilesLackMirror(host fs.FS, port string) bool {
	return lacksDockerMirror(host, "etc/docker/"+daemonFile, port) && lacksDockerMirror(host, snapDaemonFile[1:], port)
}

// lacksDockerMirror reports whether the daemon.json at path is missing or lists no loopback mirror with the given port.
// A text search would not work, because the port often appears in insecure-registries too.
func lacksDockerMirror(host fs.FS, path, port string) bool {
	raw, err := fs.ReadFile(host, path)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}

	mirrors, _ := dockerMirrors(string(raw)) // an invalid file has no mirrors
	return !slices.ContainsFunc(mirrors, func(mirror string) bool {
		u, err := url.Parse(mirror)
		if err != nil || u.Port() != port {
			return false
		}
		return u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	})
}

// WasOverwrittenInPod is like WasOverwritten for a hosts.toml directory set up by the Helm chart. It also returns true
// if Docker Hub's file is missing, because the chart always writes that file.
func WasOverwrittenInPod(hostsDir fs.FS, port string, registries []string) bool {
	_, err := fs.Stat(hostsDir, filepath.Join(oci.DockerHub, hostsFile))
	return errors.Is(err, fs.ErrNotExist) || anyHostsFileLacks(hostsDir, ".", port, registries)
}

func anyHostsFileLacks(files fs.FS, dir, port string, registries []string) bool {
	return slices.ContainsFunc(registries, func(registry string) bool {
		raw, err := fs.ReadFile(files, filepath.Join(dir, registry, hostsFile))
		return err == nil && !bytes.Contains(raw, []byte(":"+port))
	})
}

// mayContain reports whether any configuration file under dir contains the given text or is unreadable. It skips
// daemon.json (see lacksDockerMirror), the undo record and Docker's private key.
func mayContain(host fs.FS, dir, text string) (found bool) {
	skipped := []string{daemonFile, recordFile, "key.json"}
	err := fs.WalkDir(host, dir, func(path string, entry fs.DirEntry, err error) error {
		isConfig := err == nil &&
			!entry.IsDir() && slices.Contains([]string{".json", ".toml", ".conf"}, filepath.Ext(path))
		if !isConfig || slices.Contains(skipped, entry.Name()) {
			return err
		}

		raw, err := fs.ReadFile(host, path)
		found = found || bytes.Contains(raw, []byte(text))
		return err
	})

	isUnreadable := err != nil && !errors.Is(err, fs.ErrNotExist)
	return found || isUnreadable
}
