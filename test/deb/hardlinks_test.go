//go:build system

package deb

import "strings"

// varLibOnDisk is a script that moves /var/lib to a single disk-backed file system, as on most hosts. Files on the test
// machine's root file system cannot be mounted without a loop device.
const varLibOnDisk = `set -e
systemctl stop docker containerd p2pengine p2pd
sed -i /p2pengine/d /etc/fstab
systemctl daemon-reload
while umount --recursive /var/lib/p2pengine; do :; done
rm -rf /var/lib/p2pengine /var/lib/containerd
cp -a /var/lib /disk
mount --bind /disk/lib /var/lib
systemctl start p2pd containerd docker`

// pullUntilHardLinked is a script that pulls an image again and lists the node's root-owned, hard-linked blob files.
const pullUntilHardLinked = `docker rmi linked >/dev/null 2>&1; docker pull linked >/dev/null &&
	find /var/lib/p2pd/blobs -type f -user root -perm 444 -links 2`

// p2pengineLog is a command that prints the log of the running p2pengine process.
const p2pengineLog = "journalctl --sync; journalctl _PID=$(systemctl show -P MainPID p2pengine)"

// hardLinksUnderSystemd checks that p2pd's systemd sandbox allows hard links and that p2pd handles root-owned blobs.
func (h *host) hardLinksUnderSystemd() {
	h.run(varLibOnDisk)
	h.run("p2pctl setup docker --fast-start")
	if log := h.run(p2pengineLog); strings.Contains(log, "cannot mount") {
		h.t.Log("this kernel cannot mount a file without a loop device:\n" + log)
		return
	}

	h.until("/var/lib/p2pd/blobs/", pullUntilHardLinked)
	blob := strings.TrimSpace(h.run(pullUntilHardLinked))

	h.run("systemctl stop p2pd && rm /var/lib/p2pd/index.db && systemctl start p2pd")
	h.mustPrint("stat -c '%U %h' "+blob, "root 2")
	h.until(blob, pullUntilHardLinked)

	// Corrupt the blob and restart the node. The node must detect the corruption and replace the file, because it
	// cannot modify a root-owned file in place.
	h.run("docker rmi linked && echo rot | dd conv=notrunc of=" + blob + " && systemctl restart p2pd")
	h.until("stored blob is corrupt", "journalctl -u p2pd")
	h.until(blob, pullUntilHardLinked)
	h.run("! journalctl -u p2pd | grep 'not handled' && sha256sum " + blob + " | grep ^$(basename " + blob + ")")

	h.run("p2pctl setup docker --fast-start --undo && systemctl stop p2pd && apt-get purge -y pullonce")
	h.run("test ! -e /var/lib/p2pd")
}
