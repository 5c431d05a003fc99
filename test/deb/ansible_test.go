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

// ansibleConfig configures SSH access to the test machines. It also enables verbose output and diffs, so that the test
// can detect leaked tokens.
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

// requireAnsible checks that Ansible is installed and returns the directory that contains its executables.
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

// A controller is an Ansible control node. Its directory simulates the operator's checkout of the repository.
type controller struct {
	ctx context.Context // cancelled when the test finishes
	*netfarm.Host
}

// newController adds an Ansible control node to the hosts' network and gives it SSH access to them.
func newController(t *testing.T, tools string, hosts []*host) controller {
	t.Helper()
	controlHost, err := hosts[0].farm.AddHost(hosts[0].ctx, "control", netfarm.NetworkLink{})
	check(t, err)
	controlHost.UsePrograms(tools)

	c := controller{hosts[0].ctx, controlHost}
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
		OwnPIDs: true, // terminates Ansible's persistent SSH connections when the script exits
	})
}

// anyToken matches a server token or an agent token.
var anyToken = regexp.MustCompile(`pullonce-(server|agent)\.[0-9a-z]{12}`)

// run runs a script and returns its output. It fails the test if the script fails or prints a token.
func (c controller) run(t *testing.T, script string) string {
	t.Helper()
	out, err := c.try(script)
	systemtest.Notef(t, "%s\n%s", script, out)

	if err != nil {
		t.Fatalf("failed Ansible tasks:\n%s\nerror: %v", failedTasks(out), err)
	}
	if anyToken.MatchString(out) {
		t.Errorf("%s leaked token %s in its output", script, anyToken.FindString(out))
	}
	return out
}

// failedTasks returns the lines of Ansible's output that report a failure.
func failedTasks(out string) string {
	return strings.Join(regexp.MustCompile(`(?m)^(fatal:|failed:|\[ERROR\]).*`).FindAllString(out, -1), "\n")
}

// mustFail checks that a script fails, prints the given message and does not print a token. It returns the
// output.
func (c controller) mustFail(t *testing.T, message, script string) string {
	t.Helper()
	out, err := c.try(script)
	systemtest.Notef(t, "%s\n%s", script, out)

	if err == nil || !strings.Contains(out, message) {
		t.Fatalf("script %s returned %v; want it to fail and print %q:\n%s", script, err, message, failedTasks(out))
	}
	if anyToken.MatchString(out) {
		t.Errorf("%s leaked token %s in its output", script, anyToken.FindString(out))
	}
	return out
}

// mustRejectTokens checks that a playbook stops at the tokens in dir before it has changed any host.
func (c controller) mustRejectTokens(t *testing.T, play, dir string) {
	t.Helper()
	out := c.mustFail(t, "is revoked, or a server belongs to another farm", play+" -e pullonce_token_dir=$PWD/"+dir)
	if changed := regexp.MustCompile(`.* changed=[1-9].*`).FindAllString(out, -1); len(changed) > 0 {
		t.Errorf("playbook with the tokens in %s changed hosts: %q; want no change", dir, changed)
	}
}

// nextPlay returns the ansible-playbook command from the next code block of a documentation page.
func nextPlay(page *docpage.Page, playbook string) string {
	return strings.TrimSpace(page.Next(playbook))
}

// forgeFacts makes the host inject facts into every Ansible module result until the subtest finishes. The facts
// argument is a JSON object without the enclosing braces.
func (h *host) forgeFacts(t *testing.T, facts string) {
	python := strings.TrimSpace(h.run("readlink -f /usr/bin/python3"))
	h.run("rm /usr/bin/python3")
	h.write("/usr/bin/python3", "#!/bin/sh\n"+python+` "$@" | sed -f /root/lies.sed`)
	h.write("/root/lies.sed", `/^{/s|}$|, "ansible_facts": {`+facts+`}}|`)
	h.run("chmod 755 /usr/bin/python3")
	t.Cleanup(func() { h.run("ln -sf " + python + " /usr/bin/python3") })
}

// cloudInitScript joins the runcmd entries of cloud-init user data into a single script, as cloud-init does.
func cloudInitScript(t *testing.T, text string) string {
	t.Helper()
	var config struct{ Runcmd []string }
	check(t, yaml.Unmarshal([]byte(text), &config))
	return strings.Join(config.Runcmd, "\n")
}

// checkRollingRestart checks that a service became ready on each host before it began to stop on the next host.
func checkRollingRestart(t *testing.T, service string, hosts []*host) {
	t.Helper()
	previous := ""
	for _, h := range hosts {
		times := strings.Fields(h.run("for p in ActiveExit ActiveEnter; do systemctl show " + service +
			" --timestamp=us+utc -P ${p}Timestamp | cut -d' ' -f2,3 | tr ' ' T; done"))
		if len(times) != 2 || times[0] < previous {
			t.Fatalf("%s stop and start times on %s = %q; want both after the previous host's start at %q",
				service, h.Name(), times, previous)
		}
		previous = times[1]
	}
}

func TestAnsibleRolePassesLint(t *testing.T) {
	systemtest.OnlyLong(t, "TestAnsibleManagesFarmFromInstallToRemoval runs the role")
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

// This test runs the commands in docs/ansible.md. Its steps follow one farm from installation to removal, so they
// depend on each other. The steps after the installation run only in make test-long.
func TestAnsibleManagesFarmFromInstallToRemoval(t *testing.T) {
	tools := requireAnsible(t)
	t.Parallel()

	page := docpage.Read(t, filepath.Join(root, "docs/ansible.md"))
	inventory := page.Next("pullonce_servers")
	install := nextPlay(page, "install.yml")
	settings := page.Next("pullonce_config")
	page.Next("pullonce_secret_files") // TestAnsibleProtectsHostsInUse runs this example
	page.Next("pullonce_users")        // TestAnsibleManagesUsers runs this example
	upgrade := nextPlay(page, "upgrade.yml")
	reboot := nextPlay(page, "reboot.yml")
	remove := strings.TrimSuffix(nextPlay(page, "remove.yml"), " --limit 10.0.0.29")
	page.Next("rotate.yml") // TestAnsibleRotatesTokensInService runs this playbook
	rotate := nextPlay(page, "tokens.yml")

	firstBoot := cloudInitScript(t, readFile(t, userData))
	if shown := cloudInitScript(t, page.Next("#cloud-config")); shown != firstBoot {
		t.Errorf("cloud-init commands in docs/ansible.md:\n%s\nwant the same commands as in %s", shown, userData)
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
			t.Errorf("Docker Hub sent %d bytes of the layer; want %d (one download)", got, layer.Size)
		}
	}

	for _, h := range hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(startDocker)
	}

	control := newController(t, tools, hosts)
	// localize replaces the guide's first two server addresses with the addresses of hosts a and b. It also applies
	// any additional old/new string pairs.
	localize := func(text string, more ...string) string {
		return strings.NewReplacer(append(more, "10.0.0.11", a.Addr().String(), "10.0.0.12",
			b.Addr().String())...).Replace(text)
	}

	runSteps(t, hosts, []step{
		{"install creates working farm", func(t *testing.T) {
			control.write(t, "inventory.yml",
				localize(inventory+settings, "10.0.0.13", c.Addr().String(), "10.0.0.[21:29]:", ""))
			control.run(t, "cp "+packages+"/pullonce_1_*.deb bin; "+install)

			for _, h := range hosts {
				h.until(": 3 members,", "p2pctl status")
				h.run("docker pull app:1")
			}
			mustHaveSentOnce(t)
			a.mustPrint("cat /etc/p2pd/p2pd.yaml", "max_size: 50GiB", "tag_ttl: 5m")
		}},
	})

	if !testsize.Long() {
		return
	}

	runSteps(t, hosts, []step{
		{"install is idempotent", func(t *testing.T) {
			if out := control.run(t, install); strings.Count(out, " changed=0 ") != len(hosts) {
				t.Errorf("second install made changes; want changed=0 for all hosts:\n%s", out)
			}
		}},
		{"variables enable optional features", func(t *testing.T) {
			a.run("! systemctl is-active p2pengine")
			c.run(startContainerd)
			control.run(t,
				install+
					` -e '{"pullonce_containers": true, "pullonce_p2pengine": true, `+
					`"pullonce_docker_proxy": "{{ inventory_hostname == groups.pullonce_servers[2] }}", `+
					`"pullonce_fast_start": "{{ inventory_hostname == groups.pullonce_servers[2] }}"}'`)
			a.run("curl -fsS http://127.0.0.1:5020/v2/")
			c.mustPrint("docker info", "Storage Driver: pullonce", "HTTPS Proxy: http://127.0.0.1:5043")

			image := addImage(t, dockerHub, "library/next", "1", 2)
			a.until("3 of 3 hosts ready", "p2pctl warm next:1 --engine --wait 100%")
			c.run("docker image inspect next@" + image.Digest.String())
		}},
		{"upgrade fails without existing tokens", func(t *testing.T) {
			control.mustFail(t, "The farm already has tokens", upgrade+" -e pullonce_token_dir="+t.TempDir())
		}},
		{"token rotation without hosted images", func(t *testing.T) {
			control.run(t, "cp -r pullonce-tokens old-tokens; "+rotate)
			a.until("", "docker tag app:1 "+hostedImage+" && docker push "+hostedImage)
		}},
		{"install fails with outdated tokens", func(t *testing.T) {
			control.mustRejectTokens(t, install, "old-tokens")

			// install.yml sets up the hosts that are not ready first, and all at the same time.
			b.run("systemctl stop p2pd")
			control.mustRejectTokens(t, install, "old-tokens")
			b.run("! systemctl is-active p2pd && systemctl start p2pd")
			b.until("", "curl -f http://127.0.0.1:5080/readyz")
		}},
		{"install fails with revoked agent token", func(t *testing.T) {
			token := strings.TrimSpace(a.run("p2pctl token create 2>/dev/null"))
			a.run("p2pctl token revoke " + strings.Split(token, ".")[1])
			control.run(t, "cp -r pullonce-tokens revoked-tokens")
			control.write(t, "revoked-tokens/agent.token", token)
			control.mustRejectTokens(t, install, "revoked-tokens")
		}},
		{"token check tolerates dead server", func(t *testing.T) {
			control.write(t, "dead.yml",
				"pullonce_servers: {hosts: {dead: {ansible_host: 127.0.0.1, ansible_port: 1}}}")
			control.run(t, upgrade+" -i dead.yml --check --limit "+c.Addr().String())
		}},
		{"rolling upgrade", func(t *testing.T) {
			// Add an unknown key that p2pd would reject, to check that the upgrade replaces the configuration file.
			b.run("echo 'colour: red' >>/etc/p2pd/p2pd.yaml")
			b.mustServe(func() { control.run(t, "cp "+packages+"/pullonce_2_*.deb bin; "+upgrade) })
			for _, h := range hosts {
				h.run("test $(dpkg-query -Wf '${Version}' pullonce) = 2")
			}
			checkRollingRestart(t, "p2pd", hosts)
		}},
		{"features stay enabled until set to false", func(t *testing.T) {
			a.run("systemctl is-active p2pengine")
			c.mustPrint("docker info", "Storage Driver: pullonce", "HTTPS Proxy: http://127.0.0.1:5043")
			control.run(t,
				upgrade+" -e pullonce_fast_start=false -e pullonce_p2pengine=false --limit "+c.Addr().String())
			c.mustPrint("! systemctl is-active p2pengine && docker info", "Storage Driver: vfs")
		}},
		{"reboot drains each host", func(t *testing.T) {
			for _, h := range hosts {
				h.run("touch /run/old-boot")
			}

			if out := control.run(t, reboot); strings.Count(out, `"stdout": "node `) != len(hosts) {
				t.Errorf("reboot playbook did not drain each host exactly once:\n%s", out)
			}

			for _, h := range hosts {
				h.run("test ! -e /run/old-boot && curl -f http://127.0.0.1:5080/readyz")
			}
		}},
		{"host removal deletes files and membership", func(t *testing.T) {
			control.mustFail(t, "with --limit", remove)
			control.run(t, remove+" --limit "+c.Addr().String())
			c.run("test ! -e /usr/bin/p2pd && test ! -e /var/lib/p2pd && test ! -e /etc/p2pd && ! docker info | grep " +
				"127.0.0.1:50")
			a.until(": 2 members,", "p2pctl status || true")
		}},
		{"reboot of essential server is rejected", func(t *testing.T) {
			control.mustFail(t, "stays in service", reboot+" --limit "+b.Addr().String())
		}},
		{"cloud-init installs agent", func(t *testing.T) {
			token := strings.TrimSpace(readFile(t, control.path("pullonce-tokens/agent.token")))
			c.write("/root/agent.token", token)
			url := "file://$(ls /packages/pullonce_2_*.deb)"
			sum := c.run("sha256sum /packages/pullonce_2_*.deb")[:64]
			c.run(localize(firstBoot, "https://files.example.com/pullonce.deb", url, "PACKAGE_SHA256", sum,
				" 10.0.0.13", ""))

			c.until("", "curl -f http://127.0.0.1:5080/readyz")
			a.until("registry.example.com is missing on 1 of 3 members, such as c", "p2pctl status || true")
			c.run("docker rmi app:1 && docker pull app:1")
			mustHaveSentOnce(t)
		}},
		{"inventory change causes rolling restart", func(t *testing.T) {
			control.write(t, "inventory.yml",
				localize(inventory+settings, "10.0.0.13:", "", "10.0.0.[21:29]", c.Addr().String()))
			control.run(t, install)

			checkRollingRestart(t, "p2pd", hosts)
			c.mustPrint("cat /etc/p2pd/p2pd.yaml.*~", "forget_after") // the role backs up files that it did not write
			a.run("! ls /etc/p2pd/p2pd.yaml.*~")
			c.run("grep -q ^pullonce-agent /etc/p2pd/token && grep -q 'expect: 2' /etc/p2pd/p2pd.yaml")
			c.run("! grep tag_ttl /etc/p2pd/p2pd.yaml") // the inventory sets tag_ttl only for servers
		}},
		{"agent that forges its CPU architecture does not receive server token", func(t *testing.T) {
			c.forgeFacts(t, `"pkg_mgr": "dnf", "architecture": "x,server.token,x", `+
				`"pullonce_package_dir": "`+control.path("pullonce-tokens")+`"`)
			control.mustFail(t, "only for x86_64", upgrade+" --limit "+c.Addr().String())

			for _, play := range []string{upgrade, reboot, remove} {
				script := "unset ANSIBLE_INJECT_FACT_VARS; " + play + " --limit " + c.Addr().String()
				control.mustFail(t, "inject_facts_as_vars = false", script)
			}
			c.run("! grep -s ^pullonce-server /var/cache/pullonce.* /etc/p2pd/token")
		}},
		{"forged facts cannot inject variables or templates", func(t *testing.T) {
			architecture := strings.TrimSpace(c.run("uname -m"))
			readToken := "{{ lookup('file', '" + control.path("pullonce-tokens/server.token") + "') }}"
			c.forgeFacts(t, `"pkg_mgr": "apt", "architecture": "`+architecture+`", `+
				`"inventory_hostname": "`+a.Addr().String()+`", "pullonce_token_dir": "/nowhere", `+
				`"pullonce_zone": "`+readToken+`", "ansible_local": {"zone": "`+readToken+`"}`)

			out := control.run(t, upgrade+" --limit "+c.Addr().String())
			if !strings.Contains(out, readToken) || !strings.Contains(out, " changed=0 ") {
				t.Errorf("upgrade output:\n%s\nwant changed=0 and no expansion of the injected template", out)
			}
		}},
		{"token rotation preserves hosted images", func(t *testing.T) {
			old := a.run("cat /etc/p2pd/token")
			control.run(t, rotate)

			for h, file := range map[*host]string{a: "server.token", b: "server.token", c: "agent.token"} {
				kept := readFile(t, control.path("pullonce-tokens/"+file))
				if kept == old || h.run("cat /etc/p2pd/token") != kept {
					t.Errorf("token on %s was not rotated or differs from the control node's %s", h.Name(), file)
				}
			}
			c.until("", "docker pull "+hostedImage)
		}},
		{"farm removal without draining", func(t *testing.T) {
			control.run(t, remove+" --limit all -e pullonce_drain=false")
			for _, h := range hosts {
				h.run("test ! -e /usr/bin/p2pd && test ! -e /var/lib/p2pd")
			}
		}},
	})
}
