//go:build system

package deb

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// startDocker starts the Docker in /docker-26 as a service. Docker only pulls, so it needs no network and no real runc.
// The machine has no sudo, and the test is root.
const startDocker = `set -e
ln -s /docker-26/* /usr/bin
ln -s true /usr/bin/runc
ln -s env /usr/bin/sudo
mkdir -p /etc/docker
echo '{"storage-driver": "vfs"}' >/etc/docker/daemon.json
cat >/etc/systemd/system/docker.service <<'END'
[Service]
Type=notify
ExecStart=/usr/bin/dockerd --bridge=none --iptables=false --ip-forward=false
ExecReload=/bin/sh -c 'kill -HUP $MAINPID'
[Install]
WantedBy=multi-user.target
END
systemctl enable --now docker || { journalctl -u docker --no-pager >&2; exit 1; }`

// follow runs commands in the operator's directory, and stops at the first that fails.
func follow(commands string) string { return "set -e; cd /root\n" + commands }

// startDockerHub starts a stand-in for Docker Hub beside the first machine. All machines then resolve and trust it.
// The other built-in upstreams stay unreachable, which doctor must not mind.
func startDockerHub(t *testing.T, hosts ...*host) *hub.Hub {
	t.Helper()
	return startRegistry(t, hosts[0].Host, hub.Config{}, netfarm.DockerHub(), hosts)
}

// startRegistry starts a stand-in at a host. The machines then resolve it, and trust all stand-ins so far.
func startRegistry(t *testing.T, at *netfarm.Host, cfg hub.Config, names netfarm.HubNames, hosts []*host) *hub.Hub {
	t.Helper()
	registry, err := at.StartHub(hosts[0].ctx, cfg, names)
	check(t, err)
	authorities := readFile(t, hosts[0].farm.CAFile())
	for _, h := range hosts {
		h.run(fmt.Sprintf("echo '%s' >>/etc/ssl/certs/ca-certificates.crt", authorities))
		for name, addr := range names.At(at) {
			h.run(fmt.Sprintf("echo %s %s >>/etc/hosts", addr, name))
		}
	}
	return registry
}

func addImage(t *testing.T, registry *hub.Hub, repo, tag string, seed uint64) *images.Image {
	t.Helper()
	return addLargeImage(t, registry, repo, tag, seed, 1<<20)
}

func addLargeImage(t *testing.T, registry *hub.Hub, repo, tag string, seed uint64, size int64) *images.Image {
	t.Helper()
	image, err := images.Build(t.Context(), t.TempDir(),
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, size)})
	if err == nil {
		err = image.AddTo(registry, repo, tag)
	}
	if err != nil {
		t.Fatal(err)
	}
	return image
}

// The test runs every code block of docs/docker.md in its order, on one server and one agent. Then the server tries
// fast start.
func TestTheStartPageForDockerHosts(t *testing.T) {
	systemtest.OnlyLong(t, "TestThePackage installs the package")
	t.Parallel()
	page := docpage.Read(t, filepath.Join(root, "docs/docker.md"))
	page.Next("make package")
	hosts := newHosts(t, "server", "agent")
	server, agent := hosts[0], hosts[1]
	dockerHub := startDockerHub(t, server, agent)
	addLargeImage(t, dockerHub, "library/alpine", "3", 1, 4096) // too small to show in the savings
	addImage(t, dockerHub, "library/hello-world", "latest", 2)
	addImage(t, dockerHub, "library/app", "latest", 4)
	nginx := addLargeImage(t, dockerHub, "library/nginx", "alpine", 3, 20<<20)

	install := page.Next("apt install")
	for _, h := range hosts {
		h.run("echo 127.0.0.1 localhost >>/etc/hosts")
		h.run(startDocker)
		h.run("cp /packages/pullonce_1_*.deb /root")
		h.run(follow(install))
	}
	server.run(follow(page.Next("docker pull")))
	server.until("alpine:3", "p2pctl pulls")

	server.run(follow(page.Next("p2pctl init")))
	server.run("cp /root/tokens/server.token /root")
	agent.write("/root/agent.token", server.run("cat /root/tokens/agent.token"))
	seeds := strings.NewReplacer("10.0.0.11 10.0.0.12 10.0.0.13", server.Addr().String(),
		`"10.0.0.11", "10.0.0.12", "10.0.0.13"`, server.Addr().String())
	joinServer := strings.TrimSpace(seeds.Replace(page.Next("--token-file server.token --server")))
	joinAgent := strings.TrimSpace(seeds.Replace(page.Next("--token-file agent.token")))
	page.Next(" members. ") // sample output of join
	testJoin(server, agent, joinServer, joinAgent)
	look := page.Next("p2pctl doctor")
	page.Next("√ docker ") // sample output of doctor
	for _, h := range hosts {
		h.until(": 2 members,", follow(look))
	}

	pull := page.Next("docker pull")
	for _, h := range hosts {
		h.run(follow(pull))
	}
	_, savings, _ := strings.Cut(strings.TrimSpace(page.Next("saved 20 MiB")), " (")
	agent.mustSay("p2pctl status", "saved 20 MiB since", savings)
	layer := nginx.Layers[0]
	if got := dockerHub.Stats().Blobs[layer.Digest.String()].Bytes; got != layer.Size {
		t.Errorf("Docker Hub sent %d bytes of the layer; want %d, once", got, layer.Size)
	}

	agent.write("/etc/p2pd/p2pd.yaml", seeds.Replace(page.Next("join:")))
	agent.run(follow(page.Next("install -m")))
	agent.until(": 2 members,", follow(look))

	// The operator has changed the file since the setup, and has used another name for the node.
	agent.run(
		`sed -i 's/127.0.0.1/localhost/; s/"storage-driver"/"log-level": "warn", &/' /etc/docker/daemon.json ` +
			`&& systemctl reload docker`)
	agent.until("localhost:5000", "docker info")
	agent.mustSay(`p2pctl setup docker; p2pctl doctor --image "" || true`, "0 files changed", "√ docker ")
	agent.run(follow(page.Next("purge")))
	agent.mustSay("cat /etc/docker/daemon.json", `{"log-level": "warn", "storage-driver": "vfs"}`)
	agent.run("! docker info | grep :5000 && test ! -e /var/lib/p2pd && test ! -e /etc/p2pd/token")
	page.Done()

	server.run("docker pull app")
	runSteps(t, hosts, []step{
		{"fast start with Docker", func(*testing.T) { server.fastStartWithDocker(dockerHub) }},
		{"fast start again, on a small disk", func(*testing.T) { server.fastStartOnASmallDisk() }},
		{"fast start with containerd", func(*testing.T) { server.fastStartWithContainerd() }},
		{"the port is free for an agent's pod", func(*testing.T) { server.freePortForAPod() }},
		{"fast start links the node's files", func(*testing.T) {
			addImage(t, dockerHub, "library/linked", "latest", 38)
			server.hardLinksUnderSystemd()
		}},
	})
}

// mustFailWith runs a command in the operator's directory. It must fail, and print text.
func (h *host) mustFailWith(text, command string) {
	h.t.Helper()
	h.mustSay(follow("if "+command+" 2>&1; then exit 1; fi"), text)
}

// testJoin runs the guide's join commands on a server that has run alone, and on an agent that has never run.
func testJoin(server, agent *host, joinServer, joinAgent string) {
	const isUntouched = "! systemctl is-active p2pd && test ! -s /etc/p2pd/token && ! grep ^join /etc/p2pd/p2pd.yaml"
	agent.mustFailWith("another farm", joinAgent) // the server is still a farm of its own
	agent.run(isUntouched)

	server.mustFailWith("add --server", strings.TrimSuffix(joinServer, " --server"))
	server.until("", "p2pctl pin alpine:3")
	server.until("add --force", follow(joinServer+" --dry-run 2>&1 || true"))
	server.run(follow(joinServer + " --force --expect 1"))
	server.until("", "p2pctl catalog restore --empty")

	firewall := func(action string) {
		rule := "ip rule " + action + " ipproto tcp sport 5947 to " + agent.Addr().String() + " blackhole"
		if _, err := server.Run(server.t.Context(), netfarm.Spec{Args: strings.Fields(rule)}); err != nil {
			server.t.Fatal(err)
		}
	}
	firewall("add")
	agent.mustFailWith("the peer port of", joinAgent)
	firewall("del")
	agent.mustSay(follow(joinAgent+" --dry-run"), "+join: [", "docker would be configured")
	agent.run(isUntouched)

	agent.mustSay(follow(joinAgent), "2 members. ")
	agent.mustSay("stat -c '%U %G %a' /etc/p2pd/token; cat /etc/p2pd/p2pd.yaml", "root p2pd 640", "# Disk space")
	pid := agent.pid()
	agent.mustSay(follow(joinAgent+" 2>&1"), "0 files changed", "2 members. ")
	if agent.pid() != pid {
		agent.t.Error("a repeated join has restarted the node")
	}
}
