//go:build system

package deb

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const coveredInCI = "TestProxyLifecycle covers the common case"

// Docker sends all pulls through the proxy, so pulls must survive a crash of either the proxy or the node (P3).
func TestProxySetupFailuresAndDaemonCrashes(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	f := newProxyFarm(t, docker29, docker26, docker20)
	f.join(mockHubConfig)

	runSteps(t, f.hosts, []step{
		{"setup rolls back if test pull fails", func(*testing.T) {
			h := f.hosts[0]
			h.run("mkdir /etc/systemd/system/p2pd-proxy.service.d && printf '[Service]\\nUser=root\\n" +
				"InaccessiblePaths=/etc/p2pd-proxy\\n' >/etc/systemd/system/p2pd-proxy.service.d/test.conf")
			h.mustPrint("! "+proxyOn+" --reload-timeout 1s",
				"a test pull through the proxy failed", "the original files were restored")
			h.run("test ! -e /etc/p2pd-proxy && docker info >/root/info && ! grep Proxy /root/info")
			h.run("! systemctl is-active p2pd-proxy.socket && rm -r /etc/systemd/system/p2pd-proxy.service.d")
		}},
		{"setup rolls back if proxy cannot reach registries", func(*testing.T) {
			h := f.hosts[0]
			h.run("mkdir /etc/systemd/system/p2pd-proxy.service.d && printf '[Service]\\n" +
				"InaccessiblePaths=/etc/ssl\\n' >/etc/systemd/system/p2pd-proxy.service.d/test.conf")
			h.mustPrint("! "+proxyOn+" --reload-timeout 15s",
				"root can reach docker.io", "the original files were restored")
			h.run("rm -r /etc/systemd/system/p2pd-proxy.service.d")
		}},
		{"setup fails if proxy port is in use", func(t *testing.T) {
			taken, err := f.hosts[0].Listen(t.Context(), "tcp", "127.0.0.1:5043")
			check(t, err)
			f.hosts[0].mustPrint("! "+proxyOn, "the proxy's port is unavailable")
			check(t, taken.Close())
		}},
		{"live-restore keeps containers running", func(*testing.T) {
			h := f.hosts[1]
			h.run(useRunc)
			// Run containerd as a separate service so that it does not restart with Docker. After a restart, it would
			// consider the test's container abandoned, because the container has no cgroup.
			h.run(startContainerd)
			h.addProbe(f.registries["docker.io"], "library/probe")

			h.run("docker run --detach --name kept --network host probe")
			h.mustPrint("p2pctl setup docker --proxy --dry-run", "Containers will stop")
			h.run(`echo '{"live-restore": true}' >/etc/docker/daemon.json && systemctl reload docker`)
			h.until("keep running because", "p2pctl setup docker --proxy --dry-run")

			const pid = "docker inspect -f '{{.State.Running}} {{.State.Pid}}' kept"
			before := h.run(pid)
			h.mustPrint(proxyOn+" && "+pid, before)
		}},
		{"private images are downloaded once on all Docker versions", func(t *testing.T) {
			for _, h := range f.hosts {
				h.run(proxyOn)
				h.logIn("docker.io", "ghcr.io")
			}
			f.mustDownloadOnce(t, "ghcr.io")
		}},
		{"blocked image is rejected", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			f.hosts[0].run("p2pctl image block --reason backdoor " + u.Digest.String())
			for _, h := range f.hosts {
				h.mustPrint("! docker pull "+u.name, "backdoor")
			}
		}},
		{"pulls survive proxy crash", func(t *testing.T) {
			f.runDuringPull(t, "systemctl kill --signal=KILL p2pd-proxy.service")
		}},
		{"pulls survive node crash", func(t *testing.T) {
			f.runDuringPull(t, "systemctl kill --signal=KILL p2pd")
		}},
		{"upgrade restarts proxy without failing pulls", func(t *testing.T) {
			f.runDuringPull(t, "dpkg -i /packages/pullonce_2_*.deb")
			for _, h := range f.hosts {
				h.until("", "test $(readlink /proc/$(systemctl show -P MainPID p2pd-proxy)/exe) = /usr/bin/p2pd")
			}
		}},
		{"pulls survive corrupt key and setup repairs it", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			h := f.hosts[0]
			h.run("echo bad >/etc/p2pd-proxy/key.pem && systemctl restart p2pd-proxy && docker pull " + u.name)
			h.mustPrint(`! p2pctl doctor --image ""`, "setup docker --proxy")
			h.run(proxyOn)
			f.mustDownloadOnce(t, "ghcr.io")
		}},
		{"proxy works after reboot", func(t *testing.T) {
			h := f.hosts[1]
			h.run("docker rm -f kept && systemctl add-wants multi-user.target docker && touch /run/old-boot && " +
				"systemd-run --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")
			h.until(": 3 members,", "test ! -e /run/old-boot && docker info && { p2pctl status || true; }")
			f.mustDownloadOnce(t, "docker.io")
		}},
	})
}

// If the nodes cannot reach the registry, the proxy lets the registry resolve tags. Docker must then stop when the node
// rejects the digest, instead of requesting the manifest by its tag.
func TestProxyEnforcesBlocksIfNodesAreOffline(t *testing.T) {
	systemtest.OnlyLong(t, "TestProxyReportsBlockAsUnsupported covers the proxy's response")
	t.Parallel()
	f := newProxyFarm(t, docker29, docker26, docker20)
	f.join(mockHubConfig)

	var blocked []upload
	for name := range f.registries {
		blocked = append(blocked, f.addPrivate(t, name), f.addPublic(t, name))
	}
	for _, u := range blocked {
		f.hosts[0].run("p2pctl image block --reason backdoor " + u.Digest.String())
	}

	for _, h := range f.hosts {
		h.run(proxyOn + " --reload-timeout 3m")
		h.logIn("docker.io", "ghcr.io")

		// Only the node uses this HTTP proxy, which refuses all connections.
		h.run(`mkdir -p /etc/systemd/system/p2pd.service.d
printf '[Service]\nEnvironment=HTTPS_PROXY=http://127.0.0.1:1\n' >/etc/systemd/system/p2pd.service.d/offline.conf
systemctl daemon-reload && systemctl restart p2pd`)
		h.until("", "curl -f http://127.0.0.1:5080/readyz")
	}

	for _, h := range f.hosts {
		for _, u := range blocked {
			h.mustExit(1, "docker pull "+u.name, "backdoor")
		}
	}
}

// runDuringPull runs a script on each host while Docker is downloading a private layer. The pull must still succeed.
func (f *proxyFarm) runDuringPull(t *testing.T, script string) {
	for _, h := range f.hosts {
		u := f.addPrivate(t, "ghcr.io")
		f.seed++
		layer := addLargeImage(t, u.registry, u.repo, "1", f.seed, 8<<20).Layers[0]
		digest := layer.Digest.String()
		slow := u.registry.MustFault(hub.Fault{Kind: hub.Blob, Ref: digest, Do: hub.Slow, Rate: 400 << 10})

		var pull sync.WaitGroup
		pull.Go(func() {
			if _, err := h.machine.Run(h.ctx, "docker pull "+u.name); err != nil {
				t.Errorf("docker pull on %s: %v", h.Name(), err)
			}
		})

		check(t, process.Poll(h.ctx, func(context.Context) error {
			if sent := u.registry.Stats().Blobs[digest].Bytes; sent < 2<<20 {
				return fmt.Errorf("registry sent %d bytes of the layer; want at least 2 MiB", sent)
			}
			return nil
		}))

		_, err := h.machine.Run(h.ctx, script)
		check(t, u.registry.ClearFault(slow))
		pull.Wait()
		check(t, err)
	}
}

// A companyProxy is a mock corporate HTTP proxy. It requires a password and records the requested host names.
type companyProxy struct {
	url       string
	requested sync.Map
}

// startCompanyProxy starts a mock corporate proxy that resolves names using the first host's /etc/hosts.
func (f *proxyFarm) startCompanyProxy(t *testing.T) *companyProxy {
	at := f.addHost(t, "proxy")
	listener, err := at.Listen(t.Context(), "tcp", ":3128")
	check(t, err)
	p := &companyProxy{url: fmt.Sprintf("http://docker:pass-w0rd@%s:3128", at.Addr())}

	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		name, port, _ := net.SplitHostPort(address)
		p.requested.Store(name, true)
		found, _ := f.hosts[0].machine.Run(ctx, "getent hosts "+name)
		ip, _, _ := strings.Cut(found, " ")
		return at.Dial(ctx, network, net.JoinHostPort(ip, port))
	}
	plain := &httputil.ReverseProxy{
		Rewrite:   func(*httputil.ProxyRequest) {},
		Transport: &http.Transport{DialContext: dial},
	}

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Authorization", r.Header.Get("Proxy-Authorization"))
		if _, password, _ := r.BasicAuth(); password != "pass-w0rd" {
			w.WriteHeader(http.StatusProxyAuthRequired)
			return
		}
		if r.Method != http.MethodConnect {
			plain.ServeHTTP(w, r)
			return
		}

		target, err := dial(r.Context(), "tcp", r.Host)
		if err != nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}

		client, _, _ := http.NewResponseController(w).Hijack()
		_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
		go func() { _, _ = io.Copy(target, client); _ = target.Close() }()
		_, _ = io.Copy(client, target)
		_ = client.Close()
	})}

	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
	return p
}

// addUntrusted starts a registry that the hosts can resolve but do not trust. It listens on port 443, or on port 80 if
// cfg.TLS is nil.
func (f *proxyFarm) addUntrusted(t *testing.T, name string, cfg hub.Config) {
	f.seed++
	at := f.addHost(t, fmt.Sprint(name[:4], f.seed))
	address := netip.AddrPortFrom(at.Addr(), 443)
	scheme := "https://"
	if cfg.TLS == nil {
		address = netip.AddrPortFrom(at.Addr(), 80)
		scheme = "http://"
	}

	listener, err := at.Listen(t.Context(), "tcp", address.String())
	check(t, err)
	cfg.RegistryListener = listener
	cfg.AuthListen = hub.Same
	cfg.CDNListen = hub.Same
	cfg.RegistryURL = scheme + name
	cfg.AuthURL = scheme + name
	cfg.CDNURL = scheme + name

	f.registries[name], err = hub.Start(cfg)
	check(t, err)
	t.Cleanup(func() { _ = f.registries[name].Close() })
	f.each(fmt.Sprintf("echo %s %s >>/etc/hosts", at.Addr(), name))
}

// addCompanyRegistries adds four registries, which use basic authentication, plain HTTP, a private CA and mutual TLS
// respectively.
func (f *proxyFarm) addCompanyRegistries(t *testing.T) {
	const ecr = "1234.dkr.ecr.example"
	basic := newAccounts()
	basic.Basic = true
	f.addRegistry(t, ecr, basic, netfarm.OneName(ecr))
	f.addUntrusted(t, "plain.corp", hub.Config{AuthOff: true})
	f.addWithOwnCA(t, "harbor.corp")
	f.addWithOwnCA(t, "mutual.corp")
}

// addWithOwnCA starts a registry with a private CA and installs the CA certificate for Docker and the node.
func (f *proxyFarm) addWithOwnCA(t *testing.T, name string) {
	config, ca, err := hub.SelfSigned(name)
	check(t, err)
	dir := "/etc/docker/certs.d/" + name
	f.each(fmt.Sprintf("mkdir -p %s && echo '%s' | tee %[1]s/ca.crt >/etc/p2pd/%[3]s.crt", dir, ca, name))

	if name == "mutual.corp" {
		config.ClientAuth = tls.RequireAnyClientCert
		f.each("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=docker -keyout " +
			dir + "/client.key -out " + dir + "/client.cert")
	}

	cfg := newAccounts()
	cfg.TLS = config
	f.addUntrusted(t, name, cfg)
}

func TestProxyPreservesCorporateSettings(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	f := newProxyFarm(t, docker29, docker26)
	f.addCompanyRegistries(t)
	company := f.startCompanyProxy(t)
	f.join("upstreams: {1234.dkr.ecr.example: {}, harbor.corp: {ca_file: /etc/p2pd/harbor.corp.crt}, " +
		"mutual.corp: {}, plain.corp: {url: 'http://plain.corp'}, " + mockHub + "}")

	// The first host configures the corporate proxy in daemon.json, and the second in Docker's systemd unit.
	const insecure = `"insecure-registries": ["plain.corp"]`
	const noProxy = ".corp,.internal"
	proxies := fmt.Sprintf(`"proxies": {"http-proxy": %q, "https-proxy": %[1]q, "no-proxy": %q}`, company.url, noProxy)
	f.hosts[0].write("/etc/docker/daemon.json", "{"+insecure+", "+proxies+"}")
	f.hosts[1].write("/etc/docker/daemon.json", "{"+insecure+"}")
	f.hosts[1].run("mkdir /etc/systemd/system/docker.service.d")
	const unit = "/etc/systemd/system/docker.service.d/http-proxy.conf"
	f.hosts[1].write(unit,
		fmt.Sprintf("[Service]\nEnvironment=HTTP_PROXY=%s HTTPS_PROXY=%[1]s \"NO_PROXY=%s\"", company.url, noProxy))
	f.each("systemctl daemon-reload && systemctl restart docker")

	runSteps(t, f.hosts, []step{
		{"setup reports tunneled registries and hides password", func(t *testing.T) {
			for _, h := range f.hosts {
				out := h.run(proxyOn + " 2>&1")
				systemtest.Notef(t, "%s", out)
				if strings.Contains(out, "pass-w0rd") {
					t.Errorf("p2pctl setup leaked the proxy password:\n%s", out)
				}
				h.mustPrint(proxyOn, "0 files changed", "client certificate", "insecure-registries")
				h.logIn("docker.io", "1234.dkr.ecr.example", "harbor.corp", "mutual.corp")
			}
		}},
		{"private images are downloaded once", func(t *testing.T) {
			for _, registry := range []string{"docker.io", "1234.dkr.ecr.example", "harbor.corp"} {
				f.mustDownloadOnce(t, registry)
			}
		}},
		{"pulls and pushes work with all registries", func(t *testing.T) {
			for registry := range f.registries {
				u := f.addPublic(t, registry)
				f.each("docker pull " + u.name)
				if registry != "ghcr.io" { // the hosts are not logged in to ghcr.io
					f.each(fmt.Sprintf("docker tag %s %s/new:1 && docker push %[2]s/new:1", u.name, registry+"/team"))
				}
			}
		}},
		{"corporate proxy is used except for NO_PROXY hosts", func(t *testing.T) {
			for name, want := range map[string]bool{
				"registry-1.docker.io": true,
				"auth.docker.io":       true,
				"harbor.corp":          false,
				"mutual.corp":          false,
				"plain.corp":           false,
				"farm.internal":        false,
			} {
				if _, requested := company.requested.Load(name); requested != want {
					t.Errorf("corporate proxy received a request for %s = %v; want %v", name, requested, want)
				}
			}
		}},
		{"proxy password change does not restart Docker", func(*testing.T) {
			h := f.hosts[1]
			before := h.run(dockerPID)
			h.run("sed -i s/pass-w0rd/wrong/g " + unit + " && systemctl daemon-reload && p2pctl setup docker --proxy")
			h.mustPrint("! docker login -u alice -p secret && test $("+dockerPID+") = "+before, "502")
		}},
		{"undo restores Docker settings", func(*testing.T) {
			h := f.hosts[0]
			h.mustPrint(proxyOn+" --undo >/dev/null && docker info", ":3128", noProxy)
			h.logIn("ghcr.io")
		}},
	})
}

// This test runs the Swarm commands in docs/docker.md, and then checks Compose, pinning and fast start with the proxy.
func TestProxyWorksWithSwarmComposeAndFastStart(t *testing.T) {
	systemtest.OnlyLong(t, coveredInCI)
	t.Parallel()
	compose, err := os.ReadFile(systemtest.Tool("compose/bin/docker-compose"))
	needs.NoError(t, err)
	f := newProxyFarm(t, docker29, docker29, docker26)
	f.join("upstreams: {ghcr.io: {tag_ttl: 1s}}")
	manager := f.hosts[0]

	for _, h := range f.hosts {
		check(t, os.WriteFile(filepath.Join(h.Dir(), "disk/docker-compose"), compose, 0o755))
		h.run(useRunc)
		h.run(`echo '{"features": {"time-namespaces": false}}' >/etc/docker/daemon.json && systemctl restart docker`)
	}

	page := docpage.ReadSection(t, filepath.Join(root, "docs/docker.md"), "Docker Swarm")
	runSteps(t, f.hosts, []step{
		{"rolling proxy setup in running Swarm", func(*testing.T) {
			manager.run("docker swarm init --advertise-addr " + manager.Addr().String())
			token := strings.TrimSpace(manager.run("docker swarm join-token -q worker"))
			for _, h := range f.hosts[1:] {
				h.run(fmt.Sprintf("docker swarm join --token %s %s", token, manager.Addr()))
			}

			drain := page.Next("drain")
			setup := page.Next("--proxy")
			activate := page.Next("active")
			for _, h := range f.hosts {
				manager.until("", strings.ReplaceAll(drain, "NODE", h.Name()))
				h.mustPrint(strings.TrimSpace(setup)+" --yes", "Drain this node first")
				manager.until("", strings.ReplaceAll(activate, "NODE", h.Name()))
			}
			manager.logIn("ghcr.io")
		}},
		{"private stack image is downloaded once", func(t *testing.T) {
			registry := f.registries["ghcr.io"]
			manager.addProbe(registry, "team/web")
			registry.SetReaders("team/web", "alice")
			registry.Reset()

			manager.write("/root/stack.yaml", "services: {web: {image: ghcr.io/team/web, networks: [host], "+
				"deploy: {mode: global}}}\nnetworks: {host: {external: true, name: host}}\nversion: '3.8'")
			manager.run(inHome(page.Next("stack deploy")))
			page.Done()
			for _, h := range f.hosts {
				h.until("ghcr.io/team/web", "docker ps")
			}

			blobs := registry.Stats().Blobs
			if len(blobs) == 0 {
				t.Error("registry received no blob requests; want at least one")
			}
			for digest, blob := range blobs {
				if blob.Gets > 1+blob.Ranges {
					t.Errorf("the registry sent %s %d times; want once", digest, blob.Gets)
				}
			}
			manager.run("docker stack rm web")
		}},
		{"private Compose image is downloaded once", func(t *testing.T) {
			u := f.addPrivate(t, "ghcr.io")
			for _, h := range f.hosts {
				h.logIn("ghcr.io")
				h.write("/root/compose.yaml", "services: {web: {image: "+u.name+"}}")
				h.run("cd /root && /disk/docker-compose pull")
				h.run("p2pctl pulls | grep " + u.repo + " >/root/pulls && ! grep refused /root/pulls")
			}
			u.checkDownloads(t, 1)
		}},
		{"farm credentials allow pinning private tag", func(t *testing.T) {
			f.each("echo secret >/etc/p2pd/password && sed -i 's|tag_ttl: 1s|&, username: alice, " +
				"password_file: /etc/p2pd/password|' /etc/p2pd/p2pd.yaml && systemctl restart p2pd")

			u := f.addPrivate(t, "ghcr.io")
			manager.until("is pinned", "p2pctl pin "+u.name)
			addImage(t, u.registry, u.repo, "1", 1000)

			for _, h := range f.hosts {
				h.mustDenyUnauthorized(u)
				h.mustPrint("docker pull "+u.name, u.Digest.String())
			}
			manager.mustPrint("docker service create --detach --with-registry-auth --name pinned --replicas 0 "+u.name+
				" && docker service inspect pinned", u.Digest.String())
		}},
		{"fast start mounts a private image", func(*testing.T) {
			h := f.hosts[2]
			h.run("docker swarm leave")
			h.run(startContainerd)
			h.run(useDisk)
			h.run("p2pctl setup docker --fast-start")

			probe := h.addProbe(f.registries["ghcr.io"], "team/fast")
			f.registries["ghcr.io"].SetReaders("team/fast", "alice")
			h.until("erofs", "docker rmi --force ghcr.io/team/fast; docker pull ghcr.io/team/fast && "+
				"findmnt --target /var/lib/p2pengine/snapshots/*/fs"+probe)
		}},
	})
}
