//go:build system

package deb

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	createContainer = "tar -c -T /dev/null | docker import - empty && docker create --name idle empty /none"

	// slowDockerStart makes Docker restarts take long enough to overlap if they run concurrently.
	slowDockerStart = `sed -i '/^ExecStart=/i ExecStartPre=/bin/sleep 5' /etc/systemd/system/docker.service
systemctl daemon-reload`
)

// Without pipelining, a task inherits Ansible's terminal unless it sets stdin, and p2pctl then waits at its prompt.
// Ansible ignores an empty stdin.
func TestAnsibleSetupTasksSetStdin(t *testing.T) {
	files, err := filepath.Glob(playbooks + "/roles/pullonce/tasks/*.yml")
	check(t, err)

	total := 0
	var count func(*yaml.Node) int
	count = func(n *yaml.Node) (found int) {
		var task struct{ Cmd, Stdin string }
		if n.Decode(&task) == nil && strings.Contains(task.Cmd, "p2pctl setup") && task.Stdin != "" {
			return 1
		}
		for _, child := range n.Content {
			found += count(child)
		}
		return found
	}

	for _, file := range files {
		text, err := os.ReadFile(file)
		check(t, err)
		var tasks yaml.Node
		check(t, yaml.Unmarshal(text, &tasks))

		got, want := count(&tasks), strings.Count(string(text), "p2pctl setup ")
		if got != want {
			t.Errorf("%s sets stdin for %d p2pctl setup commands; want all %d", filepath.Base(file), got, want)
		}
		total += want
	}

	if total == 0 {
		t.Error("found no p2pctl setup commands in the role; want at least one")
	}
}

// The role must not change hosts in check mode, restart a Docker daemon that is in use without permission, or print
// secrets. The steps depend on each other.
func TestAnsibleProtectsHostsInUse(t *testing.T) {
	systemtest.OnlyLong(t, "TestAnsibleManagesFarmFromInstallToRemoval covers the installation")
	tools := requireAnsible(t)
	t.Parallel()

	const (
		password   = "dckr-pat-do-not-log"
		install    = "ansible-playbook -i inventory.yml packaging/ansible/install.yml -e @vault.yml"
		upgrade    = "ansible-playbook -i inventory.yml packaging/ansible/upgrade.yml -e @vault.yml"
		remove     = "ansible-playbook -i inventory.yml packaging/ansible/remove.yml"
		proxyOn    = " -e pullonce_docker_proxy=true"
		permission = "Set pullonce_allow_docker_restart"
	)

	hosts := newHosts(t, "server", "agent")
	server := hosts[0]
	agent := hosts[1]
	dockerHub := startRegistry(t, server.Host, hub.Config{
		Users:   map[string]string{"robot": password},
		Private: map[string][]string{"team/private": {"robot"}},
	}, netfarm.DockerHub(), hosts)
	addImage(t, dockerHub, "team/private", "1", 1)

	for _, h := range hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(startDocker)
		h.run(slowDockerStart)
		h.run(createContainer)
	}

	inventory := "pullonce_servers: {hosts: {" + server.Addr().String() + ": }}\n" +
		"pullonce_agents: {hosts: {" + agent.Addr().String() + ": }}\n"
	secrets := docpage.Read(t, filepath.Join(root, "docs/ansible.md")).Take("pullonce_secret_files")
	onAgent := " --limit " + agent.Addr().String()

	control := newController(t, tools, hosts)
	control.write(t, "inventory.yml", inventory)
	control.write(t, "vault.yml", "vault_docker_hub_token: "+password)
	control.run(t, "cp "+packages+"/pullonce_1_*.deb bin")

	mustNeedPermission := func(t *testing.T, script string) {
		t.Helper()
		before := server.run(dockerPID) + agent.run(dockerPID)
		control.mustFail(t, permission, script)
		if after := server.run(dockerPID) + agent.run(dockerPID); after != before {
			t.Errorf("Docker's process IDs changed from %q to %q; want no restart", before, after)
		}
	}

	runSteps(t, hosts, []step{
		{"check mode reports installation", func(t *testing.T) {
			out := control.run(t, install+" --check")
			if got := strings.Count(out, "would install pullonce_1_"); got != 2 {
				t.Errorf("check mode reported an installation on %d hosts; want 2:\n%s", got, out)
			}

			control.run(t, "test ! -e pullonce-tokens")
			server.run("test ! -e /usr/bin/p2pctl && test ! -e /var/cache/pullonce.deb")
		}},
		{"enabling proxy needs permission", func(t *testing.T) {
			mustNeedPermission(t, install+proxyOn)
		}},
		{"new hosts restart Docker in turn", func(t *testing.T) {
			for _, h := range hosts {
				h.run("p2pctl setup docker --proxy --undo --yes")
				h.run("systemctl stop p2pd") // install.yml sets up all hosts that are not ready in one batch
			}

			control.run(t, install+proxyOn+" -e pullonce_allow_docker_restart=true")
			agent.mustPrint("docker info", "HTTPS Proxy: http://127.0.0.1:5043")
			checkRollingRestart(t, "docker", hosts)
		}},
		{"secret files with unchanged proxy", func(t *testing.T) {
			control.write(t, "inventory.yml", inventory+secrets)
			if out := control.run(t, upgrade+proxyOn); strings.Contains(out, password) {
				t.Errorf("upgrade printed the password:\n%s", out)
			}

			agent.mustPrint("stat -c '%U:%G %a' /etc/p2pd/credentials/docker-hub", "root:p2pd 640")
			server.until("2 of 2 hosts ready", "p2pctl warm team/private:1 --wait 100%")

			// The node reads some secrets only at startup, so it must restart if, and only if, a file changes.
			for _, isChanged := range []bool{false, true} {
				if isChanged {
					agent.run("echo outdated >/etc/p2pd/credentials/docker-hub")
				}
				before := agent.pid()
				control.run(t, upgrade+proxyOn+onAgent)
				if restarted := agent.pid() != before; restarted != isChanged {
					t.Errorf("p2pd restarted = %t; want %t", restarted, isChanged)
				}
			}
		}},
		{"check mode reports upgrade", func(t *testing.T) {
			out := control.run(t, "mkdir next; cp "+packages+"/pullonce_2_*.deb next; "+
				upgrade+" --check -e pullonce_package_dir=$PWD/next"+proxyOn+onAgent)
			if !strings.Contains(out, "would install pullonce_2_") {
				t.Errorf("check mode output:\n%s\nwant a pending upgrade to version 2", out)
			}
			agent.run("test $(dpkg-query -Wf '${Version}' pullonce) = 1")
		}},
		{"adding registry needs permission", func(t *testing.T) {
			control.write(t, "inventory.yml", inventory)
			startRegistry(t, agent.Host, hub.Config{}, netfarm.OneName("registry.example.com"), hosts)
			mustNeedPermission(t, upgrade+proxyOn+onAgent+
				` -e '{"pullonce_config": {"upstreams": {"registry.example.com": {}}}}'`)
		}},
		{"prompt is avoided without pipelining", func(t *testing.T) {
			server.run(reportDocker291)
			// Remove the mirror. This Docker version needs a restart to restore it.
			server.run(`echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json`)
			mustNeedPermission(t,
				"ANSIBLE_PIPELINING=false ANSIBLE_TASK_TIMEOUT=90 "+upgrade+" --limit "+server.Addr().String())
		}},
		{"removal needs permission in swarm", func(t *testing.T) {
			agent.run("docker rm idle && docker swarm init --advertise-addr " + agent.Addr().String())
			mustNeedPermission(t, remove+onAgent)
			agent.run("systemctl is-active p2pd")
		}},
		{"unused Docker needs no permission", func(t *testing.T) {
			agent.run("docker swarm leave --force")
			control.run(t, remove+onAgent)
			agent.run("test ! -e /usr/bin/p2pd && ! docker info | grep 127.0.0.1:50")
		}},
	})
}
