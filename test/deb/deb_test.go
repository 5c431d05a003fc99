//go:build system

// Package deb tests the Debian package in machines with a running systemd, as docs/docker.md and docs/upgrade.md
// describe its use. It also tests the Ansible role and the user data for cloud-init, which install that package.
//
// The tests need root, and the programs and the Debian system that make test-system installs.
package deb

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	testLimit = 35 * time.Minute // ends a test that hangs
	root      = "../.."

	podmanMirrors = "/etc/containers/registries.conf.d/zz-pullonce.conf"
)

// A host is a machine on which the package is installed.
type host struct {
	t   *testing.T
	ctx context.Context // the test's own
	*netfarm.Host
	farm    *netfarm.Farm
	machine *netfarm.Machine
}

// ignoreFullDisk makes the node cache and accept pushes even if the disk of the test machine is nearly full.
const ignoreFullDisk = `mkdir -p /etc/systemd/system/service.d
printf '[Service]\nEnvironment=P2PD_CACHE_MIN_FREE=1MiB P2PD_HOSTED_MIN_FREE=1MiB ` +
	`P2PD_HOSTED_ANONYMOUS_WRITES=true\n' ` +
	`>/etc/systemd/system/service.d/disk.conf`

// newHosts boots machines in one network. Each can read the packages as /packages, this machine's /usr as /host-usr,
// and the tools /docker-26, /docker-29 and /buildx.
func newHosts(t *testing.T, names ...string) []*host {
	t.Helper()
	system := systemtest.Tool("debian")
	binds := map[string]string{"/packages": packages, "/host-usr": "/usr"}
	for _, tool := range []string{"docker-26", "docker-29", "buildx"} {
		if dir, err := filepath.EvalSymlinks(systemtest.Tool(tool)); err == nil {
			binds["/"+tool] = dir
		}
	}
	farm := systemtest.NewFarm(t, "systemd-nspawn", "nsenter", "make", systemtest.Tool("docker-26/dockerd"))
	_, err := os.Stat(system)
	needs.NoError(t, err)
	check(t, makePackages())
	ctx := systemtest.Context(t, testLimit)
	hosts := make([]*host, len(names))
	for i, name := range names {
		h, err := farm.AddHost(ctx, name, netfarm.NetworkLink{})
		check(t, err)
		m, err := h.StartMachine(ctx, system, binds)
		check(t, err)
		hosts[i] = &host{t, ctx, h, farm, m}
		hosts[i].run(ignoreFullDisk)
		t.Cleanup(func() {
			if t.Failed() {
				journal, _ := m.Run(context.WithoutCancel(ctx), "journalctl --no-pager")
				_ = os.WriteFile(filepath.Join(h.Dir(), "journal.log"), []byte(journal), 0o644)
			}
		})
	}
	return hosts
}

// run runs a script as root, and returns its output.
func (h *host) run(script string) string {
	h.t.Helper()
	out, err := h.machine.Run(h.ctx, script)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// until runs a script until it succeeds and its output contains a text.
func (h *host) until(text, script string) {
	h.t.Helper()
	err := process.Poll(h.ctx, func(ctx context.Context) error {
		out, err := h.machine.Run(ctx, script)
		if err == nil && !strings.Contains(out, text) {
			err = fmt.Errorf("%s: no %q in\n%s", script, text, out)
		}
		return err
	})
	if err != nil {
		h.t.Fatal(err)
	}
}

// pid returns the process id of the service in the machine, "0" when it is stopped.
func (h *host) pid() string {
	h.t.Helper()
	return strings.TrimSpace(h.run("systemctl show --property MainPID --value p2pd"))
}

// get sends a request to the registry. It fails when the registry does not answer with 200.
func (h *host) get() error {
	q, err := http.NewRequestWithContext(h.ctx, http.MethodGet, "http://127.0.0.1:5000/v2/", nil)
	if err != nil {
		return err
	}
	r, err := h.Client().Do(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()
	if r.StatusCode != http.StatusOK {
		return errors.New(r.Status)
	}
	return nil
}

// mustServe sends requests to the registry one after the other, while do runs. Each must succeed.
func (h *host) mustServe(do func()) {
	h.t.Helper()
	var longest time.Duration
	done, failed := make(chan struct{}), make(chan error, 1)
	var client sync.WaitGroup
	client.Go(func() {
		for {
			start := time.Now()
			if err := h.get(); err != nil {
				failed <- err
				return
			}
			longest = max(longest, time.Since(start))
			select {
			case <-done:
				failed <- nil
				return
			default:
			}
		}
	})
	defer func() {
		close(done)
		client.Wait()
		if err := <-failed; err != nil {
			h.t.Errorf("a request failed: %v", err)
		}
		systemtest.Notef(h.t, "the longest request took %v", longest)
	}()
	do()
}

// mustRefuse waits until connections to the registry are refused, so that an engine goes to the upstream.
func (h *host) mustRefuse() {
	h.t.Helper()
	if err := process.Poll(h.ctx, func(context.Context) error {
		if err := h.get(); !errors.Is(err, syscall.ECONNREFUSED) {
			return fmt.Errorf("GET = %w; want a refused connection", err)
		}
		return nil
	}); err != nil {
		h.t.Fatal(err)
	}
}

// squatter is a Perl program that tries to listen on a port in every way that covers a loopback address. It prints the
// ways that work.
const squatter = `use Socket qw(:all);
for $ip ("127.0.0.1", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1") { for $addr (0, 1) { for $port (0, 1) {
	$family = $ip =~ /:/ ? AF_INET6 : AF_INET;
	socket(my $s, $family, SOCK_STREAM, 0) or next;
	setsockopt($s, SOL_SOCKET, SO_REUSEADDR, $addr + 0) && setsockopt($s, SOL_SOCKET, SO_REUSEPORT, $port + 0) or die $!;
	$pack = $family == AF_INET ? \&pack_sockaddr_in : \&pack_sockaddr_in6;
	bind($s, $pack->($ARGV[0], inet_pton($family, $ip))) && listen($s, 1) && print "$ip, SO_REUSEADDR $addr, SO_REUSEPORT $port\n";
}}}`

// squat returns the ways in which a user without root can listen on a port.
func (h *host) squat(port int) string {
	h.t.Helper()
	return h.run(fmt.Sprintf("setpriv --reuid 65534 --regid 65534 --clear-groups perl -e '%s' %d", squatter, port))
}

// mustBeReserved checks that a user without root cannot listen on a port.
func (h *host) mustBeReserved(port int) {
	h.t.Helper()
	if ways := h.squat(port); ways != "" {
		h.t.Errorf("another user can listen on port %d:\n%s", port, ways)
	}
}

// write writes a file that only root can read, as many programs do that configure hosts.
func (h *host) write(path, text string) {
	h.t.Helper()
	h.run(fmt.Sprintf("rm -f %s; umask 077; cat >%[1]s <<'END'\n%s\nEND", path, text))
}

// packagesScript builds version 1 in the directory $2. Version 2 is a copy with another word in p2pd.yaml, and without
// compression, which takes most of a build's time.
const packagesScript = `set -e
rm -rf "$2"
make -C "$1" package BIN="$2" PACKAGE_VERSION=1
cd "$2"
dpkg-deb --raw-extract pullonce_1_*.deb second
sed -i 's/^Version: .*/Version: 2/' second/DEBIAN/control
find second -name p2pd.yaml -exec sed -i 's/^# Configuration of/# Settings of/' {} +
dpkg-deb -Znone --build second .`

// packages is the directory with versions 1 and 2 of the package.
var packages = systemtest.Cache("test-packages")

// makePackages fills the directory packages, once for all tests.
var makePackages = sync.OnceValue(func() error {
	if out, err := exec.Command("sh", "-c", packagesScript, "sh", root, packages).CombinedOutput(); err != nil {
		return fmt.Errorf("make the packages: %w\n%s", err, out)
	}
	return nil
})

func TestThePackage(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, "first", "second")
	first, second := hosts[0], hosts[1]
	runSteps(t, hosts, []step{
		{"the configuration of the package is valid", func(*testing.T) {
			for _, h := range hosts {
				h.run("apt-get install -y /packages/pullonce_1_*.deb && p2pctl config check")
			}
			first.run("cd /usr/share/man/man1 && test -s p2pd.1.gz && test -s p2pctl-node-ls.1.gz")
			first.run("cd /usr/share/doc/pullonce && test -s runbook.md && test -s troubleshooting.md && test -s " +
				"configuration.md")
			first.run("systemd-analyze security --threshold=20 p2pd.service")
		}},
		{"the port is free before the first start", func(*testing.T) {
			second.run("systemctl start sockets.target")
			second.mustBeFree(5000)
		}},
		{"hosts join a farm by their tokens", func(*testing.T) {
			for _, h := range hosts {
				h.write("/etc/p2pd/p2pd.yaml", fmt.Sprintf("join: [%q, %q]\ntrust: {token_file: /etc/p2pd/token}\n"+
					"upstreams: {ghcr.io: {}}\ncatalog: {expect: 1}",
					first.Addr().String()+":5946", second.Addr().String()+":5946"))
				h.run("systemctl enable --now p2pd")
			}
			first.run("p2pctl init --dir /root/tokens && cat /root/tokens/server.token >/etc/p2pd/token")
			second.write("/etc/p2pd/token", first.run("cat /root/tokens/agent.token"))
			second.run("systemctl reload p2pd") // lets p2pd read the new file
			second.until(": 2 members,", "p2pctl status")
		}},
		{"p2pengine is off until it is enabled, and then reaches its node", func(*testing.T) {
			second.run("! systemctl is-active p2pengine && systemctl enable --now p2pengine")
			// It looks for one after the node has answered.
			second.until("no container engine socket found", "journalctl -u p2pengine")
		}},
		{"the registry answers during a restart", func(*testing.T) {
			before := second.pid()
			second.mustServe(func() { second.run("systemctl restart p2pd") })
			if after := second.pid(); after == before || after == "0" {
				second.t.Errorf("process %s before the restart, %s afterwards", before, after)
			}
		}},
		{"the registry answers while the node changes its token", func(*testing.T) {
			before := second.pid()
			second.mustServe(func() {
				second.write("/etc/p2pd/token", first.run("cat /root/tokens/server.token"))
				second.run("systemctl reload p2pd") // lets p2pd read the new file
				second.until("", "test $(p2pctl node ls | grep -cw server) = 2")
				second.until(": 2 members,", "p2pctl status")
			})
			if after := second.pid(); after != before {
				second.t.Errorf("process %s before, %s afterwards; want the same", before, after)
			}
		}},
		{"clients wait for the next process after a crash", func(*testing.T) {
			before := second.pid()
			second.run("systemctl kill --signal=KILL p2pd")
			second.until("", "test $(systemctl show --property MainPID --value p2pd) != "+before)
			if err := second.get(); err != nil {
				second.t.Error(err)
			}
		}},
		{"systemd restarts a node that does not answer", func(*testing.T) {
			second.run("mkdir -p /run/systemd/system/p2pd.service.d && printf '[Service]\\nWatchdogSec=3\\n' " +
				">/run/systemd/system/p2pd.service.d/test.conf && systemctl daemon-reload && systemctl restart p2pd")
			before := second.pid()
			second.run("kill -STOP " + before)
			second.until("", "test $(systemctl show --property NRestarts --value p2pd) -gt 0")
			second.run("rm -r /run/systemd/system/p2pd.service.d && systemctl daemon-reload && systemctl restart p2pd")
		}},
		{"connections are refused and the port is reserved when the service is stopped", func(*testing.T) {
			second.mustBeReserved(5000)
			second.run("systemctl disable --now p2pd && systemctl daemon-reexec")
			second.mustRefuse()
			second.mustBeReserved(5000)
			second.run("systemctl enable --now p2pd")
			if err := second.get(); err != nil {
				second.t.Error(err)
			}
		}},
		{"connections are refused and the port is reserved when a start fails", func(t *testing.T) {
			other, err := second.Listen(second.ctx, "tcp", "127.0.0.1:7999")
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = other.Close() }()
			second.run("cp -p /etc/p2pd/p2pd.yaml /root/saved")
			for _, bad := range []string{"colour: red", "peer: {listen: '0.0.0.0:7999'}"} {
				second.run(fmt.Sprintf("echo %q >>/etc/p2pd/p2pd.yaml; ! systemctl restart p2pd", bad))
				second.mustRefuse()
				second.mustBeReserved(5000)
				second.run("cp -p /root/saved /etc/p2pd/p2pd.yaml && systemctl restart p2pd")
				if err := second.get(); err != nil {
					t.Error(err)
				}
			}
		}},
		{"the log blames no reserved port", func(*testing.T) {
			second.until("7999 is in use", "journalctl -u p2pd")
			second.run("! journalctl -u p2pd | grep '5000 is in use'")
		}},
		{"a reload names the changed keys, and a restart applies them", func(t *testing.T) {
			second.run(
				`install -d -m 750 -o p2pd -g p2pd /srv/data && cat >>/etc/p2pd/p2pd.yaml <<END && systemctl reload p2pd
data_dir: /srv/data
registry: {listen: ["127.0.0.1:5001"]}
END`)
			second.until(`need a restart","keys":["data_dir","registry.listen"]`, "journalctl -u p2pd")
			second.run("systemctl stop p2pd && cp -a /var/lib/p2pd/trust /srv/data && systemctl start p2pd")
			second.run("test -e /srv/data/index.db && test -S /run/p2pd/p2pd.sock && systemctl stop p2pd")
			second.mustBeReserved(5001)
			if second.squat(5000) == "" {
				t.Error("the old port is still reserved")
			}
			second.run("cp -p /root/saved /etc/p2pd/p2pd.yaml && rm -r /srv/data && systemctl start p2pd")
		}},
		{"the registry answers during an upgrade", func(t *testing.T) {
			before := first.pid()
			first.mustServe(func() { first.run("apt-get install -y /packages/pullonce_2_*.deb") })
			if first.pid() == before {
				t.Error("the upgrade has not restarted the service")
			}
			first.until(": 2 members,", "p2pctl status")
			first.run("grep -q join /etc/p2pd/p2pd.yaml")
		}},
		{"a release that rejects the configuration leaves the node running", func(t *testing.T) {
			const unit = "/etc/systemd/system/p2pd.service.d"
			before := first.pid()
			first.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml && mkdir " + unit)
			first.write(unit+"/test.conf", "[Service]\nEnvironment=P2PD_SHAPE=round")
			first.mustExit(100, "apt-get install -y --allow-downgrades /packages/pullonce_1_*.deb",
				"colour", "P2PD_SHAPE")
			if first.pid() != before {
				t.Error("the node was stopped")
			}
			first.run("sed -i '/^colour/d' /etc/p2pd/p2pd.yaml && rm -r " + unit)
			first.mustExit(0, "dpkg --configure -a")
			if after := first.pid(); after == before || after == "0" {
				t.Errorf("process %s before, %s afterwards; want a new one", before, after)
			}
			first.until(": 2 members,", "p2pctl status")
		}},
		{"the package stays while an engine would keep the mirror", func(*testing.T) {
			// The machine has no Podman. A script pulls through the node as Podman does after setup.
			second.write("/usr/local/bin/podman", `#!/bin/sh
test "$1" = pull && exec curl -fsS "http://127.0.0.1:5000/v2/$4/manifests/latest"
echo '{}'`)
			second.run("chmod +x /usr/local/bin/podman && PATH=$PATH:/usr/local/bin p2pctl setup podman")
			second.run("cp " + podmanMirrors + " /root/mirrors && echo invalid >>" + podmanMirrors)
			second.run("! apt-get remove -y pullonce && systemctl is-active p2pd p2pd-ports && cp /root/mirrors " +
				podmanMirrors)
		}},
		{"setup opens and closes the port for containers, and a restart keeps it", func(*testing.T) {
			const setup, get = "PATH=$PATH:/usr/local/bin p2pctl setup podman --containers", "curl -fsS " +
				"http://127.0.0.2:5020/v2/"
			second.run("cp /etc/p2pd/p2pd.yaml /root/closed && ! " + get)
			taken, err := second.Listen(second.ctx, "tcp", ":5020")
			check(second.t, err)
			second.run("! " + setup + " && cmp /etc/p2pd/p2pd.yaml /root/closed && systemctl is-active p2pd")
			check(second.t, taken.Close())

			second.run(setup + " && " + get)
			second.run(setup + " | grep '^0 files changed'")
			// The inode of the listener on port 5020.
			const socket = `awk '$2 ~ /:139C$/ && $4 == "0A" {print $10}' /proc/net/tcp*`
			if before := second.run(socket); second.run("systemctl restart p2pd && "+socket) != before {
				second.t.Error("the restart has closed the port for containers")
			}
			second.run("systemctl stop p2pd")
			second.mustBeReserved(5020)
			second.run("systemctl start p2pd && " +
				setup + " --undo && cmp /etc/p2pd/p2pd.yaml /root/closed && ! " + get)
		}},
		{"a removal undoes setup, and keeps the configuration and the data", func(t *testing.T) {
			second.run("apt-get remove -y pullonce && test -e /etc/p2pd/p2pd.yaml && test -e " +
				"/var/lib/p2pd/trust/identity.json")
			second.run("! systemctl is-active p2pengine && test ! -e " + podmanMirrors)
			second.mustRefuse()
			if second.squat(5000) == "" {
				t.Error("the port is still reserved")
			}
		}},
		{"nothing stays when the package is purged", func(t *testing.T) {
			second.run("apt-get purge -y pullonce")
			left := second.run("find / -xdev \\( -name '*p2pd*' -o -name '*p2pctl*' -o -name '*p2pengine*' -o -name " +
				"'*pullonce*' \\) ! -path '/proc/*' ! -path '/packages/*'")
			if left != "" {
				t.Errorf("files after the purge:\n%s", left)
			}
		}},
	})
}

type step struct {
	name string
	do   func(*testing.T)
}

// runSteps runs subtests that build on each other, up to the first failure.
func runSteps(t *testing.T, hosts []*host, steps []step) {
	t.Helper()
	for _, step := range steps {
		if !t.Run(step.name, func(t *testing.T) {
			for _, h := range hosts {
				h.t = t
			}
			step.do(t)
		}) {
			t.FailNow()
		}
	}
}
