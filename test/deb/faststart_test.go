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

// startContainerd is a script that runs containerd as a separate service and restarts Docker to use it. It mounts a
// tmpfs for the snapshotter, whose directory cannot be on overlayfs.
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

// useDisk is a script that moves p2pengine's directory to a file system that supports file-backed mounts, because the
// test machine has no loop devices.
const useDisk = `set -e
umount /var/lib/p2pengine
mkdir /disk/p2pengine
echo '/disk/p2pengine /var/lib/p2pengine none bind' >>/etc/fstab
systemctl daemon-reload
mount /var/lib/p2pengine`

// useRunc is a script that lets Docker run containers with the test runner's runc. It disables cgroups and keyrings,
// which the test machine is not permitted to create.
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

// sharesMounts is a command that succeeds if p2pengine runs in the host's mount namespace.
const sharesMounts = `test "$(readlink /proc/$(systemctl show -P MainPID p2pengine)/ns/mnt)" ` +
	`= "$(readlink /proc/1/ns/mnt)"`

// mustPrint runs a script and checks that its combined stdout and stderr contain all of the given strings.
func (h *host) mustPrint(script string, texts ...string) {
	h.t.Helper()
	out := h.run("exec 2>&1; " + script)
	for _, text := range texts {
		if !strings.Contains(out, text) {
			h.t.Fatalf("output of %s does not contain %q:\n%s", script, text, out)
		}
	}
}

// fastStartWithDocker tests enabling and disabling fast start. Docker must already have pulled the image "app" through
// the node.
func (h *host) fastStartWithDocker(dockerHub *hub.Hub) {
	const setup = "p2pctl setup docker --fast-start"
	const doctor = `p2pctl doctor --image "" || true`
	h.mustPrint("! "+setup, "dockerd runs its own containerd")

	h.run(startContainerd)
	h.run(useDisk)
	h.run("systemctl enable --now p2pengine && cp /etc/docker/daemon.json /root/original")
	h.mustPrint(doctor, "off; this kernel and docker support it")
	h.mustPrint(setup+" --dry-run && cmp /etc/docker/daemon.json /root/original",
		"create your containers again", "cannot verify unpacked layers", "depend on p2pengine", "docker save",
		"4 files would change")

	h.mustPrint(setup+" && "+setup, "4 files changed", "0 files changed")
	h.run(sharesMounts + " && ! docker image inspect app && docker pull app && docker create --name new app true")
	h.mustPrint("systemctl show -p After,Wants containerd | grep -c p2pengine", "2")
	h.until("fast start    on", doctor) // the rest of the line depends on the kernel's mount support

	h.mustPrint("! apt-get remove -y pullonce", "docker needs p2pengine")
	h.mustPrint("systemctl stop p2pengine; "+doctor, "× fast start    p2pengine's snapshotter is not responding")
	h.run("systemctl start p2pengine && apt-get install -y /packages/pullonce_2_*.deb && " + sharesMounts)
	h.until("", "docker export new >/dev/null")
	h.rebootWithContainer(dockerHub)

	h.mustPrint("! "+setup+" --undo && docker kill always && docker wait always", "containers are running")
	h.run(setup + " --undo && cmp /etc/docker/daemon.json /root/original && test ! -e /etc/containerd/config.toml")

	const leftovers = `grep /var/lib/p2pengine/ /proc/mounts
find /var/lib/p2pengine /var/lib/containerd/*.content/blobs -type f`
	if left := h.run(leftovers); left != "" {
		h.t.Errorf("setup --undo left mounts or files behind:\n%s", left)
	}
	h.run("mountpoint /var/lib/p2pengine && test -e /var/lib/docker/volumes/kept/_data/file")
	h.run("docker image inspect app && systemctl is-active p2pengine")
	h.until("", "! "+sharesMounts)
}

// addProbe adds an image whose only file is a test program that waits for a signal. It returns the program's path.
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

// rebootWithContainer checks that a container that uses fast start restarts with its files intact after a reboot. It
// leaves the container running under the name "always".
func (h *host) rebootWithContainer(dockerHub *hub.Hub) {
	h.run(useRunc)
	probe := h.addProbe(dockerHub, "library/probe")

	// Repeat the pull until the layer is mounted as EROFS. The first pull makes the server start converting it.
	h.until("erofs", "docker rmi --force probe; docker pull probe && "+
		"findmnt --target /var/lib/p2pengine/snapshots/*/fs"+probe)
	h.run("docker run --detach --name always --restart always --network host --volume kept:/volume probe")
	inside := "docker exec always " + probe
	h.run(inside + " write /file before && " + inside + " write /volume/file before")

	h.reboot()
	h.until("before", "test ! -e /run/old-boot && "+inside+" cat /file")
}

// fastStartOnSmallDisk re-enables fast start on a disk that fits one image but has less free space than p2pctl warm
// requires.
func (h *host) fastStartOnSmallDisk() {
	const setup = "p2pctl setup docker --fast-start"
	h.run("mount -t tmpfs -o size=3m tmpfs /var/lib/p2pengine")
	h.mustPrint(setup+" --original-layers=skip", "Warning: without the original layers")

	// Reusing these names checks that the earlier "setup --undo" removed the image and the container.
	h.run("docker pull app && docker create --name new app true")
	h.until("/var/lib/p2pengine has",
		"p2pctl warm hello-world --engine --hosts role=server --wait 100% --timeout 2s 2>&1 || true")
	h.run("! docker image inspect hello-world && " + setup + " --undo")
}

// fastStartWithContainerd tests enabling and disabling fast start for containerd's CRI plugin. It uses the containerd
// service started by fastStartWithDocker.
func (h *host) fastStartWithContainerd() {
	const setup = "p2pctl setup containerd --fast-start"
	h.run("systemctl disable p2pengine && p2pctl setup containerd")
	h.mustPrint(setup, "All new containers will use fast start", "Fast start is on")
	h.run(setup + " --undo && ! systemctl is-active p2pengine && ! grep pullonce /etc/containerd/config.toml")
}

// releasePortForPod checks that the command in docs/fast-start.md releases the reserved registry port. A Kubernetes
// agent pod needs this because it runs as a different user than the packaged p2pd.
func (h *host) releasePortForPod() {
	page, err := os.ReadFile(root + "/docs/fast-start.md")
	check(h.t, err)

	h.run("systemctl stop p2pd")
	h.mustBeReserved(5000)
	h.run(regexp.MustCompile(`(?m)^systemctl mask .*`).FindString(string(page)))
	h.run("! systemctl start p2pd-ports") // simulates the next boot
	if h.squat(5000) == "" {
		h.t.Error("port 5000 is still reserved after masking p2pd-ports; want it released")
	}

	h.run("systemctl unmask p2pd-ports && systemctl start p2pd")
}
