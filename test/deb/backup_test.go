//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// pushImage is a script that pushes an image as alice. Its layer is the file /root/layer, and its tag is $tag.
const pushImage = `set -e
url=http://127.0.0.1:5000/v2/farm.internal/team/app
describe() {
	digest=sha256:$(sha256sum <"$1" | cut -c-64)
	curl -fsS -u alice:long-secret -H 'Content-Type: application/octet-stream' --data-binary "@$1" \
		"$url/blobs/uploads/?digest=$digest" >&2 || exit
	printf '{"mediaType":"%s","digest":"%s","size":%d}' "$2" "$digest" "$(wc -c <"$1")"
}
echo '{}' >/root/config
config=$(describe /root/config application/vnd.oci.image.config.v1+json)
layer=$(describe /root/layer application/vnd.oci.image.layer.v1.tar)
curl -fsS -u alice:long-secret -X PUT -H 'Content-Type: application/vnd.oci.image.manifest.v1+json' \
	--data-binary "{\"schemaVersion\":2,\"config\":$config,\"layers\":[$layer]}" "$url/manifests/$tag"`

// One setting enables the timer, and one command recovers the farm after all its servers have lost their data.
func TestTimerBackupRecoversLostServers(t *testing.T) {
	systemtest.OnlyLong(t, "the tests in internal/admin/backupdir/farmtest cover backups and restores")
	t.Parallel()
	hosts := newHosts(t, "first", "second", "third", "agent")
	servers, first, agent := hosts[:3], hosts[0], hosts[3]
	const dir = "/mnt/backup/pullonce"
	const setting = "echo 'backup: {dir: " + dir + "}' >>/etc/p2pd/p2pd.yaml"
	const fetch = "curl -fsS -u alice:long-secret http://127.0.0.1:5000/v2/farm.internal/team/app/"

	runSteps(t, hosts, []step{
		{"farm without backups", func(*testing.T) {
			for _, h := range hosts {
				h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
				h.run("dpkg -i /packages/pullonce_1_*.deb")
			}
			first.run("p2pctl init --dir /root/tokens")
			for _, h := range hosts {
				role := "server"
				if h == agent {
					role = "agent"
				}
				h.write("/etc/p2pd/token", first.run("cat /root/tokens/"+role+".token"))
				h.write("/etc/p2pd/p2pd.yaml", fmt.Sprintf("join: [%s, %s, %s]\ntrust: {token_file: /etc/p2pd/token}",
					servers[0].Addr(), servers[1].Addr(), servers[2].Addr()))
				h.run("systemctl start p2pd")
			}

			first.until("3 voters", "p2pctl catalog")
			first.run("echo long-secret | p2pctl user add alice && echo content >/root/layer")
			first.until("", "tag=1\n"+pushImage)
			first.run("p2pctl pin farm.internal/team/app:1")
			first.until("has never been backed up", "p2pctl status || true")
			first.run("systemctl is-active p2pd-backup.timer && systemctl start p2pd-backup")
		}},
		{"agent ignores the setting", func(*testing.T) {
			agent.run("mkdir /mnt/backup && " + setting + " && systemctl start p2pd-backup && test ! -e " + dir)
		}},
		{"timer backs up", func(*testing.T) {
			first.run("mkdir /mnt/backup && mount -t tmpfs -o size=1m backup /mnt/backup && " + setting)
			first.run("mkdir /run/systemd/system/p2pd-backup.timer.d")
			first.write("/run/systemd/system/p2pd-backup.timer.d/soon.conf",
				"[Timer]\nOnActiveSec=1\nRandomizedDelaySec=0\nAccuracySec=1")
			first.run("systemctl daemon-reload && systemctl restart p2pd-backup.timer")
			first.until("saved backup 1", "journalctl -u p2pd-backup")
			first.until("", "! p2pctl status | grep 'backed up'")
			first.mustPrint("stat -c '%U %a' "+dir, "root 700")
		}},
		{"full disk keeps the backup", func(*testing.T) {
			first.run("head -c 2M /dev/urandom >/root/layer && tag=2\n" + pushImage)
			first.mustFailWith("no space left", "p2pctl backup "+dir+" --keep 1")
			first.mustPrint("p2pctl restore --verify "+dir, "backup 1 is intact")
			first.run("mount -o remount,size=8m /mnt/backup && p2pctl backup " + dir)
		}},
		{"one command recovers", func(t *testing.T) {
			for _, h := range servers {
				h.run("systemctl kill --signal=STOP p2pd")
			}
			for _, h := range servers {
				h.run("systemctl stop --no-block p2pd; systemctl kill --signal=KILL p2pd; systemctl stop p2pd\n" +
					"rm -r /var/lib/p2pd")
			}
			for _, h := range servers {
				h.run("systemctl start p2pd")
			}

			systemtest.Notef(t, "%s", first.run("p2pctl restore "+dir+" 2>&1"))

			digest := strings.TrimSpace(first.run("sha256sum </root/layer | cut -c-64"))
			for _, h := range hosts {
				h.mustPrint(fetch+"manifests/2", digest)
				h.mustPrint(fetch+"blobs/sha256:"+digest+" | sha256sum", digest)
			}
			first.mustPrint("p2pctl image ls", "pinned")
			first.until("", "p2pctl status")
			first.run("systemctl start p2pd-backup && test ! -e " + dir + "/pullonce-backups/3")
			first.mustPrint("p2pctl backup "+dir, "saved backup 3")
		}},
	})
}
