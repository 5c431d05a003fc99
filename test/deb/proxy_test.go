//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const proxyOn = "p2pctl setup docker --proxy --yes"

// The scripts install a Docker for runDocker. Docker 29 has the containerd image store by default, and the others have
// the classic store.
const (
	docker29 = "ln -s /docker-29/* /usr/bin"
	docker26 = "ln -s /docker-26/* /usr/bin"
	docker20 = `ln -s /host-usr/sbin/dockerd /host-usr/sbin/docker-proxy /host-usr/bin/containerd* /usr/bin
ln -s /docker-26/docker /usr/bin
echo /host-usr/lib/$(uname -m)-linux-gnu >/etc/ld.so.conf.d/zz.conf && ldconfig`
)

// runDocker starts the installed Docker as a service, without a daemon.json. Its data is on a real file system.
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

// A proxyFarm is a farm of Docker hosts with the package. The first is its server. The farm has no credentials. root is
// logged in to Docker Hub and ghcr.io as alice, who may read the private images. mallory may not.
type proxyFarm struct {
	hosts      []*host
	registries map[string]*hub.Hub // by name, such as docker.io
	// registryHosts has the hosts of the registries that the machines trust.
	registryHosts map[string]*netfarm.Host
	seed          uint64
}

func newAccounts() hub.Config {
	return hub.Config{Users: map[string]string{"alice": "secret", "mallory": "secret"}}
}

// newProxyFarm boots a host for each of the scripts that install Docker. Their nodes do not run yet.
func newProxyFarm(t *testing.T, dockers ...string) *proxyFarm {
	t.Helper()
	names := make([]string, len(dockers))
	for i := range dockers {
		names[i] = fmt.Sprint("host", i+1)
	}
	f := &proxyFarm{hosts: newHosts(t, names...), registries: map[string]*hub.Hub{}}
	f.registryHosts = map[string]*netfarm.Host{}
	f.addRegistry(t, "docker.io", newAccounts(), netfarm.DockerHub())
	f.addRegistry(t, "ghcr.io", newAccounts(), netfarm.OneName("ghcr.io"))
	for i, h := range f.hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(dockers[i] + "\n" + runDocker)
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

// join starts the nodes, with further lines in their configuration.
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

// logIn logs in to registries as alice, and as mallory for docker --config /root/mallory.
func (h *host) logIn(registries ...string) {
	h.t.Helper()
	for _, name := range registries {
		h.run("docker login -u alice -p secret " + name)
		h.run("docker --config /root/mallory login -u mallory -p secret " + name)
	}
}

// An upload is an image that a registry has.
type upload struct {
	*images.Image
	name     string // as Docker takes it
	repo     string
	registry *hub.Hub
}

// addPublic adds a new image to a registry, in a repository of its own.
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

func (u upload) mustHaveCrossed(t *testing.T, times int) {
	t.Helper()
	layer := u.Layers[0]
	if got := u.registry.Stats().Blobs[layer.Digest.String()].Bytes; got != int64(times)*layer.Size {
		t.Errorf("%s: the registry sent %d bytes of the layer; want %d times %d", u.name, got, times, layer.Size)
	}
}

// mustBeClosed checks that clients without rights get the image neither by its tag nor by its digest.
func (h *host) mustBeClosed(u upload) {
	h.t.Helper()
	for _, config := range []string{"/root/mallory", "/root/empty"} {
		for _, name := range []string{u.name, strings.TrimSuffix(u.name, ":1") + "@" + u.Digest.String()} {
			h.run("! docker --config " + config + " pull " + name)
		}
	}
}

// mustCrossOnce lets each host be the first to pull a private image. All others then get it from the farm, but only
// with rights.
func (f *proxyFarm) mustCrossOnce(t *testing.T, registry string) {
	t.Helper()
	for _, first := range f.hosts {
		u := f.addPrivate(t, registry)
		first.run("docker pull " + u.name + " && docker rmi " + u.name)
		for _, h := range f.hosts {
			h.mustBeClosed(u)
			h.run("docker pull " + u.name)
		}
		u.mustHaveCrossed(t, 1)
	}
}

// each runs a script on all hosts.
func (f *proxyFarm) each(script string) {
	for _, h := range f.hosts {
		h.run(script)
	}
}

const dockerPID = "systemctl show -P MainPID docker"

// With the proxy, private images cross the internet once on both image stores, and only for clients with rights (P1,
// P6). Pulls do not depend on the node (P3).
func TestTheRegistryProxy(t *testing.T) {
	t.Parallel()
	f := newProxyFarm(t, docker29, docker26)
	f.join("")
	f.hosts[0].mustSay("docker info", "Server Version: 29", "io.containerd.snapshotter.v1")
	runSteps(t, f.hosts, []step{
		{"setup asks first, and restarts Docker once", f.setupAsksFirst},
		{"the farm's own name works", func(t *testing.T) {
			f.pushAndPullHosted(t)
			f.hosts[0].run("echo a-long-password | p2pctl user add alice") // an idle agent learns of it within a minute
		}},
		{"private images cross once, and stay closed without rights", func(t *testing.T) {
			f.mustCrossOnce(t, "docker.io")
			f.mustCrossOnce(t, "ghcr.io")
		}},
		{"a public image of another registry crosses once", func(t *testing.T) {
			u := f.addPublic(t, "ghcr.io")
			f.each("docker --config /root/empty pull " + u.name)
			u.mustHaveCrossed(t, 1)
		}},
		{"the private base of a build crosses once", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			f.each("cd /root/empty && printf 'FROM " + u.name + "\\nCOPY . /x' | docker buildx build -t built -f - .")
			u.mustHaveCrossed(t, 1)
		}},
		{"a push moves a pinned tag back at the registry", f.pushesReachTheRegistry},
		{"cached images outlast the registry, and logins do not", func(t *testing.T) {
			u := f.addPublic(t, "ghcr.io")
			f.hosts[0].run("p2pctl warm --pin " + u.name)
			f.each("docker pull " + u.name + " && docker rmi " + u.name)
			down := u.registry.MustFault(hub.Fault{Do: hub.Down})
			f.each("docker pull " + u.name + " && ! docker login -u alice -p wrong ghcr.io")
			check(t, u.registry.ClearFault(down))
		}},
		{"pulls go to the registry while the node is down", func(t *testing.T) {
			u := f.addPrivate(t, "docker.io")
			f.each("systemctl stop p2pd && docker pull " + u.name + " && systemctl start p2pd")
			u.mustHaveCrossed(t, len(f.hosts))
		}},
		{"the proxy serves only root, and hides its key", func(*testing.T) {
			const get, nobody = "curl -sS -x 127.0.0.1:5043 https://auth.docker.io:444/", "setpriv --reuid 65534 " +
				"--regid 65534 --clear-groups "
			f.hosts[0].run(get + " && ! " + nobody + get + " && ! " + nobody + "cat /etc/p2pd-proxy/key.pem")
			f.hosts[0].run("systemd-analyze security --threshold=20 p2pd-proxy.service")
		}},
		{"the farm's own name works after a login", func(t *testing.T) {
			for _, h := range f.hosts {
				h.until("", "! docker login -u alice -p wrong farm.internal")
				h.until("", "docker login -u alice -p a-long-password farm.internal")
			}
			f.pushAndPullHosted(t)
		}},
		{"the package stays until the proxy is off", f.undoRestoresDocker},
		{"setup leaves a registry alone that only Docker's proxy reaches", f.setupWantsTheEnginesProxy},
	})
}

func (f *proxyFarm) setupAsksFirst(t *testing.T) {
	for _, h := range f.hosts {
		before := h.run(dockerPID)
		h.mustSay("! p2pctl setup docker --proxy", "Docker will restart", "--yes")
		if out := h.run("p2pctl setup docker --proxy --dry-run"); !strings.Contains(out, "KEY-----\n+-----END") {
			t.Errorf("setup prints the key:\n%s", out)
		}
		h.run("test ! -e /etc/p2pd-proxy && test ! -e /etc/docker/daemon.json && test $(" + dockerPID + ") = " + before)

		out := h.run(proxyOn)
		systemtest.Notef(t, "%s", out)
		h.mustSay("journalctl -u docker | grep -c 'Started docker'", "2")
		before = h.run(dockerPID)
		h.mustSay("p2pctl setup docker --proxy && p2pctl setup docker", "0 files changed")
		h.run("test $(" + dockerPID + ") = " + before)
		h.run(`p2pctl doctor --image "" | grep 'ghcr.io.*all pulls use the farm'`)
		h.run("! docker login -u alice -p wrong ghcr.io")
		h.logIn("docker.io", "ghcr.io")
	}
}

// If the node responded to the HEAD of this push, Docker would report success without pushing.
func (f *proxyFarm) pushesReachTheRegistry(t *testing.T) {
	for _, h := range f.hosts {
		old := f.addPublic(t, "ghcr.io")
		pushed := h.run("docker pull -q " + old.name + " && docker push " + old.name + " | grep -o 'sha256:[0-9a-f]*'")
		f.hosts[0].run("p2pctl pin " + old.name)
		f.seed++
		addImage(t, old.registry, old.repo, "1", f.seed)
		h.run("docker rmi " + old.name)
		h.mustSay("docker pull "+old.name, old.Digest.String())

		h.run("docker push " + old.name)
		token := h.run(fmt.Sprintf(`curl -fsS 'https://ghcr.io:444/token?service=registry.docker.io&`+
			`scope=repository:%s:pull' | sed 's/.*"token":"\([^"]*\)".*/\1/'`, old.repo))
		h.mustSay(fmt.Sprintf("curl -fsSI -H 'Authorization: Bearer %s' https://ghcr.io/v2/%s/manifests/1",
			strings.TrimSpace(token), old.repo), strings.Fields(pushed)[1])
	}
}

// pushAndPullHosted lets each host push an image to the farm, and all hosts pull it.
func (f *proxyFarm) pushAndPullHosted(t *testing.T) {
	for _, pusher := range f.hosts {
		u := f.addPublic(t, "docker.io")
		name := "farm.internal/" + u.repo + ":1"
		pusher.run("docker pull " + u.name + " && docker tag " + u.name + " " + name)
		pusher.run("docker push " + name + " && docker rmi " + u.name + " " + name)
		f.each("docker pull " + name)
	}
}

func (f *proxyFarm) undoRestoresDocker(t *testing.T) {
	u := f.addPrivate(t, "ghcr.io")
	for _, h := range f.hosts {
		h.mustSay("! dpkg -r pullonce", "Docker still uses the registry proxy")
		h.mustSay("! p2pctl setup docker --undo", "--proxy --undo")
		h.mustSay("! p2pctl setup docker --proxy --undo", "--yes")
		h.run(proxyOn + " --undo && docker pull " + u.name + " && ! docker info | grep Proxy")
		h.run("test ! -e /etc/p2pd-proxy && ! systemctl is-active p2pd-proxy.socket p2pd-proxy.service")
		h.mustSay("p2pctl setup docker --proxy --undo", "0 files changed")
	}
	f.hosts[1].run("dpkg -r pullonce")
}
