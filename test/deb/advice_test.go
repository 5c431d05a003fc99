//go:build system

package deb

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/systemtest"
)

// advice runs a command in root's home directory. It returns the part of the output that the first group in pattern
// matches, and fails the test if there is no match.
func (h *host) advice(command, pattern string) string {
	h.t.Helper()
	out := h.run("cd /root; " + command + " 2>&1; true")
	match := regexp.MustCompile(pattern).FindStringSubmatch(out)
	if match == nil {
		h.t.Fatalf("output of %s does not match %q:\n%s", command, pattern, out)
	}
	return match[1]
}

// addSetting appends text to p2pd.yaml.
func (h *host) addSetting(text string) {
	h.t.Helper()
	h.run("cat >>/etc/p2pd/p2pd.yaml <<'END'\n" + text + "\nEND")
}

// Each step causes a problem that a new user is likely to meet, follows the advice that p2pctl prints, and checks that
// the problem is solved. Commands and settings are taken from the output.
func TestAdviceSolvesProblems(t *testing.T) {
	systemtest.OnlyLong(t, "TestMessagesSuggestValidCommands checks the syntax of the advice")
	t.Parallel()
	f := newProxyFarm(t, docker26, docker26)
	f.addUntrusted(t, "plain.corp", hub.Config{AuthOff: true})
	server, agent := f.hosts[0], f.hosts[1]

	server.run("p2pctl init --dir /root")
	agent.write("/root/agent.token", server.run("cat /root/agent.token"))
	joinServer := "p2pctl join --token-file server.token " + server.Addr().String()
	joinAgent := "p2pctl join --token-file agent.token " + server.Addr().String()
	const (
		doctor  = `p2pctl doctor --image ""`
		setup   = "p2pctl setup docker"
		restart = "systemctl reset-failed p2pd; systemctl restart p2pd"
	)

	runEach(t, f.hosts, []step{
		{"setup: node is not running", func(*testing.T) {
			agent.run(agent.advice(setup, `run (sudo systemctl \w+ p2pd)`))
			agent.mustExit(0, setup, "docker uses the mirror")
		}},
		{"doctor: no engine", func(*testing.T) {
			command := agent.advice("PATH=/nonexistent /usr/bin/"+doctor, `install a container engine, then run (.*)`)
			agent.mustExit(0, strings.Replace(command, "ENGINE", "docker", 1), "docker uses the mirror")
		}},
		{"join: server token", func(*testing.T) {
			joinServer += " " + server.advice(joinServer, `controls the farm: add (--\w+)`)
			server.mustExit(0, joinServer+" --dry-run")
		}},
		{"join: port in use", func(*testing.T) {
			server.whileBound("127.0.0.1:5000", func() {
				server.addSetting(server.advice(joinServer, `choose another port with (\S+)`) + ": [127.0.0.1:5001]")
				server.mustExit(0, joinServer, "docker uses the mirror at 127.0.0.1:5001")
			})
		}},
		{"join: only one server", func(*testing.T) {
			server.mustExit(0, joinServer+" "+server.advice(joinServer, `run join again with (--\w+ 1)`))
			server.until("leader", "p2pctl catalog")
		}},
		{"join: not root", func(*testing.T) {
			const asUser = "cat agent.token | setpriv --reuid 65534 --regid 65534 --clear-groups "
			agent.advice(asUser+strings.Replace(joinAgent, "agent.token", "-", 1), `(run the command as root)`)
			agent.mustExit(0, joinAgent+" --dry-run")
		}},
		{"join: host belongs to another farm", func(*testing.T) {
			agent.run("systemctl stop p2pd")
			agent.run("systemctl " + agent.advice(joinAgent, `is not running: (start p2pd)`))
			agent.mustExit(0, joinAgent, "2 members")
		}},
		{"doctor: service is stopped", func(*testing.T) {
			agent.run("systemctl stop p2pd")
			agent.run(agent.advice(doctor, `run (sudo systemctl .*)`))
			agent.until("√ to members", doctor)
		}},
		{"doctor: mirror was removed", func(*testing.T) {
			agent.run("rm -r /etc/docker/daemon.json /etc/docker/certs.d && " + dockerRestart)
			agent.run(agent.advice(doctor, `× docker .*\n +→ run (.*)`))
			agent.mustExit(0, doctor, "√ docker")
		}},
		{"doctor: disk is nearly full", func(*testing.T) {
			agent.run("sed -i 's/P2PD_CACHE_MIN_FREE=1MiB//' /etc/systemd/system/service.d/disk.conf")
			agent.addSetting("cache.min_free: 100TiB")
			agent.run("systemctl daemon-reload; " + restart)

			key := agent.advice(doctor, `or lower ([\w.]+) and restart p2pd`)
			agent.run(fmt.Sprintf("sed -i 's/^%s:.*/%[1]s: 1MiB/' /etc/p2pd/p2pd.yaml", key))
			agent.run(restart)
			agent.until("√ disk", doctor)
		}},
		{"setup: dockerd has a mirror flag", func(*testing.T) {
			const unit = " /etc/systemd/system/docker.service && "
			server.run(setup + " --undo && sed -i 's,bin/dockerd,& --registry-mirror=http://plain.corp,'" + unit +
				"systemctl daemon-reload; " + dockerRestart)

			setting := server.advice(setup, `add (".*]) to /etc/docker/daemon.json`)
			commands := server.advice(setup, `run (sudo .*), then run this command again`)
			server.write("/etc/docker/daemon.json", "{"+setting+"}")
			server.run("sed -i 's, --registry-mirror=[^ ]*,,'" + unit + strings.ReplaceAll(commands, " and ", " && "))
			server.mustPrint("docker info", "plain.corp")
			server.run("! " + setup + " 2>&1 | grep -e --registry-mirror")
		}},
		{"setup: Docker has another mirror", func(t *testing.T) {
			snippet := server.advice(setup, `(?m)^(upstreams:\n(?: .*\n)+)`)
			command := server.advice(setup, `them with (sudo .*)\.`)
			for _, h := range f.hosts {
				h.addSetting(snippet)
				h.run("systemctl reset-failed p2pd; " + command)
			}

			server.mustExit(0, setup, "docker uses the mirror")
			u := f.addPublic(t, "plain.corp")
			server.mustPrint("docker pull "+u.repo+":1 >/dev/null && p2pctl pulls", u.repo)
		}},
		{"doctor: no internet access", func(t *testing.T) {
			agent.run("sed -i '/^upstreams:/,$d' /etc/p2pd/p2pd.yaml; " + restart)
			server.run("sed -i '/^upstreams:/,$d' /etc/p2pd/p2pd.yaml; " + restart)
			server.run("rm /etc/docker/daemon.json; " + dockerRestart + " && " + setup)
			defer dropPackets(t, f.registryHosts["docker.io"], "to "+agent.Addr().String())()

			agent.addSetting(agent.advice(doctor, `no internet access, set '(.*)' .* and restart p2pd`))
			agent.run(restart)
			u := f.addPublic(t, "docker.io")
			agent.until("√ test pull", "p2pctl doctor --image "+u.name) // succeeds only if all checks pass
		}},
		{"join: peer port is closed", func(t *testing.T) {
			open := dropPackets(t, agent.Host, "ipproto tcp sport 5947")
			agent.advice(joinAgent, `(:5947: .* check the firewalls)`)
			open()
			agent.mustExit(0, joinAgent, "2 members")
		}},
		{"doctor: host is gone", func(*testing.T) {
			agent.run("systemctl stop p2pd") // the systemd watchdog would restart a node that was only suspended
			server.until("gone", "p2pctl node ls || true")

			server.run(server.advice(doctor, `permanently gone, run (.*) on a server`))
			server.mustExit(0, doctor)
		}},
	})
}
