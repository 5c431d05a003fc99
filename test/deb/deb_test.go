//go:build system

// Package deb tests the Debian package on machines that run systemd, following docs/docker.md and docs/upgrade.md.
// It also tests the Ansible role and the cloud-init user data, both of which install the package.
//
// The tests must run as root. They require the tools and the Debian root file system installed by make test-system.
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
	testTimeout = 35 * time.Minute
	root        = "../.."

	podmanMirrors = "/etc/containers/registries.conf.d/zz-pullonce.conf"
)

// A host is a machine on which the package is installed.
type host struct {
	t   *testing.T
	ctx context.Context // cancelled when the test finishes
	*netfarm.Host
	farm    *netfarm.Farm
	machine *netfarm.Machine
}

// ignoreFullDisk is a script that keeps caching and pushes enabled when the test machine's disk is nearly full.
const ignoreFullDisk = `mkdir -p /etc/systemd/system/service.d
printf '[Service]\nEnvironment=P2PD_CACHE_MIN_FREE=1MiB P2PD_HOSTED_MIN_FREE=1MiB ` +
	`P2PD_HOSTED_ANONYMOUS_WRITES=true\n' ` +
	`>/etc/systemd/system/service.d/disk.conf`

// newHosts boots one machine per name on a shared network. Each machine mounts the packages at /packages, the test
// runner's /usr at /host-usr, the Docker tools at /docker-26, /docker-29 and /buildx, and additional Debian packages
// at /dnf, /ufw and /firewalld.
func newHosts(t *testing.T, names ...string) []*host {
	t.Helper()
	system := systemtest.Tool("debian")
	binds := map[string]string{"/packages": packages, "/host-usr": "/usr"}
	for _, tool := range []string{"docker-26", "docker-29", "buildx", "dnf", "ufw", "firewalld"} {
		if dir, err := filepath.EvalSymlinks(systemtest.Tool(tool)); err == nil {
			binds["/"+tool] = dir
		}
	}

	farm := systemtest.NewFarm(t, "systemd-nspawn", "nsenter", "make", systemtest.Tool("docker-26/dockerd"))
	_, err := os.Stat(system)
	needs.NoError(t, err)
	check(t, makePackages())

	ctx := systemtest.Context(t, testTimeout)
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

// run runs a script as root and returns its output. It fails the test if the script fails.
func (h *host) run(script string) string {
	h.t.Helper()
	out, err := h.machine.Run(h.ctx, script)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// until retries a script until it succeeds and its output contains text.
func (h *host) until(text, script string) {
	h.t.Helper()
	err := process.Poll(h.ctx, func(ctx context.Context) error {
		out, err := h.machine.Run(ctx, script)
		if err == nil && !strings.Contains(out, text) {
			err = fmt.Errorf("output of %s does not contain %q:\n%s", script, text, out)
		}
		return err
	})
	if err != nil {
		h.t.Fatal(err)
	}
}

// pid returns the process ID of the p2pd service, or "0" if the service is stopped.
func (h *host) pid() string {
	h.t.Helper()
	return strings.TrimSpace(h.run("systemctl show --property MainPID --value p2pd"))
}

// pingRegistry requests /v2/ from the node's registry. It returns an error unless the status is 200.
func (h *host) pingRegistry() error {
	req, err := http.NewRequestWithContext(h.ctx, http.MethodGet, "http://127.0.0.1:5000/v2/", nil)
	if err != nil {
		return err
	}

	resp, err := h.Client().Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()

	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return nil
}

// mustServe calls do while continuously sending requests to the registry. It fails the test if any request fails.
func (h *host) mustServe(do func()) {
	h.t.Helper()
	var longest time.Duration
	done := make(chan struct{})
	failed := make(chan error, 1)
	var client sync.WaitGroup
	client.Go(func() {
		for {
			start := time.Now()
			if err := h.pingRegistry(); err != nil {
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
			h.t.Errorf("registry request failed: %v; want uninterrupted service", err)
		}
		systemtest.Notef(h.t, "slowest registry request took %v", longest)
	}()
	do()
}

// waitConnRefused waits until the registry port refuses connections, which makes engines fall back to the upstream.
func (h *host) waitConnRefused() {
	h.t.Helper()
	err := process.Poll(h.ctx, func(context.Context) error {
		if err := h.pingRegistry(); !errors.Is(err, syscall.ECONNREFUSED) {
			return fmt.Errorf("GET /v2/ = %w; want ECONNREFUSED", err)
		}
		return nil
	})
	if err != nil {
		h.t.Fatal(err)
	}
}

// squatter is a Perl program that tries to listen on a port, using each loopback or wildcard address with each
// combination of SO_REUSEADDR and SO_REUSEPORT. It prints the combinations that succeed.
const squatter = `use Socket qw(:all);
for $ip ("127.0.0.1", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1") { for $addr (0, 1) { for $port (0, 1) {
	$family = $ip =~ /:/ ? AF_INET6 : AF_INET;
	socket(my $s, $family, SOCK_STREAM, 0) or next;
	setsockopt($s, SOL_SOCKET, SO_REUSEADDR, $addr + 0) && setsockopt($s, SOL_SOCKET, SO_REUSEPORT, $port + 0) or die $!;
	$pack = $family == AF_INET ? \&pack_sockaddr_in : \&pack_sockaddr_in6;
	bind($s, $pack->($ARGV[0], inet_pton($family, $ip))) && listen($s, 1) && print "$ip, SO_REUSEADDR $addr, SO_REUSEPORT $port\n";
}}}`

// squat tries to listen on port as an unprivileged user. It returns the addresses and socket options that succeeded.
func (h *host) squat(port int) string {
	h.t.Helper()
	return h.run(fmt.Sprintf("setpriv --reuid 65534 --regid 65534 --clear-groups perl -e '%s' %d", squatter, port))
}

// mustBeReserved checks that an unprivileged user cannot listen on port.
func (h *host) mustBeReserved(port int) {
	h.t.Helper()
	if bound := h.squat(port); bound != "" {
		h.t.Errorf("unprivileged user can listen on port %d; want it reserved:\n%s", port, bound)
	}
}

// write creates a file that only root can read, as many configuration management tools do.
func (h *host) write(path, text string) {
	h.t.Helper()
	h.run(fmt.Sprintf("rm -f %s; umask 077; cat >%[1]s <<'END'\n%s\nEND", path, text))
}

// packagesScript builds two versions of the package in directory $2. Version 2 is a copy of version 1 with a modified
// comment in p2pd.yaml. It is left uncompressed, because compression dominates the build time.
const packagesScript = `set -e
rm -rf "$2"
make -C "$1" package BIN="$2" PACKAGE_VERSION=1
cd "$2"
dpkg-deb --raw-extract pullonce_1_*.deb second
sed -i 's/^Version: .*/Version: 2/' second/DEBIAN/control
find second -name p2pd.yaml -exec sed -i 's/^# Configuration of/# Settings of/' {} +
dpkg-deb -Znone --build second .`

// packages is the directory that contains versions 1 and 2 of the Debian package.
var packages = systemtest.Cache("test-packages")

// makePackages builds the Debian packages once for all tests.
var makePackages = sync.OnceValue(func() error {
	if out, err := exec.Command("sh", "-c", packagesScript, "sh", root, packages).CombinedOutput(); err != nil {
		return fmt.Errorf("build packages: %w\n%s", err, out)
	}
	return nil
})

func TestPackageLifecycle(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, "first", "second")
	first, second := hosts[0], hosts[1]

	runSteps(t, hosts, []step{
		{"default configuration is valid", func(*testing.T) {
			for _, h := range hosts {
				h.run("apt-get install -y /packages/pullonce_1_*.deb && p2pctl config check")
			}

			first.run("cd /usr/share/man/man1 && test -s p2pd.1.gz && test -s p2pctl-node-ls.1.gz")
			first.run("cd /usr/share/doc/pullonce && test -s runbook.md && test -s troubleshooting.md && test -s " +
				"configuration.md")
			first.run("systemd-analyze security --threshold=20 p2pd.service")
		}},
		{"port is free before first start", func(*testing.T) {
			second.run("systemctl start sockets.target")
			second.mustBeFree(5000)
		}},
		{"hosts join farm with tokens", func(*testing.T) {
			for _, h := range hosts {
				h.write("/etc/p2pd/p2pd.yaml", fmt.Sprintf("join: [%q, %q]\ntrust: {token_file: /etc/p2pd/token}\n"+
					"upstreams: {ghcr.io: {}}\ncatalog: {expect: 1}",
					first.Addr().String()+":5946", second.Addr().String()+":5946"))
				h.run("systemctl enable --now p2pd")
			}

			first.run("p2pctl init --dir /root/tokens && cat /root/tokens/server.token >/etc/p2pd/token")
			second.write("/etc/p2pd/token", first.run("cat /root/tokens/agent.token"))
			second.run("systemctl reload p2pd") // makes the new token file readable by p2pd
			second.until(": 2 members,", "p2pctl status")
		}},
		{"p2pengine connects to node once enabled", func(*testing.T) {
			second.run("! systemctl is-active p2pengine && systemctl enable --now p2pengine")
			// This log message proves that p2pengine reached the node, because it looks for an engine only afterwards.
			second.until("no container engine socket found", "journalctl -u p2pengine")
		}},
		{"registry stays available during restart", func(*testing.T) {
			before := second.pid()
			second.mustServe(func() { second.run("systemctl restart p2pd") })
			if after := second.pid(); after == before || after == "0" {
				second.t.Errorf("p2pd PID = %s before the restart and %s after; want a new process", before, after)
			}
		}},
		{"registry stays available during token change", func(*testing.T) {
			before := second.pid()
			second.mustServe(func() {
				second.write("/etc/p2pd/token", first.run("cat /root/tokens/server.token"))
				second.run("systemctl reload p2pd") // makes the new token file readable by p2pd
				second.until("", "test $(p2pctl node ls | grep -cw server) = 2")
				second.until(": 2 members,", "p2pctl status")
			})
			if after := second.pid(); after != before {
				second.t.Errorf("p2pd PID = %s before the token change and %s after; want the same process", before, after)
			}
		}},
		{"requests wait for restart after crash", func(*testing.T) {
			before := second.pid()
			second.run("systemctl kill --signal=KILL p2pd")
			second.until("", "test $(systemctl show --property MainPID --value p2pd) != "+before)
			if err := second.pingRegistry(); err != nil {
				second.t.Error(err)
			}
		}},
		{"watchdog restarts unresponsive node", func(*testing.T) {
			second.run("mkdir -p /run/systemd/system/p2pd.service.d && printf '[Service]\\nWatchdogSec=3\\n' " +
				">/run/systemd/system/p2pd.service.d/test.conf && systemctl daemon-reload && systemctl restart p2pd")

			before := second.pid()
			second.run("kill -STOP " + before)
			second.until("", "test $(systemctl show --property NRestarts --value p2pd) -gt 0")

			second.run("rm -r /run/systemd/system/p2pd.service.d && systemctl daemon-reload && systemctl restart p2pd")
		}},
		{"port is closed but reserved after stop", func(*testing.T) {
			second.mustBeReserved(5000)
			second.run("systemctl disable --now p2pd && systemctl daemon-reexec")
			second.waitConnRefused()
			second.mustBeReserved(5000)

			second.run("systemctl enable --now p2pd")
			if err := second.pingRegistry(); err != nil {
				second.t.Error(err)
			}
		}},
		{"port is closed but reserved after failed start", func(t *testing.T) {
			other, err := second.Listen(second.ctx, "tcp", "127.0.0.1:7999")
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = other.Close() }()

			second.run("cp -p /etc/p2pd/p2pd.yaml /root/saved")
			for _, bad := range []string{"colour: red", "peer: {listen: '0.0.0.0:7999'}"} {
				second.run(fmt.Sprintf("echo %q >>/etc/p2pd/p2pd.yaml; ! systemctl restart p2pd", bad))
				second.waitConnRefused()
				second.mustBeReserved(5000)
				second.run("cp -p /root/saved /etc/p2pd/p2pd.yaml && systemctl restart p2pd")
				if err := second.pingRegistry(); err != nil {
					t.Error(err)
				}
			}
		}},
		{"reserved port is not logged as conflict", func(*testing.T) {
			second.until("7999 is in use", "journalctl -u p2pd")
			second.run("! journalctl -u p2pd | grep '5000 is in use'")
		}},
		{"reload logs changed keys and restart applies them", func(t *testing.T) {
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
				t.Error("port 5000 is still reserved after registry.listen changed; want it released")
			}

			second.run("cp -p /root/saved /etc/p2pd/p2pd.yaml && rm -r /srv/data && systemctl start p2pd")
		}},
		{"registry stays available during upgrade", func(t *testing.T) {
			before := first.pid()
			first.mustServe(func() { first.run("apt-get install -y /packages/pullonce_2_*.deb") })
			if first.pid() == before {
				t.Error("upgrade did not restart p2pd")
			}
			first.until(": 2 members,", "p2pctl status")
			first.run("grep -q join /etc/p2pd/p2pd.yaml")
		}},
		{"install with invalid configuration keeps node running", func(t *testing.T) {
			const unit = "/etc/systemd/system/p2pd.service.d"
			before := first.pid()
			first.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml && mkdir " + unit)
			first.write(unit+"/test.conf", "[Service]\nEnvironment=P2PD_SHAPE=round")

			first.mustExit(100, "apt-get install -y --allow-downgrades /packages/pullonce_1_*.deb",
				"colour", "P2PD_SHAPE")
			if first.pid() != before {
				t.Error("failed installation stopped p2pd; want it to keep running")
			}

			first.run("sed -i '/^colour/d' /etc/p2pd/p2pd.yaml && rm -r " + unit)
			first.mustExit(0, "dpkg --configure -a")
			if after := first.pid(); after == before || after == "0" {
				t.Errorf("p2pd PID = %s before dpkg --configure and %s after; want a new process", before, after)
			}
			first.until(": 2 members,", "p2pctl status")
		}},
		{"removal fails if setup cannot be undone", func(*testing.T) {
			// Podman is not installed, so a mock script pulls through the node as Podman would after setup.
			second.write("/usr/local/bin/podman", `#!/bin/sh
test "$1" = pull && exec curl -fsS "http://127.0.0.1:5000/v2/$4/manifests/latest"
echo '{}'`)
			second.run("chmod +x /usr/local/bin/podman && PATH=$PATH:/usr/local/bin p2pctl setup podman")

			second.run("cp " + podmanMirrors + " /root/mirrors && echo invalid >>" + podmanMirrors)
			second.run("! apt-get remove -y pullonce && systemctl is-active p2pd p2pd-ports && cp /root/mirrors " +
				podmanMirrors)
		}},
		{"setup opens and closes container port", func(*testing.T) {
			const setup = "PATH=$PATH:/usr/local/bin p2pctl setup podman --containers"
			const get = "curl -fsS " + "http://127.0.0.2:5020/v2/"
			second.run("cp /etc/p2pd/p2pd.yaml /root/closed && ! " + get)

			taken, err := second.Listen(second.ctx, "tcp", ":5020")
			check(second.t, err)
			second.run("! " + setup + " && cmp /etc/p2pd/p2pd.yaml /root/closed && systemctl is-active p2pd")
			check(second.t, taken.Close())

			second.run(setup + " && " + get)
			second.run(setup + " | grep '^0 files changed'")

			// This command prints the inode of the socket that listens on port 5020 (hex 139C).
			const socket = `awk '$2 ~ /:139C$/ && $4 == "0A" {print $10}' /proc/net/tcp*`
			before := second.run(socket)
			if before == "" {
				second.t.Fatal("found no listener on port 5020 after setup")
			}
			if second.run("systemctl restart p2pd && "+socket) != before {
				second.t.Error("restart closed the listener on port 5020; want the same socket to stay open")
			}

			second.run("systemctl stop p2pd")
			second.mustBeReserved(5020)
			second.run("systemctl start p2pd && " +
				setup + " --undo && cmp /etc/p2pd/p2pd.yaml /root/closed && ! " + get)
		}},
		{"removal undoes setup but keeps configuration and data", func(t *testing.T) {
			second.run("apt-get remove -y pullonce && test -e /etc/p2pd/p2pd.yaml && test -e " +
				"/var/lib/p2pd/trust/identity.json")
			second.run("! systemctl is-active p2pengine && test ! -e " + podmanMirrors)
			second.waitConnRefused()
			if second.squat(5000) == "" {
				t.Error("port 5000 is still reserved after package removal; want it released")
			}
		}},
		{"purge removes all files", func(t *testing.T) {
			second.run("apt-get purge -y pullonce")
			left := second.run("find / -xdev \\( -name '*p2pd*' -o -name '*p2pctl*' -o -name '*p2pengine*' -o -name " +
				"'*pullonce*' \\) ! -path '/proc/*' ! -path '/packages/*'")
			if left != "" {
				t.Errorf("purge left files behind:\n%s", left)
			}
		}},
	})
}

type step struct {
	name string
	do   func(*testing.T)
}

// runSteps runs the steps as sequential subtests. It stops at the first failure, because they depend on each other.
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
