package engineconfig

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// IsInstalled reports whether the named engine's program is in PATH. Podman's docker wrapper does not count as Docker.
func IsInstalled(name string) bool {
	if name == "docker" && dockerIsPodman() {
		return false
	}
	_, err := exec.LookPath(name)
	return err == nil
}

var (
	errPodmanWrapper = errors.New("the docker command is a wrapper for Podman: run p2pctl setup podman")
	execsPodman      = regexp.MustCompile(`(?m)^exec \S*\bpodman\b`)
)

// dockerIsPodman reports whether the docker command is a link to Podman, or the podman-docker wrapper script.
func dockerIsPodman() bool {
	path, err := exec.LookPath("docker")
	if err != nil {
		return false
	}
	if target, _ := filepath.EvalSymlinks(path); filepath.Base(target) == "podman" {
		return true
	}

	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer func() { _ = file.Close() }()

	head, _ := io.ReadAll(io.LimitReader(file, 4096))
	return execsPodman.Match(head)
}

// snapDaemonFile is the daemon.json of the Docker snap. Setup does not edit it, because the snap manages it.
const snapDaemonFile = "/var/snap/docker/current/config/daemon.json"

const (
	snapCertsDir      = "/var/snap/docker/current/etc/docker/certs.d"
	snapHubFileAdvice = "create " + snapCertsDir + `/docker.io/hosts.toml and _default/hosts.toml as shown under ` +
		`"Docker" in engines.md`
)

var errSnap = errors.New("only Docker Hub mirroring is supported when Docker is installed as a snap")

// isSnap reports whether dockerd is installed as a snap. A snap with a custom data-root is recognized by the operating
// system that it reports, "Ubuntu Core".
func (i dockerInfo) isSnap() bool {
	return strings.HasPrefix(i.DockerRootDir, "/var/snap/") || strings.HasPrefix(i.OperatingSystem, "Ubuntu Core")
}

// A ManualSetupError describes a problem with the engine's mirror settings that the operator must correct.
type ManualSetupError struct {
	Cause, Fix string
}

func (e *ManualSetupError) Error() string { return e.Cause + ": " + e.Fix }

// checkSnap returns a ManualSetupError unless the snap's dockerd has m as its first mirror.
func (i dockerInfo) checkSnap(m Mirror) error {
	if startsWith(i.RegistryConfig.Mirrors, m) {
		return nil
	}
	return &ManualSetupError{
		Cause: "setup cannot add the mirror because Docker is installed as a snap",
		Fix: fmt.Sprintf(`%s, add "registry-mirrors": [%q] to %s, and run sudo snap restart docker`,
			snapHubFileAdvice, m.url(), snapDaemonFile),
	}
}
