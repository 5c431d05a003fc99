//go:build system

package deb

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	refreshNow = "systemctl start p2pd-setup.service"

	// listEngineFiles prints the name of each file and directory that setup may change, and each file's checksum.
	listEngineFiles = `find /etc/hosts /etc/docker /etc/containers /etc/containerd /etc/pullonce /etc/p2pd/*.pem \
		\( -type f -exec sha256sum {} + \) -o -print 2>/dev/null | sort`

	// listStableFiles is like listEngineFiles, but ignores the checksum that the refresh timer may add to Docker's undo
	// record at any time.
	listStableFiles = `{ ` + listEngineFiles + ` | grep -vF /etc/docker/pullonce-undo.json &&
		grep -vF '"docker_files":' /etc/docker/pullonce-undo.json; }`

	// imitateCloudInit makes each boot restore the current /etc/hosts.
	imitateCloudInit = `cp /etc/hosts /root/hosts.template
cat >/etc/systemd/system/cloud-init.service <<'END'
[Service]
Type=oneshot
ExecStart=/bin/cp /root/hosts.template /etc/hosts
[Install]
WantedBy=multi-user.target
END
systemctl enable cloud-init`

	podmanLogin = "podman login -u alice -p long-secret farm.internal:5000"
)

// A hostedHost has Docker and Podman, and runs the only server of its farm.
type hostedHost struct {
	*attackedEngine
	original string // the output of listEngineFiles before setup
}

// newHostedHost boots a host and installs the given package, but does not start the node.
func newHostedHost(t *testing.T, deb string) *hostedHost {
	t.Helper()
	f := newProxyFarm(t, docker29+"\n"+strings.Replace(installPodman, "/host-usr/sbin/runc ", "", 1))
	h := f.hosts[0]
	h.run("echo 127.0.0.1 localhost >>/etc/hosts && " + imitateCloudInit)
	h.run("dpkg -i " + deb + " && p2pctl init --dir /root/tokens")
	h.run("cat >>/etc/p2pd/p2pd.yaml <<'END'\n" + mockHubConfig + "\nEND")
	return &hostedHost{&attackedEngine{f, "podman", h, newImpostor(t)}, h.run(listEngineFiles)}
}

func (e *hostedHost) join(flags string) {
	e.host.run(fmt.Sprintf("p2pctl join --server --expect 1 --token-file /root/tokens/server.token "+
		"--reload-timeout 3m %s %s", flags, e.host.Addr()))
	e.host.run("echo long-secret | p2pctl user add alice")
}

func (e *hostedHost) reboot() {
	h := e.host
	h.run("touch /run/before-reboot && systemd-run --on-active=1ms --timer-property=AccuracySec=1ms systemctl reboot")
	h.until("", "test ! -e /run/before-reboot && systemctl is-active multi-user.target p2pd && systemctl start docker")
	h.until("", "curl -f http://127.0.0.1:5080/readyz")
}

// checkPushAndPull pushes an image with each engine, and pulls it with the other.
func (e *hostedHost) checkPushAndPull(t *testing.T) {
	t.Helper()
	h := e.host
	h.until("", farmLogin+" && "+podmanLogin) // dockerd caches /etc/hosts for a few seconds

	for pusher, puller := range map[string]string{"docker": "podman", "podman": "docker"} {
		u := e.addPublic(t, "docker.io")
		name := "farm.internal:5000/" + u.repo + ":1"
		h.run(fmt.Sprintf("%s pull %s && %[1]s tag %[2]s %s && %[1]s push %[3]s", pusher, u.name, name))
		h.mustPrint(fmt.Sprintf("%s pull %s && %[1]s image inspect %[2]s", puller, name), u.Layers[0].DiffID.String())
	}
}

// A joined host needs no manual edit for hosted images, keeps its pins with every form of a Podman pull (P7), follows
// the operator's later settings, and sends no password to an address from DNS (P16).
func TestJoinSetsUpHostedImages(t *testing.T) {
	t.Parallel()
	e := newHostedHost(t, "/packages/pullonce_1_*.deb")
	h := e.host

	runSteps(t, e.hosts, []step{
		{"first push", func(t *testing.T) {
			e.join("--hosted")
			e.checkPushAndPull(t)
			h.mustExit(0, "p2pctl status", "has never been backed up")
			h.run("p2pctl backup /root/backups")
			h.mustExit(0, "p2pctl status", "All is well")
			h.mustPrint(listStableFiles+" >/root/files && "+refreshNow+" && p2pctl setup --hosted", "0 files changed")
			h.run(listStableFiles + " | diff /root/files - >&2")
		}},
		{"status reports a login without TLS", func(*testing.T) {
			h.run("curl -fsS -A oras/1 -u alice:long-secret http://farm.internal:5000/v2/")
			h.mustExit(0, "p2pctl status", "oras recently sent a password for farm.internal in plain HTTP")
		}},
		{"Podman keeps pins", e.testPodmanPins},
		{"Podman follows a block", func(*testing.T) {
			h.run(`printf '[[registry]]\nlocation = "ghcr.io"\nblocked = true\n' >/etc/containers/registries.conf`)
			h.run("systemctl is-active p2pd-setup.timer && " + refreshNow)
			h.mustPrint("! podman pull "+e.addPublic(t, "ghcr.io").name, "is blocked")
			h.run("rm /etc/containers/registries.conf && " + refreshNow)
		}},
		{"Docker follows insecure-registries without being started", func(*testing.T) {
			h.run("cp /etc/docker/daemon.json /root && systemctl stop docker && mv /usr/bin/docker /root")
			h.run(`printf '#!/bin/sh\ntouch /root/queried' >/usr/bin/docker && chmod +x /usr/bin/docker`)
			h.run(`sed -i '1s/{/{"insecure-registries": ["ghcr.io"],/' /etc/docker/daemon.json && ` + refreshNow)
			h.run("test ! -e /etc/docker/certs.d/ghcr.io && test ! -e /etc/docker/certs.d/_default")

			h.run("cp /root/daemon.json /etc/docker && " + refreshNow + " && test ! -e /root/queried")
			h.run(listEngineFiles + " | grep -v undo.json >/root/now")
			h.run("grep -v undo.json /root/files | diff /root/now -")
			h.run("mv /root/docker /usr/bin")
		}},
		{"reboot restores the name", func(t *testing.T) {
			e.reboot()
			h.run("systemctl is-active p2pd-setup.timer")
			e.checkPushAndPull(t)
		}},
		{"removed name stays removed and leaks nothing", e.testRemovedName},
		{"undo restores all files", func(t *testing.T) {
			h.run("p2pctl setup --hosted && p2pctl setup docker --undo && grep farm.internal /etc/hosts")
			h.run("p2pctl setup podman --undo")
			e.checkOriginal(t)
		}},
		{"purge restores all files", func(t *testing.T) {
			h.run("p2pctl setup podman --hosted && dpkg --purge pullonce")
			e.checkOriginal(t)
			h.run("! systemctl list-units --all 'p2pd*' | grep -w 'active\\|failed'")
		}},
	})
}

func (e *hostedHost) checkOriginal(t *testing.T) {
	t.Helper()
	if got := e.host.run(listEngineFiles); got != e.original {
		t.Errorf("files:\n%swant the files from before setup:\n%s", got, e.original)
	}
}

// testPodmanPins moves pinned tags at the registry, and pulls them in ways that can make Podman skip a mirror.
func (e *hostedHost) testPodmanPins(t *testing.T) {
	h := e.host
	const namespace = `printf '[[registry]]\nlocation = "docker.io/team"\n' >/etc/containers/registries.conf`

	for _, c := range []struct{ registry, prepare, pull string }{
		{"docker.io", "true", "--tls-verify=true docker.io"},
		{"ghcr.io", "true", "ghcr.io:443"},
		{"docker.io", namespace + " && p2pctl setup podman --undo && p2pctl setup podman --hosted", "docker.io"},
	} {
		pinned := e.addPublic(t, c.registry)
		h.run(c.prepare + " && p2pctl pin " + pinned.name)
		e.seed++
		addImage(t, pinned.registry, pinned.repo, "1", e.seed)

		h.mustPrint("podman pull -q "+c.pull+"/"+pinned.repo+":1", pinned.Config.Digest.Hex())
	}
	h.run("rm /etc/containers/registries.conf && " + refreshNow + " && " + listEngineFiles + " >/root/files")
}

// testRemovedName removes the line from /etc/hosts, and makes DNS answer with an impostor's address.
func (e *hostedHost) testRemovedName(t *testing.T) {
	h := e.host
	stop := e.divertDNS(t)
	defer stop()

	h.run("cp /root/hosts.template /etc/hosts && " + refreshNow + " && systemctl restart p2pd p2pd-hosts")
	h.run("! grep farm.internal /etc/hosts")
	h.mustExit(0, "p2pctl status", "no longer points farm.internal at the node", "setup --hosted")

	for _, command := range []string{podmanLogin, "podman pull farm.internal/team/app:1"} {
		if connections, requests := e.attempt(command); connections == 0 || len(requests) > 0 {
			t.Errorf("%s made %d connections to the impostor, with requests %q; want at least one, without requests",
				command, connections, requests)
		}
	}
	h.mustExit(1, "p2pctl setup podman --hosted", "DNS resolves farm.internal to")
}

// divertDNS makes the host's DNS server answer every query with the address of an impostor, until stop is called.
func (e *hostedHost) divertDNS(t *testing.T) (stop func()) {
	t.Helper()
	at := e.addHost(t, "forger")
	l, err := at.Listen(t.Context(), "tcp", "0.0.0.0:5000")
	check(t, err)
	go func() { _, _ = interceptedListener{l, e.impostor, 5000}.Accept() }()

	stopDNS, err := at.ServeDNS(t.Context(), func(context.Context, netip.Addr, string) ([]netip.Addr, bool) {
		return []netip.Addr{at.Addr()}, true
	})
	check(t, err)
	e.host.run(fmt.Sprintf("rm -f /etc/resolv.conf && echo nameserver %s >/etc/resolv.conf", at.Addr()))

	return func() {
		e.host.run("rm /etc/resolv.conf")
		stopDNS()
		_ = l.Close()
	}
}

// attempt runs a command that must fail, and returns what the impostor received in plain HTTP.
func (e *hostedHost) attempt(command string) (connections int, requests []string) {
	e.impostor.switchTo(attack{ports: []int{5000}, plainHTTP: true})
	e.host.run("! " + command)
	return e.impostor.switchTo(attack{})
}

// The timer applies later settings without any command. Podman can pull from another port of an upstream's host, and
// containerd can push with the files from setup.
func TestSetupFollowsLaterSettings(t *testing.T) {
	systemtest.OnlyLong(t, "TestJoinSetsUpHostedImages starts the same service without waiting for the timer")
	t.Parallel()
	e := newAttackedEngine(t, "containerd", docker29+" && rm /usr/bin/docker*"+runCRI+"\n"+installPodman)
	h := e.host
	h.run("echo 127.0.0.1 localhost >>/etc/hosts && echo long-secret | p2pctl user add alice")
	h.run("p2pctl setup --hosted --reload-timeout 3m")

	u := e.addPublic(t, "docker.io")
	ctr := strings.ReplaceAll(docpage.Read(t, "../../docs/containerd.md").Take("ctr images"), "sudo ", "")
	h.run("ctr images pull --hosts-dir /etc/containerd/certs.d " + u.name + " && ctr images tag " + u.name +
		" farm.internal/team/app:1")
	h.run("set -e\n" + strings.ReplaceAll(ctr, "--user alice", "--user alice:long-secret"))

	// The node's own registry stands for a second registry on the upstream's host.
	h.run("echo 127.0.0.1 git.corp >>/etc/hosts && echo 'registry: {hosts: [git.corp]}' >>/etc/p2pd/p2pd.yaml")
	h.run("p2pctl setup podman --registry git.corp")
	h.mustPrint("podman pull -q --tls-verify=false git.corp:5000/"+u.repo+":1", u.Config.Digest.Hex())

	const dir = "/etc/containerd/certs.d"
	h.run("mkdir " + dir + `/_default && echo 'server = "https://ghcr.io"' >` + dir + "/_default/hosts.toml")
	h.until("", "test ! -e "+dir+"/docker.io")
	redirected := e.addPublic(t, "ghcr.io")
	id, err := e.pull("docker.io/" + redirected.repo + ":1")
	if err != nil || !strings.Contains(id, redirected.Config.Digest.Hex()) {
		t.Errorf("pull with a later _default = %s, %v; want the image %s from its server", id, err, redirected.Digest)
	}
	h.mustPrint("p2pctl status || true", "does not pull through Pullonce")
}
