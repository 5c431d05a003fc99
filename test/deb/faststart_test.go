//go:build system

package deb

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
)

// startContainerd gives the Docker of startDocker a containerd that is a service. The snapshotter needs a directory
// that is no overlay.
const startContainerd = `set -e
cat >/etc/systemd/system/containerd.service <<'END'
[Unit]
Before=docker.service
[Service]
Type=notify
ExecStart=/usr/bin/containerd
[Install]
WantedBy=multi-user.target
END
mkdir /var/lib/p2pengine
mount -t tmpfs tmpfs /var/lib/p2pengine
systemctl enable --now containerd
systemctl restart docker`

// useDisk gives p2pengine a disk from which the kernel can mount files, because the machine has no loop devices.
const useDisk = `set -e
umount /var/lib/p2pengine
mkdir /disk/p2pengine
echo '/disk/p2pengine /var/lib/p2pengine none bind' >>/etc/fstab
systemctl daemon-reload
mount /var/lib/p2pengine`

// useRunc lets Docker run containers with this machine's runc. The machine may create neither cgroups nor keyrings.
const useRunc = `set -e
rm /usr/bin/runc
cat >/usr/bin/runc <<'END'
#!/bin/sh
for arg; do
	shift
	set -- "$@" "$arg"
	if [ "$arg" = create ]; then
		set -- "$@" --no-new-keyring
		sed -i 's/"cgroupsPath":"[^"]*"/"cgroupsPath":""/' config.json
	fi
done
exec /host-usr/sbin/runc --rootless=true "$@"
END
chmod +x /usr/bin/runc`

// sharesMounts succeeds if p2pengine has the mount namespace of the host.
const sharesMounts = `test "$(readlink /proc/$(systemctl show -P MainPID p2pengine)/ns/mnt)" ` +
	`= "$(readlink /proc/1/ns/mnt)"`

// mustSay runs a script whose output, with its errors, must contain all texts.
func (h *host) mustSay(script string, texts ...string) {
	h.t.Helper()
	out := h.run("exec 2>&1; " + script)
	for _, text := range texts {
		if !strings.Contains(out, text) {
			h.t.Fatalf("%s: no %q in\n%s", script, text, out)
		}
	}
}

// fastStartWithDocker turns fast start on and off, on a host whose Docker has the image app from its node.
func (h *host) fastStartWithDocker(dockerHub *hub.Hub) {
	const setup, doctor = "p2pctl setup docker --fast-start", `p2pctl doctor --image "" || true`
	h.mustSay("! "+setup, "dockerd runs its own containerd")
	h.run(startContainerd)
	h.run(useDisk)
	h.run("systemctl enable --now p2pengine && cp /etc/docker/daemon.json /root/original")
	h.mustSay(doctor, "off; this kernel and docker support it")
	h.mustSay(setup+" --dry-run && cmp /etc/docker/daemon.json /root/original",
		"create your containers again", "cannot verify unpacked layers", "depend on p2pengine", "docker save",
		"4 files would change")

	h.mustSay(setup+" && "+setup, "4 files changed", "0 files changed")
	h.run(sharesMounts + " && ! docker image inspect app && docker pull app && docker create --name new app true")
	h.mustSay("systemctl show -p After,Wants containerd | grep -c p2pengine", "2")
	h.until("fast start    on", doctor) // whether this machine can mount depends on its kernel

	h.mustSay("! apt-get remove -y pullonce", "docker needs p2pengine")
	h.mustSay("systemctl stop p2pengine; "+doctor, "× fast start    p2pengine's snapshotter is not responding")
	h.run("systemctl start p2pengine && apt-get install -y /packages/pullonce_2_*.deb && " + sharesMounts)
	h.until("", "docker export new >/dev/null")
	h.rebootWithAContainer(dockerHub)

	h.mustSay("! "+setup+" --undo && docker kill always && docker wait always", "containers are running")
	h.run(setup + " --undo && cmp /etc/docker/daemon.json /root/original && test ! -e /etc/containerd/config.toml")
	const leftovers = `grep /var/lib/p2pengine/ /proc/mounts
find /var/lib/p2pengine /var/lib/containerd/*.content/blobs -type f`
	if left := h.run(leftovers); left != "" {
		h.t.Errorf("left after the undo:\n%s", left)
	}
	h.run("mountpoint /var/lib/p2pengine && test -e /var/lib/docker/volumes/kept/_data/file")
	h.run("docker image inspect app && systemctl is-active p2pengine")
	h.until("", "! "+sharesMounts)
}

// addProbe adds an image whose only program waits for a signal, and returns the path of that program.
func (h *host) addProbe(registry *hub.Hub, repo string) string {
	probe := systemtest.Program(h.t, "./test/faststart/testdata/probe")
	spec := images.Spec{
		Compression: images.Gzip,
		Layers:      []images.Layer{{Files: []string{probe}}},
		Cmd:         []string{probe},
	}
	image, err := images.Build(h.ctx, filepath.Join(h.Dir(), "probe"), spec)
	check(h.t, err)
	check(h.t, image.AddTo(registry, repo, "latest"))
	return probe
}

// rebootWithAContainer starts the container "always" on a mounted layer, and checks that a reboot starts it again.
func (h *host) rebootWithAContainer(dockerHub *hub.Hub) {
	h.run(useRunc)
	probe := h.addProbe(dockerHub, "library/probe")

	// The first pull makes the server unpack the layer.
	h.until("erofs", "docker rmi --force probe; docker pull probe && "+
		"findmnt --target /var/lib/p2pengine/snapshots/*/fs"+probe)
	h.run("docker run --detach --name always --restart always --network host --volume kept:/volume probe")
	inside := "docker exec always " + probe
	h.run(inside + " write /file before && " + inside + " write /volume/file before")
	h.reboot()
	h.until("before", "test ! -e /run/old-boot && "+inside+" cat /file")
}

// fastStartOnASmallDisk turns fast start on again, with space for one image, but less than warm demands.
func (h *host) fastStartOnASmallDisk() {
	const setup = "p2pctl setup docker --fast-start"
	h.run("mount -t tmpfs -o size=3m tmpfs /var/lib/p2pengine")
	h.mustSay(setup+" --original-layers=skip", "Warning: without the original layers")
	// Neither Docker nor containerd remembers the old ones.
	h.run("docker pull app && docker create --name new app true")
	h.until("/var/lib/p2pengine has",
		"p2pctl warm hello-world --engine --hosts role=server --wait 100% --timeout 2s 2>&1 || true")
	h.run("! docker image inspect hello-world && " + setup + " --undo")
}

// fastStartWithContainerd turns fast start on and off for the CRI plugin of the containerd that fastStartWithDocker has
// left.
func (h *host) fastStartWithContainerd() {
	const setup = "p2pctl setup containerd --fast-start"
	h.run("systemctl disable p2pengine && p2pctl setup containerd")
	h.mustSay(setup, "All new containers will use fast start", "Fast start is on")
	h.run(setup + " --undo && ! systemctl is-active p2pengine && ! grep pullonce /etc/containerd/config.toml")
}

// freePortForAPod runs the line of the Kubernetes user data that lets the agent's pod, which has another user than the
// package's p2pd, listen on the registry's port.
func (h *host) freePortForAPod() {
	page, err := os.ReadFile(root + "/docs/fast-start.md")
	check(h.t, err)
	h.run("systemctl stop p2pd")
	h.mustBeReserved(5000)
	h.run(regexp.MustCompile(`(?m)^systemctl mask .*`).FindString(string(page)))
	h.run("! systemctl start p2pd-ports") // as the next boot would
	if h.squat(5000) == "" {
		h.t.Error("another user still cannot listen on port 5000")
	}
	h.run("systemctl unmask p2pd-ports && systemctl start p2pd")
}
