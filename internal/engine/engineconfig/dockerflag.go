package engineconfig

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const mirrorFlag = "--registry-mirror"

// checkMirrorFlag returns a ManualSetupError if dockerd was started with --registry-mirror. dockerd fails to start if
// that flag is combined with registry-mirrors in daemon.json.
func (i dockerInfo) checkMirrorFlag(e Engine) error {
	if !i.hasMirrorFlag() {
		return nil
	}

	var mirrors []string
	for _, mirror := range i.RegistryConfig.Mirrors {
		mirrors = append(mirrors, strings.TrimSuffix(mirror, "/"))
	}
	list, _ := json.Marshal(mirrors) // encoding strings cannot fail

	return &ManualSetupError{
		Cause: "dockerd runs with --registry-mirror, and would fail to start if daemon.json also listed a mirror",
		Fix: fmt.Sprintf(`remove the flag (see systemctl cat docker), add "registry-mirrors": %s to %s, `+
			"run sudo systemctl daemon-reload and sudo systemctl restart docker, then run this command again",
			list, filepath.Join(e.Dir, daemonFile)),
	}
}

// hasMirrorFlag reports whether dockerd was started with --registry-mirror. It searches the process list, because
// Docker's API does not report flags. Daemons in other network namespaces, such as Docker-in-Docker, are ignored.
func (i dockerInfo) hasMirrorFlag() bool {
	ownNetwork, _ := os.Readlink("/proc/self/ns/net")
	processes, _ := filepath.Glob("/proc/[0-9]*")
	for _, dir := range processes {
		if network, _ := os.Readlink(filepath.Join(dir, "ns/net")); network != ownNetwork {
			continue
		}

		commandLine, _ := os.ReadFile(filepath.Join(dir, "cmdline")) // the process may have exited
		args := strings.Split(strings.ReplaceAll(string(commandLine), mirrorFlag+"\x00", mirrorFlag+"="), "\x00")
		if filepath.Base(args[0]) == "dockerd" && slices.ContainsFunc(args, i.setsActiveMirror) && startedByRoot(dir) {
			return true
		}
	}

	return false
}

// startedByRoot reports whether the process's real user ID is 0. The check prevents other users from disrupting setup
// or undo by imitating dockerd's command line.
func startedByRoot(procDir string) bool {
	status, _ := os.ReadFile(filepath.Join(procDir, "status"))
	return strings.Contains(string(status), "\nUid:\t0\t")
}

func (i dockerInfo) setsActiveMirror(arg string) bool {
	value, isFlag := strings.CutPrefix(arg, mirrorFlag+"=")
	return isFlag && slices.ContainsFunc(i.RegistryConfig.Mirrors, func(url string) bool { return sameURL(url, value) })
}
