//go:build system

package deb

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const ownRegistry = "registry.example.com"

// This test follows docs/own-images.md on three servers. No pull fails while the registry is added one host at a time.
// Afterwards, a private image is downloaded once and served only to authorized users (P1, P3, P6).
func TestOwnImagesGuide(t *testing.T) {
	t.Parallel()
	page := docpage.Read(t, filepath.Join(root, "docs/own-images.md"))
	add := strings.TrimSpace(page.Next("--registry " + ownRegistry))
	wantRoute := page.Next("all pulls use the farm")

	f := newProxyFarm(t, docker29, docker26, docker26)
	f.addRegistry(t, ownRegistry, newAccounts(), netfarm.OneName(ownRegistry))
	first := f.hosts[0]
	for _, h := range f.hosts {
		h.logIn(ownRegistry)
	}

	runSteps(t, f.hosts, []step{
		{"stopped node", func(*testing.T) {
			const typo = "p2pctl setup --registry registry.exmpl.com"
			first.run("cp /etc/p2pd/p2pd.yaml /root")
			first.mustExit(4, add, "p2pd is not running")
			first.mustExit(0, typo, "cannot resolve registry.exmpl.com", "when p2pd starts")
			first.run("! systemctl is-active p2pd && grep exmpl /etc/p2pd/p2pd.yaml && cp /root/p2pd.yaml /etc/p2pd")
		}},
		{"join lists unmirrored registry", f.testJoinListsUnmirrored},
		{"dry run and missing consent change nothing", func(*testing.T) {
			const state = "cat /etc/p2pd/p2pd.yaml; systemctl show -P MainPID p2pd docker"
			before := first.run(state)

			first.mustExit(0, add+" --dry-run",
				`+upstreams: {"`+ownRegistry, "proxy.json", "will trust", "p2pd restarts")
			first.mustExit(1, add, "nothing has changed", "--yes")
			first.mustExit(1, "p2pctl setup --registry farm.internal", "hosted.prefix")

			if after := first.run(state); after != before {
				t.Errorf("configuration and process IDs = %s; want %s", after, before)
			}
		}},
		{"pulls succeed while registry is added", func(t *testing.T) {
			for _, h := range f.hosts {
				if out := f.runWhileOthersPull(t, h, add+" --yes"); !strings.Contains(out, wantRoute) {
					t.Errorf("output of %s does not contain %q:\n%s", add, wantRoute, out)
				}
				if h == first {
					h.mustExit(3, "p2pctl status", ownRegistry+" is missing on 2 of 3 members")
				}
			}
			first.until("", "p2pctl status")
		}},
		{"repeating command restarts nothing", func(*testing.T) {
			const pids = "systemctl show -P MainPID p2pd docker"
			first.mustPrint(pids+" >/root/pids && "+add+" && "+pids+" | cmp /root/pids", "0 files changed")
		}},
		{"private image is downloaded once and requires authorization", func(t *testing.T) {
			f.testGuideCheck(t, page.Take("p2pctl pulls"), page.Take("UPSTREAM"))
		}},
		{"registry with private CA", func(t *testing.T) {
			f.testGuideCA(t, page.Take("install -m"), page.Take("ca_file"), page.Take("config check"))
		}},
		{"removed registry is pulled directly", func(t *testing.T) {
			first.run(`sed -i 's/"` + ownRegistry + `": {}, //' /etc/p2pd/p2pd.yaml`)
			first.run(inHome(strings.TrimSpace(page.Take("setup docker")) + " --yes"))

			u := f.addPrivate(t, ownRegistry)
			first.run("docker pull " + u.name)
			first.run("! p2pctl pulls | grep " + u.repo + " && ! grep " + ownRegistry + " /etc/p2pd-proxy/proxy.json")
		}},
	})
	page.Done()
}

// testJoinListsUnmirrored joins all hosts as servers. The first host already has an image from ownRegistry.
func (f *proxyFarm) testJoinListsUnmirrored(t *testing.T) {
	first := f.hosts[0]
	first.run("docker pull " + f.addPrivate(t, ownRegistry).name + " && p2pctl init --dir /root/tokens")
	token := first.run("cat /root/tokens/server.token")

	for _, h := range f.hosts {
		h.write("/root/server.token", token)
		h.run("echo '" + mockHubConfig + "' >>/etc/p2pd/p2pd.yaml")
		out := h.run(fmt.Sprintf("p2pctl join %s --server --token-file /root/server.token 2>&1", first.Addr()))

		isListed := strings.Contains(out, "has images from "+ownRegistry)
		if hasCommand := strings.Contains(out, "--proxy --registry HOST"); (isListed && hasCommand) != (h == first) {
			t.Errorf("p2pctl join on %s printed %s; want advice about the registry only on host1", h.Name(), out)
		}
	}
	first.until(": 3 members", "p2pctl status")
}

// runWhileOthersPull runs a command on h and returns its output. Until it exits, the other hosts pull new public and
// private images from ownRegistry.
func (f *proxyFarm) runWhileOthersPull(t *testing.T, h *host, command string) (output string) {
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		output, err = h.machine.Run(h.ctx, command)
	}()
	defer func() { <-done }()

	for isRunning := true; isRunning; {
		select {
		case <-done:
			isRunning = false // pull once more, now that h has the registry
		default:
		}

		public, private := f.addPublic(t, ownRegistry), f.addPrivate(t, ownRegistry)
		for _, other := range f.hosts {
			if other != h {
				other.run("docker pull " + public.name + " && docker pull " + private.name)
			}
		}
	}

	check(t, err)
	return output
}

// testGuideCheck runs the guide's check on every host, and compares the last host's output with the guide's sample.
func (f *proxyFarm) testGuideCheck(t *testing.T, commands, sample string) {
	const repo = "team/app"
	registry := f.registries[ownRegistry]
	u := upload{addImage(t, registry, repo, "1", 1<<32), ownRegistry + "/" + repo + ":1", repo, registry}
	registry.SetReaders(repo, "alice")

	for _, h := range f.hosts {
		h.run(inHome(commands))
	}

	fromFarm := regexp.MustCompile(`(?m) ok .* 0 B +` + regexp.QuoteMeta(u.name) + `$`)
	last := f.hosts[len(f.hosts)-1]
	last.until(" ok ", "p2pctl pulls "+u.name)
	for _, out := range []string{sample, last.run("p2pctl pulls " + u.name)} {
		if !fromFarm.MatchString(out) {
			t.Errorf("list of pulls does not match %s:\n%s", fromFarm, out)
		}
	}

	// These requests come last, because a node may count them as part of an authorized pull that has just finished.
	for _, h := range f.hosts {
		h.run("docker rmi " + u.name)
		h.mustDenyUnauthorized(u)
	}
	u.checkDownloads(t, 1)
}

// testGuideCA adds a second registry, whose CA only Docker trusts at first, to a host that already uses the proxy.
func (f *proxyFarm) testGuideCA(t *testing.T, install, setting, restart string) {
	const name = "harbor.corp"
	const add = "p2pctl setup docker --yes --registry " + name
	f.addWithOwnCA(t, name)
	h := f.hosts[0]
	h.logIn(name)

	h.mustExit(1, add, "now lists "+name, "update the upstream in p2pd.yaml", "ca_file")
	h.run("docker pull " + f.addPrivate(t, name).name)

	_, entry, _ := strings.Cut(strings.TrimSpace(setting), ownRegistry+": ")
	h.run(inHome("cp /etc/docker/certs.d/" + name + "/ca.crt .\n" + install))
	h.run(`sed -i 's|"` + name + `": {}|` + name + ": " + entry + `|' /etc/p2pd/p2pd.yaml && ` + restart)
	h.mustPrint("systemctl reset-failed docker; "+add+" | grep "+name, "all pulls use the farm")

	u := f.addPrivate(t, name)
	h.run("docker pull " + u.name)
	h.until(u.Layers[0].Digest.Hex(), "find /var/lib/p2pd/ -type f")
}

// The proxy must trust the CA in certs.d/docker.io for both names of Docker Hub, after every start. It needs the CA to
// relay Docker Hub's authentication challenge.
func TestProxyTrustsDockerHubCAForAlias(t *testing.T) {
	systemtest.OnlyLong(t, "TestSetupPreservesEngineSecurity checks that the alias has no entry in proxy.json")
	t.Parallel()
	f := &proxyFarm{hosts: newHosts(t, "host1"), registries: map[string]*hub.Hub{}}
	h := f.hosts[0]

	at := f.addHost(t, "hub")
	registry, err := at.StartHub(h.ctx, newAccounts(), netfarm.DockerHub())
	check(t, err)
	f.registries["docker.io"] = registry
	for name, addr := range netfarm.DockerHub().At(at) {
		h.run(fmt.Sprintf("echo %s %s >>/etc/hosts", addr, name))
	}

	h.run(docker29 + "\n" + runDocker + "\ndpkg -i /packages/pullonce_1_*.deb")
	for _, dir := range []string{"/etc/docker/certs.d/docker.io", "/etc/p2pd"} {
		h.run("mkdir -p " + dir)
		h.write(dir+"/ca.crt", readFile(t, h.farm.CAFile()))
	}
	f.join(strings.Replace(mockHubConfig, "{auth_realm", "{ca_file: /etc/p2pd/ca.crt, auth_realm", 1))
	h.write("/root/.docker/config.json", `{"auths": {"https://index.docker.io/v1/": {"auth": "YWxpY2U6c2VjcmV0"}}}`)
	h.mustPrint(proxyOn+" -o json | grep -A 1 '\"registry\": \"registry-1.docker.io'", `"coverage": "all"`)

	for range 8 {
		u := f.addPrivate(t, "docker.io")
		h.run("systemctl reset-failed; systemctl restart p2pd-proxy && docker pull " + u.name)
		h.until(u.Layers[0].Digest.Hex(), "find /var/lib/p2pd/ -type f")
	}
}

// containerd must be able to get a token for the node from a registry with a private CA. Otherwise, it silently pulls
// private images from the registry instead.
func TestContainerdCachesPrivateImagesWithOwnCA(t *testing.T) {
	systemtest.OnlyLong(t, "TestHostsFileRepeatsTLSSettingsForNode covers the generated settings")
	t.Parallel()
	const name = "harbor.corp"

	for version, install := range map[string]string{"1.6": docker20, "1.7": docker26, "2": docker29} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			e := newAttackedEngine(t, "containerd", install+runCRI)
			h := e.host
			e.addWithOwnCA(t, name)
			h.run("cp -r /etc/docker/certs.d /etc/containerd && rm -r /etc/docker")
			h.run(fmt.Sprintf("sed -i 's|^upstreams: {|&%s: {ca_file: /etc/p2pd/%[1]s.crt}, |' /etc/p2pd/p2pd.yaml",
				name))
			h.run("p2pctl setup containerd --reload-timeout 3m --registry " + name)

			cached := e.addPrivate(t, name)
			_, err := e.pull(cached.name)
			check(t, err)
			h.until(cached.Layers[0].Digest.Hex(), "find /var/lib/p2pd/ -type f")

			h.run("systemctl stop p2pd")
			_, err = e.pull(e.addPrivate(t, name).name)
			check(t, err)
		})
	}
}
