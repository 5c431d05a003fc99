//go:build system

package deb

import (
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// activateBySocket is a script that makes systemd start Docker when a client connects, as Docker's packages do.
const activateBySocket = `set -e
systemctl stop docker
printf '[Socket]\nListenStream=/run/docker.sock\n' >/etc/systemd/system/docker.socket
sed -i 's,bin/dockerd,& -H fd://,' /etc/systemd/system/docker.service
systemctl daemon-reload
systemctl start docker.socket docker.service`

func TestSetupHandlesEngineStates(t *testing.T) {
	systemtest.OnlyLong(t, "unit tests cover these states with mock engines")
	t.Parallel()
	f := newProxyFarm(t, docker26)
	h := f.hosts[0]
	f.join("")
	h.run(activateBySocket)

	runEach(t, f.hosts, []step{
		{"undo does not start stopped Docker", func(*testing.T) {
			h.run("p2pctl setup docker && systemctl stop docker.service && systemctl is-active docker.socket")
			h.run("p2pctl setup docker --undo && ! systemctl is-active docker.service")
			h.run("test ! -e " + hubHostsFile + " && docker info >/root/info && ! grep :5000 /root/info")
		}},
		{"undo clears mirror that was deleted from daemon.json", func(*testing.T) {
			h.run("p2pctl setup docker && rm /etc/docker/daemon.json && docker info | grep :5000")
			h.run("p2pctl setup docker --undo && test ! -e /etc/docker/daemon.json && test ! -e " + hubHostsFile)
			h.run("docker info >/root/info && ! grep :5000 /root/info")
		}},
		{"root's registries.conf overrides Podman's mirror", func(*testing.T) {
			h.run("rm /usr/bin/runc\n" + installPodman)
			h.run("mkdir -p /root/.config/containers && touch /root/.config/containers/registries.conf")

			h.run("rm " + h.advice("p2pctl setup podman", `(\S+) overrides the mirror`))
			h.run("p2pctl setup podman && p2pctl setup podman --undo")
		}},
		{"Podman API service uses mirror after reload", func(*testing.T) {
			const info = "curl -fsS --unix-socket /run/podman/podman.sock http://podman/v4.0.0/libpod/info"
			h.run("cp /host-usr/lib/systemd/system/podman.s* /etc/systemd/system && " +
				"sed -i 's/system service/& --time=0/' /etc/systemd/system/podman.service && systemctl start podman")
			h.run(info)

			command := h.advice("p2pctl setup podman", `run (sudo .*) after this command`)
			h.run(info + " >/root/info && ! grep :5000 /root/info")
			h.mustPrint(command+" && "+info, "127.0.0.1:5000")
		}},
	})
}
