//go:build system

package deb

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	// releaseServer serves the files of each test release in a directory named after its tag.
	releaseServer = "http://127.0.0.1:8000"

	// The test installs a release candidate and then upgrades it to the final release. Sorted as text, the versions
	// would be in the opposite order.
	candidate = "v2-rc1"
	final     = "v2"
)

// releasesScript creates the test releases in directory $3, from the checkout $1 and the test packages in $2. It also
// creates a mirror that has a corrupt package, and a mirror that has no package.
const releasesScript = `set -e
cd "$3"
mkdir v2-rc1 v2 corrupt incomplete
arch=$(dpkg --print-architecture)
cp "$2"/pullonce_2_*.deb v2
dpkg-deb --raw-extract v2/*.deb unpacked
sed -i 's/^Version: .*/Version: 2~rc1/' unpacked/DEBIAN/control
dpkg-deb -Znone --build unpacked "v2-rc1/pullonce_2-rc1_$arch.deb"

export SOURCE_DATE_EPOCH=0
go run -C "$1" ./scripts/release -out "$3/v2-rc1" -version v2-rc1 -package-version '2~rc1' installer
go run -C "$1" ./scripts/release -out "$3/v2" -version v2 -package-version 2 installer

cp v2/install.sh corrupt
cp v2/install.sh incomplete
ln v2-rc1/*.deb "corrupt/pullonce_2_$arch.deb"`

// serveReleases builds the test releases with a script such as releasesScript, and serves them on the host at
// releaseServer.
func serveReleases(t *testing.T, h *host, script string) {
	t.Helper()
	dir := t.TempDir()
	checkout, err := filepath.Abs(root)
	check(t, err)
	build := exec.CommandContext(h.ctx, "sh", "-c", script, "sh", checkout, packages, dir)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the test releases: %v\n%s", err, out)
	}

	listener, err := h.Listen(h.ctx, "tcp", strings.TrimPrefix(releaseServer, "http://"))
	check(t, err)
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.FileServerFS(os.DirFS(dir))}}
	server.Start()
	t.Cleanup(server.Close)
}

// installerState is a script that prints everything that a rejected installation must leave unchanged.
const installerState = `sha256sum /var/lib/dpkg/status
systemctl show --property MainPID p2pd
ls -A /etc /root/tmp`

// mustChangeNothing runs a command like mustExit, and checks that it affects neither the packages nor the node, and
// that it leaves no temporary files.
func (h *host) mustChangeNothing(code int, command string, texts ...string) {
	h.t.Helper()
	before := h.run(installerState)
	h.mustExit(code, command, texts...)
	if after := h.run(installerState); after != before {
		h.t.Errorf("state after %s:\n%s\nwant it unchanged:\n%s", command, after, before)
	}
}

// mustHavePackage checks the version and status that dpkg reports for the package, such as "2 installed".
func (h *host) mustHavePackage(want string) {
	h.t.Helper()
	if got := h.run("dpkg-query -Wf '${Version} ${db:Status-Status}' pullonce"); got != want {
		h.t.Errorf("package version and status = %q; want %q", got, want)
	}
}

// restartAdvice is the command that the installer suggests if an upgrade did not restart the services.
const restartAdvice = "sudo systemctl restart p2pd && sudo systemctl try-restart p2pengine"

// This test runs install.sh with the commands in docs/docker.md. Its steps share one host.
func TestInstallerLifecycle(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, "host")
	h := hosts[0]
	serveReleases(t, h, releasesScript)

	page := docpage.Read(t, filepath.Join(root, "docs/docker.md"))
	fromMirror := strings.TrimSpace(page.Take("PULLONCE_DOWNLOAD_URL=https://"))
	fromDirectory := strings.TrimSpace(page.Take("PULLONCE_DOWNLOAD_URL=file://"))
	install := func(directory string) string {
		const documented = "https://mirror.example.com/pullonce/VERSION"
		return strings.ReplaceAll(fromMirror, documented, releaseServer+"/"+directory)
	}

	// The test already runs as root. This replacement for sudo gives the installer its own temporary directory.
	h.write("/usr/bin/sudo", "#!/bin/sh\nexec env TMPDIR=/root/tmp \"$@\"")
	h.run("chmod +x /usr/bin/sudo && mkdir /root/tmp /root/mocks && echo 127.0.0.1 github.com >>/etc/hosts")
	h.run("curl -fsS -o /root/install.sh " + releaseServer + "/" + final + "/install.sh")

	// withMock runs the final release's installer with a program replaced by a script.
	withMock := func(program, script string) string {
		h.run("rm -f /root/mocks/*")
		h.write("/root/mocks/"+program, "#!/bin/sh\n"+script)
		h.run("chmod +x /root/mocks/*")
		return fmt.Sprintf("cat install.sh | sudo PATH=/root/mocks:$PATH PULLONCE_DOWNLOAD_URL=%s/%s sh",
			releaseServer, final)
	}

	runSteps(t, hosts, []step{
		{"truncated script runs no command", func(*testing.T) {
			// Sample the whole script, and try every length near its end. sh -x prints each command that it runs.
			const traces = `size=$(wc -c <install.sh)
for n in $(seq 1 29 $((size - 20))) $(seq $((size - 20)) $((size - 2))); do
	head -c $n install.sh | sh -x 2>&1
done | grep '^+'`
			h.mustChangeNothing(1, traces)
		}},
		{"unsupported host is rejected", func(*testing.T) {
			h.mustChangeNothing(1, "unshare --mount sh -c 'mount -t tmpfs tmpfs /run && sh install.sh'",
				"does not run systemd")
			h.mustChangeNothing(1, "setpriv --reuid 65534 --regid 65534 --clear-groups sh <install.sh",
				"must run as root")
			h.mustChangeNothing(1, "ln -s /usr/bin/id mocks && PATH=/root/mocks /bin/sh install.sh", "requires curl")
			h.mustChangeNothing(1, withMock("dpkg-query", "exit 1"), "neither deb nor RPM")
			h.mustChangeNothing(1, withMock("dpkg", "echo riscv64"), "no deb package for the riscv64 architecture")
		}},
		{"failed download changes nothing", func(*testing.T) {
			h.mustChangeNothing(1, install("incomplete"), "404", "cannot download")
			h.mustChangeNothing(1, "sudo PULLONCE_DOWNLOAD_URL=/root sh install.sh", "must start with https://")
		}},
		{"errors omit mirror credentials", func(t *testing.T) {
			for _, mirror := range []string{"incomplete", "corrupt"} {
				command := strings.ReplaceAll(install(mirror), "http://", "http://bob:s3cret@")
				if out := h.mustExit(1, command, releaseServer+"/"+mirror); strings.Contains(out, "s3cret") {
					t.Errorf("output of %s contains the password:\n%s", command, out)
				}
			}
		}},
		{"default URL contains own version", func(*testing.T) {
			h.mustChangeNothing(1, "sudo sh install.sh",
				"cannot download https://github.com/", "/releases/download/v2/pullonce_2_")
		}},
		{"wrong checksum changes nothing", func(*testing.T) {
			h.mustChangeNothing(1, install("corrupt"), "wrong SHA-256 checksum")
		}},
		{"package manager has no input", func(*testing.T) {
			h.mustChangeNothing(42, withMock("apt-get", "readlink /proc/self/fd/0; exit 42"), "/dev/null")
		}},
		{"installation does not start node", func(*testing.T) {
			h.mustExit(0, install(candidate), "installed version 2~rc1", "sudo p2pctl join")
			h.mustHavePackage("2~rc1 installed")
			h.mustExit(0, "dpkg-query -Wf '${Depends}' pullonce", "ca-certificates", "systemd (>= 239)")
			h.run("! systemctl is-active p2pd && ! systemctl is-enabled p2pd && test -z \"$(ls -A /root/tmp)\"")
		}},
		{"rerun changes nothing", func(*testing.T) {
			h.run("systemctl enable --now p2pd")
			h.mustChangeNothing(0, install(candidate), "already installed", "sudo p2pctl status")
		}},
		{"failed upgrade returns exit code of apt", func(*testing.T) {
			h.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml")
			h.mustExit(100, install(final), "colour", "the package manager failed")
			h.mustHavePackage("2 half-configured")
		}},
		{"rerun completes upgrade", func(t *testing.T) {
			before := h.pid()
			h.run("sed -i 's/^colour.*/# edited/' /etc/p2pd/p2pd.yaml")

			h.mustExit(0, install(final), "installed version 2\n", "sudo p2pctl status")
			h.mustHavePackage("2 installed")
			h.run("grep -qx '# edited' /etc/p2pd/p2pd.yaml")
			if after := h.pid(); after == before || after == "0" {
				t.Errorf("p2pd PID = %s before the upgrade and %s after; want a new process", before, after)
			}
		}},
		{"downgrade is rejected", func(*testing.T) {
			h.mustChangeNothing(1, install(candidate), "cannot downgrade from version 2 to 2~rc1")

			h.run("systemctl stop p2pd && dpkg --remove pullonce")
			h.mustChangeNothing(1, install(candidate), "cannot downgrade from version 2 to 2~rc1")
		}},
		{"removed package is installed from directory", func(*testing.T) {
			h.run("cd /root && mkdir 'my files' && cp install.sh /packages/pullonce_2_*.deb 'my files'")
			h.mustExit(0, "cd 'my files' && "+fromDirectory, "installed version 2\n")
			h.mustHavePackage("2 installed")
		}},
		{"rerun fails until old node is restarted", func(*testing.T) {
			// Replace the program as an upgrade does, but without restarting the node.
			h.run("systemctl restart p2pd && cp -p /usr/bin/p2pd /usr/bin/new && mv /usr/bin/new /usr/bin/p2pd")
			h.mustChangeNothing(1, install(final), "still runs the previous version", restartAdvice)

			h.run(restartAdvice + " && ! systemctl is-active p2pengine")
			h.mustChangeNothing(0, install(final), "already installed")
		}},
		{"rerun checks configuration unless node is stopped", func(*testing.T) {
			h.run("systemctl stop p2pd && echo 'colour: red' >>/etc/p2pd/p2pd.yaml")
			h.mustChangeNothing(0, install(final), "already installed")

			h.run("! systemctl start p2pd")
			h.mustChangeNothing(1, install(final), "rejects the configuration", restartAdvice)
		}},
		{"installation ignores failure of purged node", func(*testing.T) {
			h.run("systemctl is-failed p2pd && dpkg --purge pullonce")
			h.mustExit(0, install(candidate), "sudo p2pctl join")
		}},
		{"upgrade fails if node does not restart", func(*testing.T) {
			h.run("systemctl enable --now p2pd && mkdir -p /etc/systemd/system/p2pd.service.d")
			h.write("/etc/systemd/system/p2pd.service.d/broken.conf", "[Service]\nExecStartPre=/bin/false")

			h.mustExit(1, install(final), "installed version 2\n", "p2pd is not running", "journalctl -u p2pd")
			h.mustExit(1, install(final), "already installed", "p2pd is not running", "journalctl -u p2pd")
		}},
	})
}

// rpmReleasesScript is like releasesScript, but creates releases that contain only an RPM package.
const rpmReleasesScript = `set -e
cd "$1"
export SOURCE_DATE_EPOCH=0
for target in rpm installer; do
	go run ./scripts/release -out "$3/v2-rc1" -version v2-rc1 -package-version '2~rc1' $target
	go run ./scripts/release -out "$3/v2" -version v2 -package-version 2 $target
done`

// rpmHostScript makes a Debian machine resemble an RPM-based host, by installing rpm and dnf and removing the Debian
// programs that the installer and the package look for.
const rpmHostScript = `set -e
dpkg --force-unsafe-io --install /dnf/*.deb
rm /usr/bin/dpkg-query /usr/bin/deb-systemd-invoke
mkdir /root/mocks`

// dummySystemdScript installs an empty RPM package that satisfies Pullonce's dependencies. Its parameter is the systemd
// version.
const dummySystemdScript = `set -e
cd /root
cat >systemd.spec <<END
Name: systemd
Version: %d
Release: 1
Summary: Dummy package
License: none
Provides: ca-certificates /bin/sh
%%description
%%files
END
rpmbuild -bb systemd.spec
rpm --upgrade rpmbuild/RPMS/*/systemd-%[1]d-1.*.rpm`

// holdRPMLock starts a service, rpm-lock, that holds rpm's transaction lock until it is stopped.
const holdRPMLock = `systemd-run --unit rpm-lock --service-type notify --property NotifyAccess=all python3 -c '
import fcntl, os, signal, sys
lock = open(sys.argv[1], "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
os.system("systemd-notify --ready")
signal.pause()' "$(rpm --eval '%{_rpmlock_path}')"`

// This test installs, upgrades and removes the RPM package with Debian's rpm and dnf. Its steps share one host.
func TestInstallerWithRPM(t *testing.T) {
	systemtest.OnlyLong(t, "TestInstallerLifecycle runs the installer with the deb package")
	t.Parallel()
	_, err := os.Stat(systemtest.Tool("dnf"))
	needs.NoError(t, err)

	hosts := newHosts(t, "host")
	h := hosts[0]
	serveReleases(t, h, rpmReleasesScript)
	h.run(rpmHostScript)

	install := func(tag string) string {
		const command = "curl -fsS %s/install.sh | PATH=/root/mocks:$PATH PULLONCE_DOWNLOAD_URL=%[1]s sh"
		return fmt.Sprintf(command, releaseServer+"/"+tag)
	}
	mock := func(path, script string) {
		h.write(path, "#!/bin/sh\n"+script)
		h.run("chmod +x " + path)
	}

	runSteps(t, hosts, []step{
		{"old systemd is rejected", func(*testing.T) {
			h.run(fmt.Sprintf(dummySystemdScript, 238))
			h.mustExit(1, install(candidate), "systemd >= 239 is needed", "the package manager failed")
			h.run(fmt.Sprintf(dummySystemdScript, 239))
		}},
		{"failed scriptlet is reported", func(*testing.T) {
			h.run("mv /usr/bin/systemd-sysusers /root && ln -s false /usr/bin/systemd-sysusers")
			h.mustExit(1, install(candidate), "scriptlet failed", "the installation is incomplete")
			h.run("mv /root/systemd-sysusers /usr/bin")
		}},
		{"rerun completes installation", func(*testing.T) {
			// Reinstalling the package must not count as a removal, which would disable this unit.
			h.run("systemctl enable p2pengine")
			h.mustExit(0, install(candidate), "installed version 2~rc1", "sudo p2pctl join")
			h.run("systemctl is-enabled p2pengine && ! systemctl is-active p2pd")

			h.run("systemctl enable --now p2pd p2pengine")
			h.mustExit(0, install(candidate), "already installed", "sudo p2pctl status")
		}},
		{"wait for lock times out", func(t *testing.T) {
			h.run(holdRPMLock)
			mock("/root/mocks/sleep", "echo $1 >>/root/slept")
			h.mustExit(1, install(final), "transaction lock", "the package manager failed")

			if got := h.run("touch /root/slept; awk '{ sum += $1 } END { print sum }' /root/slept"); got != "300\n" {
				t.Errorf("installer slept for %q seconds; want 300", got)
			}
		}},
		{"upgrade waits for lock", func(t *testing.T) {
			before := h.pid()
			mock("/root/mocks/sleep", "systemctl stop rpm-lock")
			h.mustExit(0, install(final), "waiting for another", "installed version 2\n")

			h.run("systemctl is-enabled p2pd && systemctl is-enabled p2pengine")
			if after := h.pid(); after == before || after == "0" {
				t.Errorf("p2pd PID = %s before the upgrade and %s after; want a new process", before, after)
			}
		}},
		{"downgrade is rejected", func(*testing.T) {
			h.mustExit(2, install(candidate), "which is newer than", "the package manager failed")
		}},
		{"rerun fails until old node is restarted", func(*testing.T) {
			h.run("cd /root && curl -fsSO " + releaseServer + "/v2-rc1/pullonce-2-rc1-1.$(uname -m).rpm")
			h.run("dnf --assumeyes --releasever 1 downgrade /root/pullonce-2-rc1-1.*.rpm")
			h.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml")
			h.mustExit(1, install(final), "version 2 rejects the configuration", restartAdvice)
			h.mustExit(1, install(final), "already installed", "version 2 rejects the configuration")

			h.run("sed -i /^colour/d /etc/p2pd/p2pd.yaml")
			h.mustExit(1, install(final), "still runs the previous version", restartAdvice)

			h.run(strings.ReplaceAll(restartAdvice, "sudo ", ""))
			h.mustExit(0, install(final), "already installed")
		}},
		{"upgrade of stopped node reports rejected configuration", func(*testing.T) {
			h.run("dnf --assumeyes --releasever 1 downgrade /root/pullonce-2-rc1-1.*.rpm")
			h.run("systemctl enable p2pd && systemctl stop p2pd && echo 'colour: red' >>/etc/p2pd/p2pd.yaml")
			h.mustExit(1, install(final), "rejects the configuration", "installation script failed")

			h.run("sed -i /^colour/d /etc/p2pd/p2pd.yaml && systemctl start p2pd")
		}},
		{"removal disables units", func(t *testing.T) {
			h.run("dnf --assumeyes --releasever 1 remove --noautoremove pullonce")
			h.run("! systemctl is-active p2pd p2pengine && test -e /etc/p2pd/p2pd.yaml")
			if left := h.run("find /etc/systemd -name 'p2p*'"); left != "" {
				t.Errorf("removal left units enabled:\n%s", left)
			}
		}},
	})
}
