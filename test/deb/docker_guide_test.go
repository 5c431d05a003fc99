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

// startDocker is a script that starts Docker 26 as a service. The daemon only pulls images, so it needs neither a
// bridge network nor a real runc. The script also stubs out sudo, because the test already runs as root.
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

// inHome returns a script that runs commands in root's home directory and exits on the first error.
func inHome(commands string) string { return "set -e; cd /root\n" + commands }

// startDockerHub starts a mock Docker Hub on the first host, and configures all hosts to resolve and trust it.
// The other built-in upstreams remain unreachable, which p2pctl doctor must tolerate.
func startDockerHub(t *testing.T, hosts ...*host) *hub.Hub {
	t.Helper()
	return startRegistry(t, hosts[0].Host, hub.Config{}, netfarm.DockerHub(), hosts)
}

// startRegistry starts a mock registry on the given host. It configures hosts to resolve the registry's names and to
// trust all mock registries started so far.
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

// This test runs the code blocks of docs/docker.md in order, on one server and one agent. It then tests fast start on
// the server.
func TestDockerGuideCommandsSucceed(t *testing.T) {
	systemtest.OnlyLong(t, "TestPackageLifecycle also covers package installation")
	t.Parallel()
	page := docpage.Read(t, filepath.Join(root, "docs/docker.md"))
	page.Next("make package")
	page.Take("releases/latest") // TestInstallerLifecycle covers the installer
	page.Take("PULLONCE_DOWNLOAD_URL=https://")
	page.Take("PULLONCE_DOWNLOAD_URL=file://")
	for _, text := range []string{"ufw allow", "firewall-cmd", "ssh HOST"} {
		page.Take(text) // TestFirewalledHostsFormOneFarm covers these commands
	}
	swarm := []string{"availability drain", "sudo p2pctl setup docker --proxy", "availability active", "stack deploy"}
	for _, text := range swarm {
		page.Take(text) // TestProxyWorksWithSwarmComposeAndFastStart covers these commands
	}

	hosts := newHosts(t, "server", "agent")
	server, agent := hosts[0], hosts[1]
	dockerHub := startDockerHub(t, server, agent)
	addLargeImage(t, dockerHub, "library/alpine", "3", 1, 4096) // too small to affect the reported savings
	addImage(t, dockerHub, "library/hello-world", "latest", 2)
	addImage(t, dockerHub, "library/app", "latest", 4)
	nginx := addLargeImage(t, dockerHub, "library/nginx", "alpine", 3, 20<<20)

	install := page.Take("apt install")
	for _, h := range hosts {
		h.run("echo 127.0.0.1 localhost >>/etc/hosts")
		h.run(startDocker)
		h.run("cp /packages/pullonce_1_*.deb /root")
		h.run(inHome(install))
	}

	server.run(inHome(page.Next("docker pull")))
	server.until("alpine:3", "p2pctl pulls")

	server.run(inHome(page.Next("p2pctl init")))
	server.run("cp /root/tokens/server.token /root")
	agent.write("/root/agent.token", server.run("cat /root/tokens/agent.token"))

	seeds := strings.NewReplacer("10.0.0.11 10.0.0.12 10.0.0.13", server.Addr().String(),
		`"10.0.0.11", "10.0.0.12", "10.0.0.13"`, server.Addr().String())
	joinServer := strings.TrimSpace(seeds.Replace(page.Next("--token-file server.token --server")))
	joinAgent := strings.TrimSpace(seeds.Replace(page.Next("--token-file agent.token")))
	page.Next(" members. ") // skip the sample output of p2pctl join
	testJoin(server, agent, joinServer, joinAgent)

	healthCheck := page.Next("p2pctl doctor")
	page.Next("√ docker ") // skip the sample output of p2pctl doctor
	for _, h := range hosts {
		h.until(": 2 members,", inHome(healthCheck))
	}

	pull := page.Next("docker pull")
	for _, h := range hosts {
		h.run(inHome(pull))
	}
	_, savings, _ := strings.Cut(strings.TrimSpace(page.Next("saved 20 MiB")), " (")
	_, coverage, _ := strings.Cut(page.Next("On 2 hosts"), ", ")
	agent.mustPrint("p2pctl status", "saved 20 MiB since", savings, "On 2 hosts", coverage)

	layer := nginx.Layers[0]
	if got := dockerHub.Stats().Blobs[layer.Digest.String()].Bytes; got != layer.Size {
		t.Errorf("Docker Hub sent %d bytes of the layer; want %d (one download)", got, layer.Size)
	}

	agent.write("/etc/p2pd/p2pd.yaml", seeds.Replace(page.Next("join:")))
	agent.run(inHome(page.Next("install -m")))
	agent.until(": 2 members,", inHome(healthCheck))

	// Simulate an operator who edits daemon.json after setup, adding a setting and replacing 127.0.0.1 with localhost.
	agent.run(
		`sed -i 's/127.0.0.1/localhost/; s/"storage-driver"/"log-level": "warn", &/' /etc/docker/daemon.json ` +
			`&& systemctl reload docker`)
	agent.until("localhost:5000", "docker info")
	agent.mustPrint(`p2pctl setup docker; p2pctl doctor --image "" || true`, "0 files changed", "√ docker ")

	agent.run(inHome(page.Next("purge")))
	agent.mustPrint("cat /etc/docker/daemon.json", `{"log-level": "warn", "storage-driver": "vfs"}`)
	agent.run("! docker info | grep :5000 && test ! -e /var/lib/p2pd && test ! -e /etc/p2pd/token")
	page.Done()

	server.run("docker pull app")
	runSteps(t, hosts, []step{
		{"fast start with Docker", func(*testing.T) { server.fastStartWithDocker(dockerHub) }},
		{"fast start on small disk", func(*testing.T) { server.fastStartOnSmallDisk() }},
		{"fast start with containerd", func(*testing.T) { server.fastStartWithContainerd() }},
		{"port can be released for agent pod", func(*testing.T) { server.releasePortForPod() }},
		{"fast start hard-links cached blobs", func(*testing.T) {
			addImage(t, dockerHub, "library/linked", "latest", 38)
			server.hardLinksUnderSystemd()
		}},
	})
}

// mustFailWith runs a command in root's home directory and checks that it fails and prints text.
func (h *host) mustFailWith(text, command string) {
	h.t.Helper()
	h.mustPrint(inHome("if "+command+" 2>&1; then exit 1; fi"), text)
}

// testJoin runs the guide's join commands on a server that was running standalone and on a newly installed agent.
func testJoin(server, agent *host, joinServer, joinAgent string) {
	const isUntouched = "! systemctl is-active p2pd && test ! -s /etc/p2pd/token && ! grep ^join /etc/p2pd/p2pd.yaml"
	agent.mustFailWith("another farm", joinAgent) // the server is still running standalone
	agent.run(isUntouched)

	server.mustFailWith("add --server", strings.TrimSuffix(joinServer, " --server"))
	server.until("", "p2pctl pin alpine:3")
	server.until("add --force", inHome(joinServer+" --dry-run 2>&1 || true"))
	server.run(inHome(joinServer + " --force --expect 1"))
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
	agent.mustPrint(inHome(joinAgent+" --dry-run"), "+join: [", "docker would be configured")
	agent.run(isUntouched)

	agent.mustPrint(inHome(joinAgent), "2 members. ")
	agent.mustPrint("stat -c '%U %G %a' /etc/p2pd/token; cat /etc/p2pd/p2pd.yaml", "root p2pd 640", "# Disk space")

	pid := agent.pid()
	agent.mustPrint(inHome(joinAgent+" 2>&1"), "0 files changed", "2 members. ")
	if agent.pid() != pid {
		agent.t.Error("repeating p2pctl join restarted the node; want no restart")
	}
}
