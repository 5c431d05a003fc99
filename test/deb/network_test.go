//go:build system

package deb

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// enableFirewall holds the script that installs and enables each firewall with its default rules, and allows SSH.
var enableFirewall = map[string]string{
	"ufw":       "apt-get install -y /ufw/*.deb && ufw allow ssh && ufw --force enable",
	"firewalld": "apt-get install -y /firewalld/*.deb && systemctl start dbus firewalld && firewall-cmd --state",
}

// This test follows the README on hosts that run ufw or firewalld. The servers cannot reach each other until the
// operator follows the printed advice to docs/docker.md.
func TestFirewalledHostsFormOneFarm(t *testing.T) {
	systemtest.OnlyLong(t, "TestFirewallAdviceOnIsolatedServer covers the messages")
	t.Parallel()
	for firewall := range enableFirewall {
		_, err := os.Stat(systemtest.Tool(firewall))
		needs.NoError(t, err)
	}

	hosts := newHosts(t, "first", "second", "third", "agent", "remote")
	servers, agent, remote := hosts[:3], hosts[3], hosts[4]
	first := servers[0]
	firewalls := map[*host]string{servers[1]: "firewalld"}
	for _, h := range []*host{first, servers[2], agent, remote} {
		firewalls[h] = "ufw"
	}

	readme := docpage.Read(t, filepath.Join(root, "README.md"))
	guide := docpage.Read(t, filepath.Join(root, "docs/docker.md"))
	rules := map[string]string{"ufw": guide.Take("ufw allow"), "firewalld": guide.Take("firewall-cmd")}
	seeds := fmt.Sprint(servers[0].Addr(), servers[1].Addr(), servers[2].Addr())
	local := strings.NewReplacer("HOST1 HOST2 HOST3", seeds, "10.0.0.11 10.0.0.12 10.0.0.13", seeds,
		"10.0.0.0/24", netip.PrefixFrom(first.Addr(), 24).Masked().String())
	joinServer := strings.TrimSpace(readme.Take("--server --token-file tokens/server.token"))
	joinAgent := strings.TrimSpace(readme.Take("--token-file tokens/agent.token"))
	copyToken := func(to *host, name string) {
		to.run("mkdir -p /root/tokens")
		to.write("/root/tokens/"+name, first.run("cat /root/tokens/"+name))
	}

	runSteps(t, hosts, []step{
		{"init prints commands of README", func(*testing.T) {
			for _, h := range hosts {
				h.run("ln -s env /usr/bin/sudo && " + enableFirewall[firewalls[h]])
				if h != remote {
					h.run("apt-get install -y /packages/pullonce_2_*.deb")
				}
			}
			first.mustPrint(inHome(readme.Take("p2pctl init")), joinServer, joinAgent)
		}},
		{"messages point to firewalls", func(*testing.T) {
			const link = member.FirewallAdvice + ": see " + health.DocsURL + "/docker.md#open-the-ports"
			for _, h := range servers {
				copyToken(h, "server.token")
				h.mustExit(0, local.Replace(joinServer), "No other server responds.", link)
			}
			copyToken(agent, "agent.token")
			agent.mustExit(3, local.Replace(joinAgent), link)

			first.mustPrint("p2pctl status || true", "1 of 3 servers", member.FirewallAdvice)
			first.mustExit(1, `p2pctl doctor --image ""`, "× members", member.FirewallAdvice, "• engine")
			agent.mustExit(3, "p2pctl status", member.FirewallAdvice)
		}},
		{"guide opens ports", func(*testing.T) {
			for _, h := range hosts {
				h.run(inHome(local.Replace(rules[firewalls[h]])))
			}
			for _, h := range hosts[:4] {
				h.until("farm: 4 members", "p2pctl status")
				h.mustPrint(`p2pctl doctor --image "" || true`, "√ to members", "√ from members", "√ gossip")
			}
			agent.until("its 3 voters", `p2pctl doctor --image "" || true`)
		}},
		{"host is added over SSH", func(t *testing.T) {
			serveReleases(t, remote, releasesScript)
			c := newController(t, "", []*host{remote})
			c.run(t, "mkdir tokens")
			c.write(t, "tokens/agent.token", first.run("cat /root/tokens/agent.token"))

			release := releaseServer + "/" + final
			c.run(t, strings.NewReplacer(
				"ssh HOST", "ssh -F none -i key -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no "+
					remote.Addr().String(),
				"https://github.com/pullonce/pullonce/releases/latest/download", release,
				"sudo sh", "sudo PULLONCE_DOWNLOAD_URL="+release+" sh",
			).Replace(local.Replace(guide.Take("ssh HOST"))))
			first.until("farm: 5 members", "p2pctl status")
		}},
		{"printed rules admit containers", func(t *testing.T) { testContainerRules(t, agent) }},
	})
}

// testContainerRules checks that ufw blocks the container port on both kinds of Docker bridge, until the operator runs
// the commands that p2pctl setup --containers prints.
func testContainerRules(t *testing.T, h *host) {
	h.run("echo 127.0.0.1 localhost >>/etc/hosts; rm /usr/bin/sudo")
	h.run(startDocker)
	rules := docpage.Read(t, filepath.Join(root, "docs/ci.md")).Take("ufw allow")
	h.mustExit(0, "p2pctl setup docker --containers", strings.Split(rules, "\n")...)

	var containers []*netfarm.Host
	for i, bridge := range []string{"docker0", "br-0123456789ab"} {
		container, err := h.farm.AddHost(h.ctx, fmt.Sprint("container", i), netfarm.NetworkLink{})
		check(t, err)
		check(t, h.Attach(h.ctx, bridge, container))
		check(t, h.IP(h.ctx, fmt.Sprintf("addr add 172.3%d.0.1/16 dev %s", i, bridge)))
		check(t, container.IP(h.ctx, fmt.Sprintf("addr add 172.3%d.0.2/16 dev eth1", i)))
		containers = append(containers, container)
	}

	expect := func(isOpen bool, timeout time.Duration) {
		for i, container := range containers {
			ctx, cancel := context.WithTimeout(h.ctx, timeout)
			conn, err := container.Dial(ctx, "tcp", fmt.Sprintf("172.3%d.0.1:5020", i))
			cancel()
			if err == nil {
				_ = conn.Close()
			}
			if (err == nil) != isOpen {
				t.Errorf("connecting from container %d: %v; want success = %v", i, err, isOpen)
			}
		}
	}
	expect(false, time.Second)
	h.run(inHome(rules))
	expect(true, time.Minute)
}

// The hosts are set up as on Vagrant: each has the same address on a NAT interface with the default route, and resolves
// its own name to 127.0.1.1. The server therefore advertises the NAT address until it has a member. The second agent
// joins while the server changes its address.
func TestAgentJoinsServerWithTwoNetworks(t *testing.T) {
	systemtest.OnlyLong(t, "TestCheckSeedsTriesNextPeerAddress covers the join reply")
	t.Parallel()
	hosts := newHosts(t, "h0", "h1", "h2")
	server, agents := hosts[0], hosts[1:]
	for _, h := range hosts {
		check(t, h.IP(h.ctx, "link add nat0 up type veth peer name nat1", "link set nat1 up",
			"addr add 10.0.2.15/24 dev nat0", "route replace default via 10.0.2.2"))
		h.run("echo 127.0.1.1 " + h.Name() + " >>/etc/hosts && apt-get install -y /packages/pullonce_1_*.deb")
	}

	server.run(inHome("p2pctl init --dir ."))
	server.mustExit(0, "p2pctl join h0 --server --expect 1 --token-file server.token", "the only server")
	server.mustPrint("p2pctl node ls", "10.0.2.15:5947")

	for _, agent := range agents {
		agent.run(fmt.Sprintf("echo %s h0 >>/etc/hosts", server.Addr()))
		agent.write("/root/agent.token", server.run("cat /root/agent.token"))
	}

	var joins sync.WaitGroup
	defer joins.Wait()
	join := func(agent *host) {
		if _, err := agent.machine.Run(agent.ctx, inHome("p2pctl join h0 --token-file agent.token")); err != nil {
			t.Error(err)
		}
	}
	joins.Go(func() { join(agents[0]) })
	server.until(agents[0].Addr().String(), "p2pctl node ls || true")
	join(agents[1])

	for _, h := range hosts {
		h.until("farm: 3 members", "p2pctl status")
		h.mustPrint("p2pctl node ls", server.Addr().String()+":5947")
	}
}
