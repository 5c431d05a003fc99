//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const proxyOn = "p2pctl setup docker --proxy --yes"

const (
	// mockHub is the upstreams entry for the mock Docker Hub, whose token service uses a non-default port. Without it,
	// Docker would fail to get a token and immediately stop using the mirror.
	mockHub = `docker.io: {auth_realm: "https://auth.docker.io:444/token", auth_service: registry.docker.io}`
	// mockHubConfig is a node configuration that contains only mockHub.
	mockHubConfig = "upstreams: {" + mockHub + "}"
)

// Each of these scripts installs a Docker version for runDocker to start. Docker 29 defaults to the containerd image
// store, and the older versions default to the classic store.
const (
	docker29 = "ln -s /docker-29/* /usr/bin"
	docker26 = "ln -s /docker-26/* /usr/bin"
	docker20 = `ln -s /host-usr/sbin/dockerd /host-usr/sbin/docker-proxy /host-usr/bin/containerd* /usr/bin
ln -s /docker-26/docker /usr/bin
echo /host-usr/lib/$(uname -m)-linux-gnu >/etc/ld.so.conf.d/zz.conf && ldconfig`
)

// runDocker is a script that starts the installed Docker as a service, with its data on a disk-backed file system. It
// does not create daemon.json.
const runDocker = `set -e
ln -s true /usr/bin/runc
ln -s env /usr/bin/sudo
mkdir -p /disk/docker /etc/docker /root/.docker/cli-plugins /root/empty
ln -s /disk/docker /var/lib/docker
ln -s /buildx/docker-buildx /root/.docker/cli-plugins
cat >/etc/systemd/system/docker.service <<'END'
[Service]
Type=notify
ExecStart=/usr/bin/dockerd --bridge=none --iptables=false --ip-forward=false
ExecReload=/bin/sh -c 'kill -HUP $MAINPID'
KillMode=process
Delegate=yes
END
systemctl start docker || { journalctl -u docker --no-pager >&2; exit 1; }`

// A proxyFarm is a farm of Docker hosts with the package installed. The first host is the server. The nodes have no
// registry credentials. The mock registries have two users: alice can read private images, and mallory cannot.
type proxyFarm struct {
	hosts      []*host
	registries map[string]*hub.Hub // keyed by registry name, such as docker.io
	// registryHosts maps each trusted registry's name to the host that runs it.
	registryHosts map[string]*netfarm.Host
	seed          uint64
}

func newAccounts() hub.Config {
	return hub.Config{Users: map[string]string{"alice": "secret", "mallory": "secret"}}
}

// newProxyFarm boots one host for each Docker installation script. It does not start the nodes.
func newProxyFarm(t *testing.T, installScripts ...string) *proxyFarm {
	t.Helper()
	names := make([]string, len(installScripts))
	for i := range installScripts {
		names[i] = fmt.Sprint("host", i+1)
	}

	f := &proxyFarm{hosts: newHosts(t, names...), registries: map[string]*hub.Hub{}}
	f.registryHosts = map[string]*netfarm.Host{}
	f.addRegistry(t, "docker.io", newAccounts(), netfarm.DockerHub())
	f.addRegistry(t, "ghcr.io", newAccounts(), netfarm.OneName("ghcr.io"))

	for i, h := range f.hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(installScripts[i] + "\n" + runDocker)
		h.run("dpkg -i /packages/pullonce_1_*.deb")
	}
	return f
}

func (f *proxyFarm) addHost(t *testing.T, name string) *netfarm.Host {
	t.Helper()
	at, err := f.hosts[0].farm.AddHost(f.hosts[0].ctx, name, netfarm.NetworkLink{})
	check(t, err)
	return at
}

func (f *proxyFarm) addRegistry(t *testing.T, name string, cfg hub.Config, names netfarm.HubNames) {
	t.Helper()
	f.registryHosts[name] = f.addHost(t, name[:4])
	f.registries[name] = startRegistry(t, f.registryHosts[name], cfg, names, f.hosts)
}

// join starts the nodes with config appended to their configuration files, and waits until they form a farm.
func (f *proxyFarm) join(config string) {
	server := f.hosts[0]
	server.run("p2pctl init --dir /root/tokens")

	for _, h := range f.hosts {
		role := "agent"
		if h == server {
			role = "server"
		}
		h.write("/etc/p2pd/token", server.run("cat /root/tokens/"+role+".token"))
		h.write("/etc/p2pd/p2pd.yaml", fmt.Sprintf(
			"join: [%s]\ntrust: {token_file: /etc/p2pd/token}\ncatalog: {expect: 1}\n%s", server.Addr(), config))
		h.run("systemctl enable --now p2pd")
	}

	for _, h := range f.hosts {
		h.until("", "curl -f http://127.0.0.1:5080/readyz")
		h.until(fmt.Sprintf(": %d member", len(f.hosts)), "p2pctl status || true")
	}
}

// logIn logs Docker in to each registry as alice. It also logs in as mallory, using the directory /root/mallory.
func (h *host) logIn(registries ...string) {
	h.t.Helper()
	for _, name := range registries {
		h.until("", "docker login -u alice -p secret "+name) // dockerd caches /etc/hosts for a few seconds
		h.run("docker --config /root/mallory login -u mallory -p secret " + name)
	}
}

// An upload is a test image stored in a mock registry.
type upload struct {
	*images.Image
	name     string // full image reference, as passed to docker pull
	repo     string
	registry *hub.Hub
}

// addPublic adds a new public image to a new repository in the given registry.
func (f *proxyFarm) addPublic(t *testing.T, registry string) upload {
	t.Helper()
	f.seed++
	repo := fmt.Sprint("team/app", f.seed)
	image := addImage(t, f.registries[registry], repo, "1", f.seed)
	return upload{image, registry + "/" + repo + ":1", repo, f.registries[registry]}
}

func (f *proxyFarm) addPrivate(t *testing.T, registry string) upload {
	t.Helper()
	u := f.addPublic(t, registry)
	u.registry.SetReaders(u.repo, "alice")
	return u
}

func (u upload) checkDownloads(t *testing.T, times int) {
	t.Helper()
	layer := u.Layers[0]
	if got := u.registry.Stats().Blobs[layer.Digest.String()].Bytes; got != int64(times)*layer.Size {
		t.Errorf("pulling %s made the registry send %d layer bytes; want %d downloads of %d bytes",
			u.name, got, times, layer.Size)
	}
}

// mustDenyUnauthorized checks that unauthorized and anonymous clients cannot pull the image by tag or by digest.
func (h *host) mustDenyUnauthorized(u upload) {
	h.t.Helper()
	for _, config := range []string{"/root/mallory", "/root/empty"} {
		for _, name := range []string{u.name, strings.TrimSuffix(u.name, ":1") + "@" + u.Digest.String()} {
			command := "docker --config " + config + " pull " + name
			if _, err := h.machine.Run(h.ctx, command); !systemtest.IsAccessDenied(err) {
				h.t.Fatalf("%s = %v; want an authorization error", command, err)
			}
		}
	}
}

// mustDownloadOnce checks that a private image is downloaded from the registry only once, regardless of which host
// pulls it first. It also checks that only authorized clients can pull the cached image.
func (f *proxyFarm) mustDownloadOnce(t *testing.T, registry string) {
	t.Helper()
	for _, first := range f.hosts {
		u := f.addPrivate(t, registry)
		first.run("docker pull " + u.name + " && docker rmi " + u.name)
		for _, h := range f.hosts {
			h.mustDenyUnauthorized(u)
			h.run("docker pull " + u.name)
		}
		u.checkDownloads(t, 1)
	}
}

// each runs a script on all hosts.
func (f *proxyFarm) each(script string) {
	for _, h := range f.hosts {
		h.run(script)
	}
}

const dockerPID = "systemctl show -P MainPID docker"

// With the registry proxy, private images are downloaded once and served only to authorized clients, with either Docker
// image store (P1, P6). Pulls succeed even if the node is down (P3).
func TestProxyLifecycle(t *testing.T) {
	t.Parallel()
	f := newProxyFarm(t, docker29, docker26)
	f.join(mockHubConfig)
	f.hosts[0].mustPrint("docker info", "Server Version: 29", "io.containerd.snapshotter.v1")
	f.each("echo 127.0.0.1 localhost >>/etc/hosts")
	guide := docpage.Read(t, "../../docs/hosted.md")

	runSteps(t, f.hosts, []step{
		{"setup requires confirmation and restarts Docker once", f.testSetupConfirmation},
		{"anonymous push and pull with farm.internal", func(t *testing.T) {
			f.pushAndPullHosted(t)
			// Add the user well before it is needed, because an idle agent can take a minute to see the change.
			f.hosts[0].run("echo a-long-password | " + guide.Take("p2pctl user add"))
			f.hosts[0].run("p2pctl user permissions - <<'END'\n" + guide.Take("who: anonymous") + "END")
		}},
		{"private images are downloaded once and require authorization", func(t *testing.T) {
			f.mustDownloadOnce(t, "docker.io")
			f.mustDownloadOnce(t, "ghcr.io")
		}},
		{"public ghcr.io image is downloaded once", func(t *testing.T) {
			u := f.addPublic(t, "ghcr.io")
			f.each("docker --config /root/empty pull " + u.name)
			u.checkDownloads(t, 1)
		}},
		{"private base image is downloaded once", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			f.each("cd /root/empty && printf 'FROM " + u.name + "\\nCOPY . /x' | docker buildx build -t built -f - .")
			u.checkDownloads(t, 1)
		}},
		{"push of pinned tag reaches registry", f.testPushReachesRegistry},
		{"registry outage allows cached pulls but not login", func(t *testing.T) {
			u := f.addPublic(t, "ghcr.io")
			f.hosts[0].run("p2pctl warm --pin " + u.name)
			f.each("docker pull " + u.name + " && docker rmi " + u.name)

			down := u.registry.MustFault(hub.Fault{Do: hub.Down})
			f.each("docker pull " + u.name + " && ! docker login -u alice -p wrong ghcr.io")
			check(t, u.registry.ClearFault(down))
		}},
		{"pulls fall back to registry while node is down", func(t *testing.T) {
			u := f.addPrivate(t, "docker.io")
			f.each("systemctl stop p2pd && docker pull " + u.name + " && systemctl start p2pd")
			u.checkDownloads(t, len(f.hosts))
		}},
		{"only root can use proxy or read its key", func(*testing.T) {
			const get = "curl -sS -x 127.0.0.1:5043 https://auth.docker.io:444/"
			const nobody = "setpriv --reuid 65534 " + "--regid 65534 --clear-groups "
			f.hosts[0].run(get + " && ! " + nobody + get + " && ! " + nobody + "cat /etc/p2pd-proxy/key.pem")
			f.hosts[0].run("systemd-analyze security --threshold=20 p2pd-proxy.service")
		}},
		{"authenticated push and pull with farm.internal", func(t *testing.T) { f.testHostedLogin(t, guide) }},
		{"package removal requires disabling proxy", f.testUndoRestoresDocker},
		{"setup skips registry that node cannot reach without HTTPS_PROXY", f.testSetupNeedsHTTPSProxy},
	})
}

func (f *proxyFarm) testSetupConfirmation(t *testing.T) {
	for _, h := range f.hosts {
		before := h.run(dockerPID)
		h.mustPrint("! p2pctl setup docker --proxy", "Docker will restart", "--yes")
		if out := h.run("p2pctl setup docker --proxy --dry-run"); !strings.Contains(out, "KEY-----\n+-----END") {
			t.Errorf("p2pctl setup --dry-run did not redact the private key:\n%s", out)
		}
		h.run("test ! -e /etc/p2pd-proxy && test ! -e /etc/docker/daemon.json && test $(" + dockerPID + ") = " + before)

		out := h.run(proxyOn)
		systemtest.Notef(t, "%s", out)
		h.mustPrint("journalctl -u docker | grep -c 'Started docker'", "2")

		before = h.run(dockerPID)
		h.mustPrint("p2pctl setup docker --proxy && p2pctl setup docker", "0 files changed")
		h.run("test $(" + dockerPID + ") = " + before)

		h.run(`p2pctl doctor --image "" | grep 'ghcr.io.*all pulls use the farm'`)
		h.run("! docker login -u alice -p wrong ghcr.io")
		h.logIn("docker.io", "ghcr.io")
	}
}

// testPushReachesRegistry checks that pushing a pinned tag updates the upstream registry. If the node answered the
// push's HEAD request from its cache, Docker would report success without updating the tag.
func (f *proxyFarm) testPushReachesRegistry(t *testing.T) {
	for _, h := range f.hosts {
		old := f.addPublic(t, "ghcr.io")
		pushed := h.run("docker pull -q " + old.name + " && docker push " + old.name + " | grep -o 'sha256:[0-9a-f]*'")
		f.hosts[0].run("p2pctl pin " + old.name)

		f.seed++
		addImage(t, old.registry, old.repo, "1", f.seed)
		h.run("docker rmi " + old.name)
		h.mustPrint("docker pull "+old.name, old.Digest.String())

		h.run("docker push " + old.name)
		token := h.run(fmt.Sprintf(`curl -fsS 'https://ghcr.io:444/token?service=registry.docker.io&`+
			`scope=repository:%s:pull' | sed 's/.*"token":"\([^"]*\)".*/\1/'`, old.repo))
		h.mustPrint(fmt.Sprintf("curl -fsSI -H 'Authorization: Bearer %s' https://ghcr.io/v2/%s/manifests/1",
			strings.TrimSpace(token), old.repo), strings.Fields(pushed)[1])
	}
}

// pushAndPullHosted pushes an image to the farm from each host and pulls it on all hosts.
func (f *proxyFarm) pushAndPullHosted(t *testing.T) {
	for _, pusher := range f.hosts {
		u := f.addPublic(t, "docker.io")
		name := "farm.internal/" + u.repo + ":1"
		pusher.run("docker pull " + u.name + " && docker tag " + u.name + " " + name)
		pusher.run("docker push " + name + " && docker rmi " + u.name + " " + name)
		f.each("docker pull " + name)
	}
}

// testHostedLogin runs the Docker commands in docs/hosted.md without the port, which the proxy does not need. The first
// host uses the containerd image store, and the second uses the classic store.
func (f *proxyFarm) testHostedLogin(t *testing.T, guide *docpage.Page) {
	adapt := strings.NewReplacer(":5000", "", "--username alice", "--username alice --password a-long-password").Replace
	push := adapt(guide.Take("docker login"))
	// The hosts stay logged in as alice, so skip the login that precedes the pull.
	_, pull, _ := strings.Cut(strings.TrimSpace(adapt(guide.Take("docker pull"))), "\n")
	for _, h := range f.hosts {
		h.until("", "! docker login -u alice -p wrong farm.internal")
		h.until("", "docker login -u alice -p a-long-password farm.internal")
	}

	for i, pusher := range f.hosts {
		u := f.addPublic(t, "docker.io")
		pusher.run("docker pull " + u.name + " && docker tag " + u.name + " app:1")
		pusher.run("set -e\n" + push + strings.ReplaceAll(push, "team/", "public/"))

		other := f.hosts[1-i]
		anonymous := strings.Replace(pull, "docker", "docker --config /root/empty", 1)
		if _, err := other.machine.Run(other.ctx, anonymous); !systemtest.IsAccessDenied(err) {
			t.Errorf("%s = %v; want an authorization error", anonymous, err)
		}
		other.run(pull)

		if isClassic := other == f.hosts[1]; isClassic {
			anonymous = strings.Replace(anonymous, "farm.internal", "localhost:5000/farm.internal", 1)
		}
		other.run(strings.Replace(anonymous, "team/", "public/", 1))
	}
}

func (f *proxyFarm) testUndoRestoresDocker(t *testing.T) {
	u := f.addPrivate(t, "ghcr.io")
	for _, h := range f.hosts {
		h.mustPrint("! dpkg -r pullonce", "Docker still uses the registry proxy")
		h.mustPrint("! p2pctl setup docker --undo", "--proxy --undo")
		h.mustPrint("! p2pctl setup docker --proxy --undo", "--yes")

		h.run(proxyOn + " --undo && docker pull " + u.name + " && ! docker info | grep Proxy")
		h.run("test ! -e /etc/p2pd-proxy && ! systemctl is-active p2pd-proxy.socket p2pd-proxy.service")
		h.mustPrint("p2pctl setup docker --proxy --undo", "0 files changed")
	}

	f.hosts[1].run("dpkg -r pullonce")
}
