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

// LacksMirror reports whether an engine is running on a host although no engine's default configuration mentions the
// node's port. It does not query the engine, so it misses mirrors configured by a flag or a file elsewhere. host is the
// host's root directory.
func LacksMirror(host fs.FS, port string) bool {
	if !HasEngineSocket(host) || !daemonFilesLackMirror(host, port) {
		return false
	}
	return !slices.ContainsFunc(Engines(), func(e Engine) bool { return mayContain(host, e.Dir[1:], ":"+port) })
}

// ProxyProblem explains why Docker's pulls do not go through the registry proxy that setup enabled. It returns "" if it
// finds no problem. host is the host's root directory.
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

// WasOverwritten reports whether setup has configured an engine whose files now lack the node's port: Docker's
// daemon.json, or containerd's hosts.toml for one of the registries. host is the host's root directory.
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

// lacksDockerMirror reports whether a daemon.json is missing, or has no mirror on the node's loopback port. It parses
// the file, because insecure-registries often has the same port.
func lacksDockerMirror(host fs.FS, path, port string) bool {
	raw, err := fs.ReadFile(host, path)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	mirrors, _ := dockerMirrors(string(raw)) // an invalid file has none
	return !slices.ContainsFunc(mirrors, func(mirror string) bool {
		u, err := url.Parse(mirror)
		if err != nil || u.Port() != port {
			return false
		}
		return u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	})
}

// WasOverwrittenInPod is like WasOverwritten for a hosts.toml directory set up by the Helm chart. It also detects
// deleted files, because the chart always writes a file for Docker Hub.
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

// mayContain reports whether a configuration file below dir contains text, or cannot be read. It skips daemon.json,
// which lacksDockerMirror parses, and two files that are not configuration: the undo record and Docker 20.10's private
// key.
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
