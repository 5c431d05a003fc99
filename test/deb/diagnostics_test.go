//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// These tests check that commands do not report success when pulls would be slow or would bypass the farm (P16).

// mustExit runs a command in root's home directory, checks its exit code and output, and returns the output.
func (h *host) mustExit(code int, command string, texts ...string) string {
	h.t.Helper()
	out := h.run("cd /root; " + command + " 2>&1; echo exit $?")
	for _, text := range append(texts, fmt.Sprint("exit ", code, "\n")) {
		if !strings.Contains(out, text) {
			h.t.Errorf("output of %s does not contain %q:\n%s", command, text, out)
		}
	}
	return out
}

// dropPackets makes a host drop outgoing packets that match an "ip rule" selector, until undo is called.
func dropPackets(t *testing.T, at *netfarm.Host, selector string) (undo func()) {
	change := func(action string) {
		rule := "ip rule " + action + " " + selector + " blackhole"
		_, err := at.Run(t.Context(), netfarm.Spec{Args: strings.Fields(rule)})
		check(t, err)
	}
	change("add")
	return func() { change("del") }
}

func (f *proxyFarm) testSetupNeedsHTTPSProxy(t *testing.T) {
	h := f.hosts[0]
	company := f.startCompanyProxy(t)
	h.run("p2pctl setup docker --undo")
	h.write("/etc/docker/daemon.json", fmt.Sprintf(`{"proxies": {"https-proxy": %q}}`, company.url))
	h.run("systemctl reset-failed docker; systemctl restart docker")
	defer dropPackets(t, f.registryHosts["docker.io"], "to "+h.Addr().String())()

	setting := "Environment=HTTPS_PROXY=" + strings.Replace(company.url, "docker:pass-w0rd", "USER:PASSWORD", 1)
	if out := h.mustExit(1, "p2pctl setup docker", setting); strings.Contains(out, "pass-w0rd") {
		t.Errorf("p2pctl setup leaked the proxy password:\n%s", out)
	}
	h.run("! grep :5000 /etc/docker/daemon.json && grep :5000 /etc/docker/certs.d/ghcr.io/hosts.toml")

	h.run("mkdir /etc/systemd/system/p2pd.service.d")
	h.write("/etc/systemd/system/p2pd.service.d/proxy.conf",
		"[Service]\n"+strings.Replace(setting, "USER:PASSWORD", "docker:pass-w0rd", 1))
	h.run("systemctl daemon-reload && systemctl restart p2pd && p2pctl setup docker")
	u := f.addPublic(t, "docker.io")
	h.mustPrint("docker pull "+u.name+" >/dev/null && p2pctl pulls", u.repo)
}

// runEach runs subtests that do not depend on each other.
func runEach(t *testing.T, hosts []*host, steps []step) {
	t.Helper()
	for _, step := range steps {
		t.Run(step.name, func(t *testing.T) {
			for _, h := range hosts {
				h.t = t
			}
			step.do(t)
		})
	}
}

func TestSetupVerifiesUpstreamAccess(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	f := newProxyFarm(t, docker29)
	f.addCompanyRegistries(t)
	h := f.hosts[0]
	f.join("")

	configure := func(config string) {
		h.run("p2pctl setup docker --undo && sed -i '4,$d' /etc/p2pd/p2pd.yaml")
		h.run("echo '" + config + "' >>/etc/p2pd/p2pd.yaml && systemctl restart p2pd")
	}

	runEach(t, f.hosts, []step{
		{"node is missing CA certificate", func(*testing.T) {
			configure("upstreams: {harbor.corp: {}}")
			const setting = "ca_file: /etc/docker/certs.d/harbor.corp/ca.crt"
			h.mustExit(1, "p2pctl setup docker", setting)
			h.run("! grep :5000 /etc/docker/certs.d/harbor.corp/hosts.toml && grep :5000 /etc/docker/daemon.json")
			h.mustExit(1, `p2pctl doctor --image ""`, setting)

			configure("upstreams: {harbor.corp: {" + setting + "}}")
			h.mustExit(0, "p2pctl setup docker", "harbor.corp")
		}},
		{"node is missing Docker's mirror setting", func(t *testing.T) {
			configure("")
			h.write("/etc/docker/daemon.json", `{"registry-mirrors": ["http://plain.corp"]}`)
			h.until("plain.corp", "systemctl reload docker && docker info")
			defer dropPackets(t, f.registryHosts["docker.io"], "to "+h.Addr().String())()
			h.mustExit(1, "p2pctl setup docker", `url: "http://plain.corp"`)
			h.run("! grep :5000 /etc/docker/daemon.json")

			configure("egress: no")
			h.mustExit(0, "p2pctl setup docker", "could not verify that the farm can reach")
		}},
		{"no internet access", func(t *testing.T) {
			configure("")
			h.write("/etc/docker/daemon.json", `{"registry-mirrors": []}`)
			h.until("", "systemctl reload docker && ! docker info | grep plain.corp")
			defer dropPackets(t, f.registryHosts["docker.io"], "to "+h.Addr().String())()
			h.mustExit(0, "p2pctl setup docker", "could not verify that the farm can reach")
			h.run("grep :5000 /etc/docker/daemon.json")
		}},
	})
}

// Setup must fail if the local node lacks the proxy that Docker uses, even if another node can reach the registry.
func TestSetupRequiresLocalUpstreamAccess(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	f := newProxyFarm(t, docker26, docker26)
	company := f.startCompanyProxy(t)
	agent := f.hosts[1]
	f.join("")

	agent.write("/etc/docker/daemon.json", fmt.Sprintf(`{"proxies": {"https-proxy": %q}}`, company.url))
	agent.run("systemctl restart docker")
	defer dropPackets(t, f.registryHosts["docker.io"], "to "+agent.Addr().String())()

	agent.mustExit(1, "p2pctl setup docker", "HTTPS_PROXY")
}

func TestProxyHandlesDockerConfigChanges(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	f := newProxyFarm(t, docker29)
	f.addCompanyRegistries(t)
	h := f.hosts[0]
	f.join("upstreams: {harbor.corp: {ca_file: /etc/p2pd/harbor.corp.crt}}")

	const edited = "/etc/docker/certs.d/quay.io/hosts.toml"
	const ours = "/etc/docker/certs.d/ghcr.io/hosts.toml"
	h.run("p2pctl setup docker && printf '[header]\\nx = \"y\"\\n' >>" + edited)
	h.run("cp " + ours + " /root/ours && " + proxyOn)
	h.logIn("ghcr.io")
	restartDocker := func() { h.run("systemctl reset-failed docker; systemctl restart docker") }

	runEach(t, f.hosts, []step{
		{"proxy setup removes mirror only from unmodified hosts.toml", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			u.registry.Reset()
			h.run("docker pull " + u.name)
			s := u.registry.Stats()
			systemtest.Notef(t, "pull made %d token requests and received %d authentication challenges",
				s.TokenRequests, s.Challenges)

			h.run("! grep :5000 " + ours + " && grep :5000 " + edited + " /etc/docker/daemon.json")
			h.mustPrint("p2pctl setup docker", "0 files changed")
			h.mustPrint(`p2pctl doctor --image "" || true`, "√ docker        uses the mirror", "√ proxy")
			h.run("systemctl start p2pengine")
			h.until(`"name": "docker"`, "p2pctl status -o json || true")
			h.run("! p2pctl status | grep 'does not pull through'")
		}},
		{"status reports stopped proxy", func(*testing.T) {
			h.run("systemctl stop p2pd-proxy.socket")
			h.mustExit(3, "p2pctl status", "host1", "p2pd-proxy.socket")
			h.run("systemctl start p2pd-proxy.socket && ! p2pctl status | grep p2pd-proxy")
		}},
		{"status reports overridden Docker proxy setting", func(*testing.T) {
			h.run("cp /etc/docker/daemon.json /root/daemon.json")
			h.write("/etc/docker/daemon.json", `{"proxies": {"https-proxy": "http://127.0.0.1:1"}}`)
			restartDocker()
			h.mustExit(3, "p2pctl status", "host1", "daemon.json")
			h.run("cp /root/daemon.json /etc/docker")
			restartDocker()
			h.run("! p2pctl status | grep daemon.json")
		}},
		{"registry CA rotation", func(t *testing.T) {
			h.run("grep -v harbor.corp /etc/hosts >/root/hosts; cat /root/hosts >/etc/hosts")
			f.addWithOwnCA(t, "harbor.corp")
			u := f.addPublic(t, "harbor.corp")
			h.run("docker pull " + u.name + " || docker pull " + u.name)

			restartDocker()
			const logIn = "docker login -u alice -p secret harbor.corp"
			h.run(logIn + " || " + logIn)
		}},
		{"undo restores hosts.toml", func(*testing.T) {
			h.run("! p2pctl setup docker --proxy --undo --dry-run | grep '^+++.*docker/pullonce-undo'")
			h.run("systemctl reset-failed docker; " + proxyOn + " --undo && cmp /root/ours " + ours)
			h.run("p2pctl setup docker --undo && test ! -e " + ours)
		}},
	})
}

func TestJoinExitCodeReflectsOutcome(t *testing.T) {
	systemtest.OnlyLong(t, "TestPackageLifecycle also covers package installation")
	t.Parallel()
	f := newProxyFarm(t, docker26, docker26)
	server, agent := f.hosts[0], f.hosts[1]

	server.run("p2pctl init --dir /root")
	agent.write("/root/agent.token", server.run("cat /root/agent.token"))
	joinAgent := "p2pctl join --token-file agent.token " + server.Addr().String()
	joinServer := fmt.Sprintf("p2pctl join --server --token-file server.token %s 192.0.2.1", server.Addr())

	runEach(t, f.hosts, []step{
		{"agent with unreachable seed", func(t *testing.T) {
			out := agent.mustExit(3, "p2pctl join --token-file agent.token 192.0.2.1", "docker uses the mirror")
			if lines := strings.Count(out, "all pulls bypass the farm"); lines != 1 {
				t.Errorf("p2pctl join printed %d warnings about the classic image store; want 1:\n%s", lines, out)
			}
		}},
		{"retry after interrupted join", func(*testing.T) {
			server.run("systemctl enable --now p2pd && cat /root/server.token >/etc/p2pd/token")
			server.run(fmt.Sprintf("echo 'join: [%q, \"192.0.2.1\"]' >>/etc/p2pd/p2pd.yaml", server.Addr().String()))
			before := server.pid()
			server.mustExit(0, joinServer, "first server")
			if server.pid() == before {
				server.t.Error("p2pctl join did not restart the node to apply its seed addresses")
			}
		}},
		{"server with unreachable seed", func(*testing.T) {
			server.mustExit(3, "p2pctl join --server --token-file server.token 192.0.2.1")
			server.mustExit(0, joinServer)
		}},
		{"blocked peer port", func(t *testing.T) {
			defer dropPackets(t, agent.Host, "ipproto tcp sport 5947")()
			agent.mustExit(3, joinAgent, ":5947")
		}},
		{"blocked UDP port", func(t *testing.T) {
			defer dropPackets(t, server.Host, "ipproto udp to "+agent.Addr().String())()
			agent.mustExit(3, joinAgent, "UDP")
			server.until("no gossip over UDP at "+agent.Addr().String(), "p2pctl status || true")
		}},
		{"unrelated farm warning", func(*testing.T) {
			server.run("echo 'upstreams: {only.example: {}}' >>/etc/p2pd/p2pd.yaml && systemctl restart p2pd")
			agent.until("only.example", "p2pctl status || true")
			agent.mustExit(0, joinAgent, "The farm needs attention")
		}},
		{"init rejects tokens owned by another user", func(*testing.T) {
			server.run("p2pctl init --dir /tmp/planted && chown -R nobody /tmp/planted")
			server.mustExit(1, "p2pctl init --dir /tmp/planted", "another user")
		}},
		{"doctor reports invalid configuration", func(*testing.T) {
			agent.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml; ! systemctl restart p2pd")
			agent.mustExit(4, "p2pctl doctor", "p2pd.service is failed", "colour")
		}},
	})
}
