//go:build system

package deb

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// reportDocker291 is a script that makes Docker report version 29.1.3 and one container, and makes every reload fail.
const reportDocker291 = `set -e
rm /usr/bin/docker
cat >/usr/bin/docker <<'END'
#!/bin/sh
[ "$1" = info ] || exec /docker-26/docker "$@"
/docker-26/docker "$@" | sed 's/"ServerVersion":"[^"]*"/"ServerVersion":"29.1.3"/; s/"Containers":0/"Containers":1/'
END
chmod +x /usr/bin/docker
sed -i /ExecReload/d /etc/systemd/system/docker.service
systemctl daemon-reload`

// p2pctl must not restart a Docker daemon that has containers unless --yes is given. The test simulates Docker 29.1.3,
// which needs a restart to change its mirror because of a bug in its configuration reload.
func TestDockerRestartRequiresConfirmation(t *testing.T) {
	systemtest.OnlyLong(t, "unit tests cover the restart and the removal script")
	t.Parallel()
	f := newProxyFarm(t, docker26)
	f.join("")
	h := f.hosts[0]
	h.run(reportDocker291)

	h.mustFailWith("add --yes", "p2pctl setup docker --proxy")
	h.run("p2pctl setup docker --proxy --yes")
	h.run("rm /etc/docker/daemon.json") // Setup must now restart Docker only to restore the mirror setting.
	h.mustFailWith("add --yes", "p2pctl setup docker --proxy")
	h.run("p2pctl setup docker --proxy --undo --yes")

	join := "p2pctl join " + h.Addr().String() + " --server --expect 1 --token-file /root/tokens/server.token"
	h.mustFailWith("add --yes", join)
	h.run("test ! -e /etc/docker/daemon.json && " + join + " --yes")
	h.mustPrint("p2pctl setup docker", "0 files changed")

	h.mustFailWith("p2pctl setup docker --undo", "dpkg --purge pullonce")
	h.run("systemctl is-active p2pd-ports && docker info | grep :5000")
	h.run("p2pctl setup docker --undo --yes && dpkg --purge pullonce")
	h.run("systemctl is-active docker && ! docker info | grep :5000")
}

// The Ansible removal task ignores a failed "p2pctl setup docker --undo" only if Docker is stopped.
func TestAnsibleRemoveToleratesStoppedDocker(t *testing.T) {
	tasks, err := os.ReadFile(filepath.Join(root, "packaging/ansible/roles/pullonce/tasks/remove.yml"))
	check(t, err)
	undo := regexp.MustCompile(`cmd: (.*setup docker --undo.*)`).FindSubmatch(tasks)
	if undo == nil {
		t.Fatal("remove.yml has no task that removes Docker's mirror")
	}

	for _, isActive := range []bool{false, true} {
		script := fmt.Sprintf("systemctl() { %t; }; p2pctl() { false; }; %s", isActive, undo[1])
		if err := exec.Command("sh", "-c", script).Run(); (err != nil) != isActive {
			t.Errorf("script %s returned %v; want an error only if Docker is running (running: %t)",
				script, err, isActive)
		}
	}
}
