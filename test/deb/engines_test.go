//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/systemtest"
)

// imitateSnap is a script that runs Docker with the unit name, configuration file and data directory of Ubuntu's snap.
const imitateSnap = `set -e
systemctl stop docker
mkdir -p /var/snap/docker/current/config /var/snap/docker/common /disk/snap
mount --bind /disk/snap /var/snap/docker/common
echo {} >` + snapConfig + `
cd /etc/systemd/system
mv docker.service snap.docker.dockerd.service
sed -i 's,bin/dockerd,& --data-root=/var/snap/docker/common/var-lib-docker --config-file=` + snapConfig + `,' snap.*
systemctl daemon-reload
systemctl start snap.docker.dockerd`

const snapConfig = "/var/snap/docker/current/config/daemon.json"

// imitatePodman is a script that installs the podman-docker wrapper and a mock podman that reports empty settings.
const imitatePodman = `set -e
rm /usr/bin/docker /usr/bin/containerd
printf '#!/bin/sh\nexec /usr/bin/podman "$@"\n' >/usr/bin/docker
printf '#!/bin/sh\necho {}\n' >/usr/bin/podman
chmod +x /usr/bin/docker /usr/bin/podman`

func TestSetupHandlesNonstandardDockerInstalls(t *testing.T) {
	systemtest.OnlyLong(t, "TestProxyLifecycle also covers Docker setup")
	t.Parallel()
	f := newProxyFarm(t, docker26)
	h := f.hosts[0]
	f.addUntrusted(t, "plain.corp", hub.Config{AuthOff: true})
	registry := strings.Fields(h.run("grep plain.corp /etc/hosts"))[0] + ":80"
	f.join("")

	join := "p2pctl join --server --token-file tokens/server.token " + h.Addr().String()
	const doctor = `p2pctl doctor --image "" || true`
	const bypass = "does not pull through"
	configure := func(config string) {
		h.run("sed -i '4,$d' /etc/p2pd/p2pd.yaml && echo '" + config + "' >>/etc/p2pd/p2pd.yaml")
		h.run("systemctl restart p2pd")
	}

	runEach(t, f.hosts, []step{
		{"doctor warns once about classic image store", func(t *testing.T) {
			h.run("p2pctl setup docker")
			if out := h.run(doctor); strings.Count(out, "all pulls bypass the farm") != 1 {
				t.Errorf("p2pctl doctor output:\n%s\nwant exactly one line about registries that bypass the farm", out)
			}
		}},
		{"status detects overwritten daemon.json", func(t *testing.T) {
			h.run("docker pull " + f.addPublic(t, "docker.io").name + " && ! p2pctl status | grep '" + bypass + "'")
			h.run("echo {} >/etc/docker/daemon.json")
			h.mustPrint("p2pctl status || true", "host1", bypass)
		}},
		{"insecure registry", func(t *testing.T) {
			h.write("/etc/docker/daemon.json", fmt.Sprintf(`{"insecure-registries": [%q]}`, registry))
			configure(fmt.Sprintf(`upstreams: {%q: {url: "http://%[1]s"}}`, registry))
			h.mustExit(0, "p2pctl setup docker", "insecure-registries")
			h.mustExit(0, doctor, "insecure-registries")

			configure(fmt.Sprintf(`upstreams: {own.example: {url: "http://%s"}}`, registry))
			u := f.addPublic(t, "plain.corp")
			h.run("echo 127.0.0.1 localhost >>/etc/hosts") // the minimal test system lacks this line
			name := "localhost:5000/own.example/" + u.repo + ":1"
			h.run("docker pull " + name + " && docker rmi " + name + " && docker pull " + name)
			u.checkDownloads(t, 1)
			h.mustExit(0, doctor, "pull its images as localhost:5000/own.example/")
		}},
		{"Docker snap", func(*testing.T) {
			configure("")
			h.run("p2pctl setup docker --undo\n" + imitateSnap)
			const line = `"registry-mirrors": ["http://127.0.0.1:5000"]`
			h.mustExit(1, join, "the node is running", snapConfig, line)
			h.mustExit(0, doctor, snapConfig, line)

			h.write(snapConfig, "{"+line+"}")
			h.run("chmod 644 " + snapConfig + " && systemctl restart snap.docker.dockerd")
			h.mustExit(0, join, "docker uses the mirror")
			h.mustExit(1, proxyOn, "snap")
			h.run("! p2pctl status | grep '" + bypass + "' && p2pctl setup docker --undo")
		}},
		{"podman-docker wrapper", func(t *testing.T) {
			h.run(imitatePodman)
			out := h.mustExit(0, join+" --dry-run", "podman would be configured")
			if strings.Contains(out, "docker would be configured") {
				t.Errorf("p2pctl join detected the podman-docker wrapper as Docker:\n%s", out)
			}

			h.mustExit(1, "p2pctl setup docker", "p2pctl setup podman")
			h.run("dpkg --purge pullonce")
		}},
	})
}
