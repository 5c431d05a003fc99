//go:build system

package deb

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	playbooks = root + "/packaging/ansible"
	userData  = root + "/packaging/cloud-init/user-data.yaml"

	hostedImage = "127.0.0.1:5000/farm.internal/team/app:1"
)

// ansibleConfig says how Ansible reaches the machines. It also shows as much as a user can ask for, so that a leaked
// token is seen.
const ansibleConfig = `[defaults]
remote_user = root
private_key_file = key
host_key_checking = false
interpreter_python = /usr/bin/python3
timeout = 60
verbosity = 1
inject_facts_as_vars = true
# The default of 1 ms keeps a core busy while Ansible waits for a host.
internal_poll_interval = 0.02
[diff]
always = true
[ssh_connection]
pipelining = true
ssh_args = -F none -o ControlMaster=auto -o ControlPersist=60s -o UserKnownHostsFile=/dev/null
`

// requireAnsible returns the directory with Ansible's programs.
func requireAnsible(t *testing.T) string {
	t.Helper()
	tools := systemtest.Tool("ansible/bin")
	_, err := os.Stat(tools)
	needs.NoError(t, err)
	return tools
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

// A controller is Ansible's control node. Its directory stands for the operator's checkout.
type controller struct {
	ctx context.Context // the test's own
	*netfarm.Host
}

// newController adds a control node beside the hosts, and lets it log in to them.
func newController(t *testing.T, tools string, hosts []*host) controller {
	t.Helper()
	own, err := hosts[0].farm.AddHost(hosts[0].ctx, "control", netfarm.NetworkLink{})
	check(t, err)
	own.UsePrograms(tools)
	c := controller{hosts[0].ctx, own}
	check(t, os.CopyFS(c.path("packaging/ansible"), os.DirFS(playbooks)))
	c.write(t, "ansible.cfg", ansibleConfig)
	c.run(t, "mkdir bin; ssh-keygen -q -t ed25519 -N '' -f key")
	for _, h := range hosts {
		h.run("mkdir -p /root/.ssh && systemctl enable --now ssh")
		h.write("/root/.ssh/authorized_keys", readFile(t, c.path("key.pub")))
	}
	return c
}

func (c controller) path(name string) string { return filepath.Join(c.Dir(), name) }

func (c controller) write(t *testing.T, name, text string) {
	t.Helper()
	check(t, os.WriteFile(c.path(name), []byte(text), 0o644))
}

func (c controller) try(script string) (string, error) {
	return c.Run(c.ctx, netfarm.Spec{
		Args:    []string{"sh", "-ec", script},
		Env:     []string{"LC_ALL=C.UTF-8", "ANSIBLE_INJECT_FACT_VARS=false"},
		OwnPIDs: true, // ends the SSH connections that Ansible keeps open
	})
}

// anyToken matches a token of either role.
var anyToken = regexp.MustCompile(`pullonce-(server|agent)\.[0-9a-z]{12}`)

// run runs a script that must succeed and must print no token, and returns its output.
func (c controller) run(t *testing.T, script string) string {
	t.Helper()
	out, err := c.try(script)
	systemtest.Notef(t, "%s\n%s", script, out)
	if err != nil {
		t.Fatalf("%s\n%v", failedTasks(out), err)
	}
	if anyToken.MatchString(out) {
		t.Errorf("%s has printed the token %s", script, anyToken.FindString(out))
	}
	return out
}

// failedTasks returns the lines of Ansible's output that report a failure.
func failedTasks(out string) string {
	return strings.Join(regexp.MustCompile(`(?m)^(fatal:|failed:|\[ERROR\]).*`).FindAllString(out, -1), "\n")
}

// mustFail runs a script that must fail with a message, and must print no token.
func (c controller) mustFail(t *testing.T, message, script string) {
	t.Helper()
	out, err := c.try(script)
	systemtest.Notef(t, "%s\n%s", script, out)
	if err == nil || !strings.Contains(out, message) {
		t.Fatalf("%s = %v; want a failure with %q:\n%s", script, err, message, failedTasks(out))
	}
	if anyToken.MatchString(out) {
		t.Errorf("%s has printed the token %s", script, anyToken.FindString(out))
	}
}

// nextPlay returns the command of the next block that runs a playbook. The test has built the package already.
func nextPlay(page *docpage.Page, playbook string) string {
	return strings.TrimSpace(strings.TrimPrefix(page.Next(playbook), "make package"))
}

// lie makes the host add false facts to the result of every module, until the step ends. facts has the members of a
// JSON object.
func (h *host) lie(t *testing.T, facts string) {
	python := strings.TrimSpace(h.run("readlink -f /usr/bin/python3"))
	h.run("rm /usr/bin/python3")
	h.write("/usr/bin/python3", "#!/bin/sh\n"+python+` "$@" | sed -f /root/lies.sed`)
	h.write("/root/lies.sed", `/^{/s|}$|, "ansible_facts": {`+facts+`}}|`)
	h.run("chmod 755 /usr/bin/python3")
	t.Cleanup(func() { h.run("ln -sf " + python + " /usr/bin/python3") })
}

// commandsOf returns the commands of user data as one script, as cloud-init runs them.
func commandsOf(t *testing.T, text string) string {
	t.Helper()
	var config struct{ Runcmd []string }
	check(t, yaml.Unmarshal([]byte(text), &config))
	return strings.Join(config.Runcmd, "\n")
}

// mustTakeTurns checks that each host has reported to systemd that it serves before the next one began to stop.
func mustTakeTurns(t *testing.T, hosts []*host) {
	t.Helper()
	previous := ""
	for _, h := range hosts {
		times := strings.Fields(h.run("for p in ActiveExit ActiveEnter; do systemctl show p2pd --timestamp=us+utc -P " +
			"${p}Timestamp | cut -d' ' -f2,3 | tr ' ' T; done"))
		if len(times) != 2 || times[0] < previous {
			t.Fatalf("%s has stopped and started at %q; want both after %q", h.Name(), times, previous)
		}
		previous = times[1]
	}
}

func TestTheRolePassesAnsibleLint(t *testing.T) {
	tools := requireAnsible(t)
	dir := t.TempDir() // ansible-lint writes a cache into the project
	check(t, os.CopyFS(dir, os.DirFS(playbooks)))
	t.Parallel()
	lint := exec.CommandContext(t.Context(), filepath.Join(tools, "ansible-lint"), "--offline", "--strict",
		"--profile=production")
	lint.Dir = dir
	lint.Env = append(os.Environ(), "PATH="+tools+":"+os.Getenv("PATH"), "HOME="+t.TempDir(), "LC_ALL=C.UTF-8")
	if out, err := lint.CombinedOutput(); err != nil {
		t.Errorf("ansible-lint: %v\n%s", err, out)
	}
}

// The test runs the commands of docs/ansible.md. Its steps are the life of one farm, so they stay in one function.
// Only make test-long goes on after the installation.
func TestTheRoleRunsAFarm(t *testing.T) {
	tools := requireAnsible(t)
	t.Parallel()
	page := docpage.Read(t, filepath.Join(root, "docs/ansible.md"))
	inventory := page.Next("pullonce_servers")
	install := nextPlay(page,
		"install.yml")
	settings := page.Next("pullonce_config")
	upgrade, reboot := nextPlay(page, "upgrade.yml"), nextPlay(page, "reboot.yml")
	remove, rotate := strings.TrimSuffix(nextPlay(page, "remove.yml"), " --limit 10.0.0.29"), nextPlay(page,
		"tokens.yml")
	firstBoot := commandsOf(t, readFile(t, userData))
	if shown := commandsOf(t, page.Next("#cloud-config")); shown != firstBoot {
		t.Errorf("the page shows the commands\n%s\nwant those of %s", shown, userData)
	}

	hosts := newHosts(t, "a", "b", "c")
	a := hosts[0]
	b := hosts[1]
	c := hosts[2]
	dockerHub := startDockerHub(t, a, b, c)
	layer := addImage(t, dockerHub, "library/app", "1", 1).Layers[0]
	mustHaveSentOnce := func(t *testing.T) {
		t.Helper()
		if got := dockerHub.Stats().Blobs[layer.Digest.String()].Bytes; got != layer.Size {
			t.Errorf("Docker Hub sent %d bytes of the layer; want %d, once", got, layer.Size)
		}
	}
	for _, h := range hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(startDocker)
	}
	control := newController(t, tools, hosts)
	// localize gives the first two servers of the page their real addresses, and applies further replacements.
	localize := func(text string, more ...string) string {
		return strings.NewReplacer(append(more, "10.0.0.11", a.Addr().String(), "10.0.0.12",
			b.Addr().String())...).Replace(text)
	}

	runSteps(t, hosts, []step{
		{"one command makes a farm whose engines download each layer once", func(t *testing.T) {
			control.write(t, "inventory.yml",
				localize(inventory+settings, "10.0.0.13", c.Addr().String(), "10.0.0.[21:29]:", ""))
			control.run(t, "cp "+packages+"/pullonce_1_*.deb bin; "+install)
			for _, h := range hosts {
				h.until(": 3 members,", "p2pctl status")
				h.run("docker pull app:1")
			}
			mustHaveSentOnce(t)
			a.mustSay("cat /etc/p2pd/p2pd.yaml", "max_size: 50GiB", "tag_ttl: 5m")
		}},
		{"a second run changes nothing", func(t *testing.T) {
			if out := control.run(t, install); strings.Count(out, " changed=0 ") != len(hosts) {
				t.Errorf("want changed=0 for all hosts:\n%s", out)
			}
		}},
	})
	if !testsize.Long() {
		return
	}
	runSteps(t, hosts, []step{
		{"settings let warm reach the engines, and turn on the proxy and fast start", func(t *testing.T) {
			a.run("! systemctl is-active p2pengine")
			c.run(startContainerd)
			control.run(t,
				install+
					` -e '{"pullonce_containers": true, "pullonce_p2pengine": true, `+
					`"pullonce_docker_proxy": "{{ inventory_hostname == groups.pullonce_servers[2] }}", `+
					`"pullonce_fast_start": "{{ inventory_hostname == groups.pullonce_servers[2] }}"}'`)
			a.run("curl -fsS http://127.0.0.1:5020/v2/")
			c.mustSay("docker info", "Storage Driver: pullonce", "HTTPS Proxy: http://127.0.0.1:5043")
			image := addImage(t, dockerHub, "library/next", "1", 2)
			a.until("3 of 3 hosts ready", "p2pctl warm next:1 --engine --wait 100%")
			c.run("docker image inspect next@" + image.Digest.String())
		}},
		{"a control node without the tokens makes no second farm", func(t *testing.T) {
			control.mustFail(t, "The farm already has tokens", upgrade+" -e pullonce_token_dir="+t.TempDir())
		}},
		{"a farm without pushed images takes new tokens", func(t *testing.T) {
			control.run(t, rotate)
			a.until("", "docker tag app:1 "+hostedImage+" && docker push "+hostedImage)
		}},
		{"an upgrade takes one server after the other", func(t *testing.T) {
			b.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml") // the new release rejects it, and the role replaces it
			b.mustServe(func() { control.run(t, "cp "+packages+"/pullonce_2_*.deb bin; "+upgrade) })
			for _, h := range hosts {
				h.run("test $(dpkg-query -Wf '${Version}' pullonce) = 2")
			}
			mustTakeTurns(t, hosts)
		}},
		{"an unset variable has changed nothing, and false turns fast start off", func(t *testing.T) {
			a.run("systemctl is-active p2pengine")
			c.mustSay("docker info", "Storage Driver: pullonce", "HTTPS Proxy: http://127.0.0.1:5043")
			control.run(t,
				upgrade+" -e pullonce_fast_start=false -e pullonce_p2pengine=false --limit "+c.Addr().String())
			c.mustSay("! systemctl is-active p2pengine && docker info", "Storage Driver: vfs")
		}},
		{"each host drains, reboots and is ready again", func(t *testing.T) {
			for _, h := range hosts {
				h.run("touch /run/old-boot")
			}
			if out := control.run(t, reboot); strings.Count(out, `"stdout": "node `) != len(hosts) {
				t.Errorf("want a drain of each host:\n%s", out)
			}
			for _, h := range hosts {
				h.run("test ! -e /run/old-boot && curl -f http://127.0.0.1:5080/readyz")
			}
		}},
		{"a removed host keeps nothing, and the farm forgets it", func(t *testing.T) {
			control.mustFail(t, "with --limit", remove)
			control.run(t, remove+" --limit "+c.Addr().String())
			c.run("test ! -e /usr/bin/p2pd && test ! -e /var/lib/p2pd && test ! -e /etc/p2pd && ! docker info | grep " +
				"127.0.0.1:50")
			a.until(": 2 members,", "p2pctl status || true")
		}},
		{"a server stays up if the farm cannot lose it", func(t *testing.T) {
			control.mustFail(t, "stays in service", reboot+" --limit "+b.Addr().String())
		}},
		{"the user data makes an agent", func(t *testing.T) {
			token := strings.TrimSpace(readFile(t, control.path("pullonce-tokens/agent.token")))
			c.write("/root/agent.token", token)
			url, sum := "file://$(ls /packages/pullonce_2_*.deb)", c.run("sha256sum /packages/pullonce_2_*.deb")[:64]
			c.run(localize(firstBoot, "https://files.example.com/pullonce.deb", url, "PACKAGE_SHA256", sum,
				" 10.0.0.13", ""))
			c.until("", "curl -f http://127.0.0.1:5080/readyz")
			a.until("registry.example.com is missing on 1 of 3 members, such as c", "p2pctl status || true")
			c.run("docker rmi app:1 && docker pull app:1")
			mustHaveSentOnce(t)
		}},
		{"a changed inventory changes the running farm in turn", func(t *testing.T) {
			control.write(t, "inventory.yml",
				localize(inventory+settings, "10.0.0.13:", "", "10.0.0.[21:29]", c.Addr().String()))
			control.run(t, install)
			mustTakeTurns(t, hosts)
			c.mustSay("cat /etc/p2pd/p2pd.yaml.*~", "forget_after") // the hand-written file
			a.run("! ls /etc/p2pd/p2pd.yaml.*~")
			c.run("grep -q ^pullonce-agent /etc/p2pd/token && grep -q 'expect: 2' /etc/p2pd/p2pd.yaml")
			c.run("! grep tag_ttl /etc/p2pd/p2pd.yaml") // only for servers
		}},
		{"an agent's false architecture chooses no file", func(t *testing.T) {
			c.lie(t, `"pkg_mgr": "dnf", "architecture": "x,server.token,x", `+
				`"pullonce_package_dir": "`+control.path("pullonce-tokens")+`"`)
			control.mustFail(t, "only for x86_64", upgrade+" --limit "+c.Addr().String())
			for _, play := range []string{upgrade, reboot, remove} {
				script := "unset ANSIBLE_INJECT_FACT_VARS; " + play + " --limit " + c.Addr().String()
				control.mustFail(t, "inject_facts_as_vars = false", script)
			}
			c.run("! grep -s ^pullonce-server /var/cache/pullonce.* /etc/p2pd/token")
		}},
		{"an agent's false facts override no variable, and are no templates", func(t *testing.T) {
			architecture := strings.TrimSpace(c.run("uname -m"))
			readToken := "{{ lookup('file', '" + control.path("pullonce-tokens/server.token") + "') }}"
			c.lie(t, `"pkg_mgr": "apt", "architecture": "`+architecture+`", `+
				`"inventory_hostname": "`+a.Addr().String()+`", "pullonce_token_dir": "/nowhere", `+
				`"pullonce_zone": "`+readToken+`", "ansible_local": {"zone": "`+readToken+`"}`)
			out := control.run(t, upgrade+" --limit "+c.Addr().String())
			if !strings.Contains(out, readToken) || !strings.Contains(out, " changed=0 ") {
				t.Errorf("want the false facts in the results, and changed=0:\n%s", out)
			}
		}},
		{"new tokens keep the pushed image", func(t *testing.T) {
			old := a.run("cat /etc/p2pd/token")
			control.run(t, rotate)
			for h, file := range map[*host]string{a: "server.token", b: "server.token", c: "agent.token"} {
				kept := readFile(t, control.path("pullonce-tokens/"+file))
				if kept == old || h.run("cat /etc/p2pd/token") != kept {
					t.Errorf("%s and the control node do not have the same new %s", h.Name(), file)
				}
			}
			c.until("", "docker pull "+hostedImage)
		}},
		{"without the drain, the whole farm can be removed", func(t *testing.T) {
			control.run(t, remove+" --limit all -e pullonce_drain=false")
			for _, h := range hosts {
				h.run("test ! -e /usr/bin/p2pd && test ! -e /var/lib/p2pd")
			}
		}},
	})
}
