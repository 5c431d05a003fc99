//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"
)

func (h *host) reboot() {
	h.t.Helper()
	h.run("touch /run/old-boot && systemd-run --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")
	h.until("", "test ! -e /run/old-boot && systemctl is-active multi-user.target")
}

func (h *host) mustBeFree(port int) {
	h.t.Helper()
	if !strings.Contains(h.squat(port), "127.0.0.1") {
		h.t.Errorf("port %d is reserved; want it free", port)
	}
}

// whileBound calls do while listening on address, to simulate a port conflict with another program.
func (h *host) whileBound(address string, do func()) {
	h.t.Helper()
	l, err := h.Listen(h.ctx, "tcp", address)
	check(h.t, err)
	defer func() { _ = l.Close() }()
	do()
}

func TestPackageHandlesPortConflicts(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, "used")
	h := hosts[0]
	const install = "apt-get install -y --allow-downgrades /packages/pullonce_%d_*.deb"
	h.run(fmt.Sprintf(install, 1) + " && p2pctl init --dir /root")

	join := "p2pctl join --server --token-file server.token " + h.Addr().String()
	const isUntouched = "! systemctl is-enabled p2pd && ! systemctl is-active p2pd && test ! -s /etc/p2pd/token && " +
		"! grep ^join /etc/p2pd/p2pd.yaml"

	runSteps(t, hosts, []step{
		{"join and doctor report port conflicts", func(*testing.T) {
			for address, key := range map[string]string{
				"0.0.0.0:5000":   "registry.listen",
				"127.0.0.1:5946": "gossip.listen",
				":5947":          "peer.listen",
			} {
				_, port, _ := strings.Cut(address, ":")
				h.whileBound(address, func() {
					h.mustExit(1, join, "nothing has changed", "port "+port, key)
					h.mustExit(4, "p2pctl doctor", "port "+port, key)
				})
			}
			h.run(isUntouched)
		}},
		{"join rejects --expect 1 with other seeds", func(*testing.T) {
			h.mustExit(2, join+" other.invalid --expect 1", "other.invalid", "another host")
			h.run(isUntouched)
		}},
		{"port is free until first successful start", func(*testing.T) {
			h.whileBound("127.0.0.1:5000", func() { h.run("! systemctl start p2pd") })
			h.run("systemctl is-failed p2pd") // systemd must not restart p2pd, which would reserve the port
			h.run(fmt.Sprintf(install, 2))
			h.reboot()
			h.mustBeFree(5000)
		}},
		{"admin port conflict only warns", func(*testing.T) {
			h.whileBound("127.0.0.1:5080", func() { h.mustExit(0, join, "warning: ", "port 5080", "admin.listen") })
		}},
		{"repeated join applies configuration changes", func(*testing.T) {
			const catalog = "p2pctl catalog status 2>&1 || true"
			h.run(inHome(join + " --expect 2"))
			h.until("1 of 2 servers", catalog)
			h.mustPrint(catalog, "--expect")

			h.mustExit(0, "sed -i 's/expect: 2/expect: 4/' /etc/p2pd/p2pd.yaml && "+join)
			h.until("1 of 4 servers", catalog)
			h.mustExit(0, join+" --expect 1")
			h.until("leader", "p2pctl catalog status")

			before := h.pid()
			h.mustExit(0, join+" --expect 1")
			if h.pid() != before {
				h.t.Error("p2pctl join with unchanged settings restarted the node; want no restart")
			}
		}},
		{"port stays reserved after disable, downgrade and reboot", func(*testing.T) {
			h.run("systemctl disable --now p2pd && systemctl disable p2pd-ports && " + fmt.Sprintf(install, 1))
			h.reboot()
			h.run("! systemctl is-active p2pd")
			h.mustBeReserved(5000)
			h.mustExit(0, join+" --dry-run")
		}},
		{"removal releases port and setup reserves it", func(*testing.T) {
			h.run("apt-get remove -y pullonce && " + fmt.Sprintf(install, 2) + " && systemctl start p2pd-ports")
			// p2pctl join must not report the node's recently closed connections on port 5000 (hex 1388) as a conflict,
			// although they prevent other programs from binding the port.
			h.mustExit(0, join+" --dry-run")
			h.until("", "! grep -q ':1388 ' /proc/net/tcp /proc/net/tcp6")
			h.mustBeFree(5000)

			const setup = "p2pctl setup containerd --hosts-dir /mnt --mirror 127.0.0.1:5000 --upstreams docker.io"
			h.whileBound("127.0.0.1:5000", func() { h.mustExit(1, setup, "nothing has changed", "port 5000") })
			h.run(setup)
			h.mustBeReserved(5000)
		}},
	})
}
