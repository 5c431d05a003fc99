package engineconfig

import (
	"cmp"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	dockerSocket = "/run/docker.sock"
	crioSocket   = "/run/crio/crio.sock"
	podmanSocket = "/run/podman/podman.sock"
	k3sDir       = "/run/k3s" // holds the socket of the containerd in k3s and RKE2
)

// HasEngine reports whether a container engine is running, installed or set up at a default path. host is the host's
// root directory.
func HasEngine(host fs.FS) bool {
	v := surveyor{files: host}
	isSetUp := slices.ContainsFunc(Engines(), func(e Engine) bool { return v.hasAny(e.recordPath()) })
	isInstalled := v.podmanOrCRIO() != "" || v.hasDockerd() ||
		v.hasAny("/usr/bin/containerd", "/usr/local/bin/containerd")
	return isSetUp || isInstalled || v.hasAny(dockerSocket, containerdSocket, k3sDir)
}

// A Survey describes which pulls a host's engines are set up to send to the node. Unlike [Engine.Routes], it is based
// only on files, so it needs no privileges but cannot tell whether a running engine follows them.
type Survey struct {
	// Engines holds the coverage of each engine that was found, by engine name.
	Engines map[string]imageapi.Coverage
	// ProxyProblem explains why Docker cannot use the registry proxy, or is "".
	ProxyProblem string
	// OverrideProblem describes the operator's blocks and redirects that setup's drop-in overrides, or is "".
	OverrideProblem string
	// SetupProblem and SetupNotice explain why setup must run again, or are "". A SetupProblem makes pulls fail, or can
	// expose a password.
	SetupProblem, SetupNotice string

	setUp      []string // the engines that setup or the Helm chart has configured
	replaced   []string // see surveyor.replacedInPodman
	anyRunning bool
	mayUseNode bool // settings that Engines does not count may still send pulls to the node
}

// SurveyHost surveys the engines at their default paths, for the registries in m.Upstreams. host is the host's root
// directory.
func SurveyHost(host fs.FS, m Mirror) Survey {
	v := surveyor{host, m}
	s := Survey{Engines: map[string]imageapi.Coverage{}, ProxyProblem: v.proxyProblem()}

	for _, e := range Engines() {
		isSetUp := v.hasAny(e.recordPath())
		switch {
		case e.Name == "docker" && v.runsDocker():
			s.Engines[e.Name] = v.docker(e)
			s.addOutdated(v.outdatedDocker(e))
			// With the containerd image store, hosts.toml works even without the mirror in daemon.json.
			s.mayUseNode = s.mayUseNode || v.hostsDirs(dockerHostsDir(e)).UsesFarm()
		case e.Name == "containerd" && v.hasAny(e.Socket):
			c := v.containerd(e)
			isBundled := v.runsDocker() || v.hasDockerd()
			if isBundled && !isSetUp && !c.UsesFarm() {
				s.mayUseNode = s.mayUseNode || len(c.Unknown) > 0
				continue
			}
			s.Engines[e.Name] = c
		case e.Name == v.podmanOrCRIO():
			s.Engines[e.Name] = v.registries(e)
			isSetUp = isSetUp && !v.setupSkippedHub(e)
			s.addOutdated(v.outdatedPodman(e))
			s.replaced = v.replacedInPodman(e)
			if err := v.checkOverrides(e); err != nil {
				s.OverrideProblem = err.Error()
			}
		default:
			continue
		}

		if isSetUp {
			s.setUp = append(s.setUp, e.Name)
		}
		s.anyRunning = s.anyRunning || v.hasAny(cmp.Or(e.Socket, podmanSocket))
	}

	s.addOutdated(v.outdatedHosted())
	return s
}

// addOutdated records a problem and a notice, unless s already has one.
func (s *Survey) addOutdated(problem, notice string) {
	s.SetupProblem = cmp.Or(s.SetupProblem, problem)
	s.SetupNotice = cmp.Or(s.SetupNotice, notice)
}

// SurveyPod is like SurveyHost for the hosts.toml directory that the Helm chart sets up.
func SurveyPod(hostsDir fs.FS, m Mirror) Survey {
	return Survey{
		Engines: map[string]imageapi.Coverage{"containerd": surveyor{hostsDir, m}.hostsDirs("/")},
		setUp:   []string{"containerd"},
	}
}

// HasLostMirror reports whether an engine that setup or the chart configured now bypasses the node for Docker Hub. For
// containerd, which can mirror every registry, it also checks the given registries with pinned tags.
func (s Survey) HasLostMirror(pinned []string) bool {
	for _, engine := range s.setUp {
		for _, registry := range s.Engines[engine].None {
			isPinned := engine == "containerd" && slices.Contains(pinned, registry)
			if registry == oci.DockerHub || isPinned {
				return true
			}
		}
	}
	return false
}

// PinProblem returns a SetupProblem if the operator's settings make Podman or CRI-O bypass the node for one of the
// given repositories, which have pinned tags. Otherwise it returns "".
func (s Survey) PinProblem(pinned []oci.Repository) string {
	for _, prefix := range s.replaced {
		hasPrefix := func(repo oci.Repository) bool { return strings.HasPrefix(repo.String()+"/", prefix+"/") }
		if slices.ContainsFunc(pinned, hasPrefix) {
			return "an entry in registries.conf makes the engine ignore the pins for " + prefix +
				": run sudo p2pctl doctor"
		}
	}
	return ""
}

// IsUnconfigured reports whether an engine is running and every engine is known to bypass the node.
func (s Survey) IsUnconfigured() bool {
	for _, c := range s.Engines {
		if c.UsesFarm() || len(c.Unknown) > 0 {
			return false
		}
	}
	return s.anyRunning && !s.mayUseNode
}

// Bypassed returns the sorted registries for which an engine bypasses the farm, although it uses the farm for others.
func (s Survey) Bypassed() (registries []string) {
	for _, c := range s.Engines {
		if c.UsesFarm() {
			registries = append(registries, c.None...)
		}
	}
	slices.Sort(registries)
	return slices.Compact(registries)
}

// A surveyor reads the engines' files. Its methods take absolute paths, and resolve them in files.
type surveyor struct {
	files  fs.FS
	mirror Mirror
}

func fsName(path string) string { return filepath.Join(".", path) }

func (v surveyor) hasAny(paths ...string) bool {
	return slices.ContainsFunc(paths, func(path string) bool {
		_, err := fs.Stat(v.files, fsName(path))
		return err == nil
	})
}

// isMissing reports whether path is known not to exist. A broken link does not count, because its target may only be
// hidden from the node, as it is in a pod.
func (v surveyor) isMissing(path string) bool {
	_, err := fs.Lstat(v.files, fsName(path))
	return errors.Is(err, fs.ErrNotExist)
}

// read returns the content of a file. A missing file is not an error.
func (v surveyor) read(path string) (Content, error) {
	raw, err := fs.ReadFile(v.files, fsName(path))
	if err != nil && v.isMissing(path) {
		return Content{}, nil
	}
	return Content{string(raw), true}, err
}

// glob returns the sorted paths that match pattern. Unlike fs.Glob, it fails if it cannot list their directory.
func (v surveyor) glob(pattern string) (paths []string, err error) {
	dir := filepath.Dir(pattern)
	if _, err := fs.ReadDir(v.files, fsName(dir)); err != nil && !v.isMissing(dir) {
		return nil, err
	}

	names, err := fs.Glob(v.files, fsName(pattern))
	for _, name := range names {
		paths = append(paths, "/"+name)
	}
	return paths, err
}

// runsDocker reports whether dockerd's socket exists. The podman-docker package installs a link in its place.
func (v surveyor) runsDocker() bool {
	info, err := fs.Lstat(v.files, fsName(dockerSocket))
	return err == nil && info.Mode()&fs.ModeSymlink == 0
}

func (v surveyor) hasDockerd() bool { return v.hasAny("/usr/bin/dockerd", "/usr/sbin/dockerd") }

// podmanOrCRIO returns the name of an installed engine that reads registries.conf, or "".
func (v surveyor) podmanOrCRIO() string {
	switch {
	case v.hasAny(crioSocket, "/usr/bin/crio", "/usr/local/bin/crio"):
		return "crio"
	case v.hasAny(podmanSocket, "/usr/bin/podman", "/usr/local/bin/podman"):
		return "podman"
	}
	return ""
}

func (v surveyor) unknown() imageapi.Coverage { return imageapi.Coverage{Unknown: v.mirror.Upstreams} }
