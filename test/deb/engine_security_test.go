//go:build system

package deb

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	hubAlias      = "registry-1.docker.io"
	hubHostsFile  = "/etc/docker/certs.d/docker.io/hosts.toml"
	dockerRestart = "systemctl reset-failed docker; systemctl restart docker"
)

// runCRI starts the installed containerd. Its socket is on /disk, where the test can reach it.
const runCRI = `
mkdir -p /disk/run /disk/containerd /run/containerd /etc/containerd
mount --bind /disk/run /run/containerd
ln -s /disk/containerd /var/lib/containerd
printf '[Service]\nType=notify\nExecStart=/usr/bin/containerd\n' >/etc/systemd/system/containerd.service
systemctl start containerd`

const installPodman = `set -e
ln -s /host-usr/bin/podman /host-usr/bin/conmon /host-usr/sbin/runc /usr/bin
echo /host-usr/lib/$(uname -m)-linux-gnu >/etc/ld.so.conf.d/zz.conf && ldconfig
mkdir -p /etc/containers /disk/containers
ln -s /disk/containers /var/lib/containers
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/etc/containers/policy.json`

// withStore returns a script that installs and starts Docker with the containerd image store or the classic store.
func withStore(install string, containerdStore bool) string {
	config := fmt.Sprintf(`{"features": {"containerd-snapshotter": %t}}`, containerdStore)
	return fmt.Sprintf("%s\nmkdir /etc/docker\necho '%s' >/etc/docker/daemon.json\n%s", install, config, runDocker)
}

type engineCase struct {
	name    string
	engine  string
	install string
	// farm lists the registries whose pulls go through the farm after p2pctl setup without --proxy.
	farm []string
	// needsRestart indicates that Docker must be restarted before image builds use a newly configured mirror.
	needsRestart bool
	// omitsReason indicates that the engine reports only the status code when the node denies a pull.
	omitsReason bool
	inCI        bool
}

// Running p2pctl setup must not weaken a container engine's TLS verification or change the images that it pulls (P16).
// The test checks this before setup, after setup, while the node is stopped, and after setup is undone.
func TestSetupPreservesEngineSecurity(t *testing.T) {
	t.Parallel()
	onlyHub := []string{"docker.io"}
	all := []string{"docker.io", hubAlias, "ghcr.io"}

	for _, c := range []engineCase{
		{name: "docker29", engine: "docker", install: withStore(docker29, true), farm: all, inCI: true},
		{name: "docker29-classic", engine: "docker", install: withStore(docker29, false), farm: onlyHub, inCI: true},
		{name: "docker26", engine: "docker", install: withStore(docker26, true), farm: onlyHub, omitsReason: true},
		{name: "docker26-classic", engine: "docker", install: withStore(docker26, false), farm: onlyHub},
		{name: "docker20", engine: "docker", install: withStore(docker20, false), farm: onlyHub, needsRestart: true},
		{name: "containerd1.7", engine: "containerd", install: docker26 + runCRI, farm: all},
		{name: "containerd2", engine: "containerd", install: docker29 + runCRI, farm: all},
		{name: "podman", engine: "podman", install: installPodman, farm: all},
	} {
		t.Run(c.name, func(t *testing.T) {
			if !c.inCI {
				systemtest.OnlyLong(t, "Docker 29 runs the same checks")
			}
			t.Parallel()
			e := newAttackedEngine(t, c.engine, c.install)

			setup := "p2pctl setup " + c.engine + " --reload-timeout 3m"
			if c.needsRestart {
				setup += " && { " + dockerRestart + "; }"
			}
			e.checkState(t, "before setup", "true", nil)
			e.checkState(t, "after setup", setup, c.farm)
			e.checkState(t, "node stopped", "systemctl stop p2pd", nil)

			if c.engine == "docker" {
				e.host.run("systemctl start p2pd && " + proxyOn + " --reload-timeout 3m")
				e.checkProxyIntercepts(t)
				e.host.run("! grep " + hubAlias + " /etc/p2pd-proxy/proxy.json") // the entry for docker.io covers it
				e.checkState(t, "proxy", "true", all)
				e.checkProxyKeepsPinsAndBlocks(t, c.omitsReason)
				e.checkState(t, "proxy and node stopped", "systemctl stop p2pd", nil)
				e.host.run("systemctl reset-failed docker; " + proxyOn + " --undo")
			}

			e.checkState(t, "after undo", "p2pctl setup "+c.engine+" --undo", nil)
			e.host.run("! grep -rs :5000 /etc/docker /etc/containerd /etc/containers | grep .")
		})
	}
}

// After an upgrade from Docker 26 to 29, Docker must still verify registry certificates without a second p2pctl setup.
// It must also be able to push images, and to pull cached images with attestations during a registry outage (P15, P16).
func TestSetupSurvivesDockerUpgrade(t *testing.T) {
	systemtest.OnlyLong(t, "TestSetupPreservesEngineSecurity checks the same files with Docker 29")
	t.Parallel()
	e := newAttackedEngine(t, "docker", withStore(docker26, true))
	h := e.host
	registry := e.registries["docker.io"]

	// Setup must configure the local Docker daemon even if DOCKER_HOST points elsewhere.
	h.run("DOCKER_HOST=unix:///missing DOCKER_TLS_VERIFY=1 p2pctl setup docker")
	h.run("systemctl stop docker && ln -sf /docker-29/* /usr/bin && systemctl start docker")
	h.mustPrint("docker info", "Server Version: 29", "io.containerd.snapshotter.v1")

	pushed := e.addPublic(t, "ghcr.io")
	h.run("docker pull " + pushed.name + " && docker tag " + pushed.name + " alice/app && docker push alice/app")
	h.mustPrint("docker pull registry-1.docker.io/alice/app", pushed.Digest.String())

	index := e.addAttested(t, "docker.io")
	h.run("docker pull team/attested:1 && docker rmi team/attested:1")

	outage := registry.MustFault(hub.Fault{Do: hub.Down})
	h.mustPrint("docker pull team/attested:1", index.Digest.String())
	check(t, registry.ClearFault(outage))

	e.checkState(t, "after upgrade", "systemctl restart p2pd", []string{"docker.io"})

	// Without hosts.toml, Docker still uses the farm through daemon.json, but p2pctl doctor prints a warning.
	h.run("rm " + hubHostsFile + " && systemctl restart p2pd")
	e.checkImages(t, []string{"docker.io"})
	h.mustExit(3, `p2pctl doctor --image ""`, "does not verify Docker Hub's certificate")
}

// While the node is stopped, Docker must fall back to the self-signed corporate mirror in registry-mirrors, even though
// p2pctl setup writes a hosts.toml file that overrides that setting (P16).
func TestSetupKeepsExistingMirrorAsFallback(t *testing.T) {
	systemtest.OnlyLong(t, "TestDockerHubConfigPreservesExistingSettings also covers Docker Hub's hosts.toml")
	t.Parallel()
	e := newAttackedEngine(t, "docker", withStore(docker29, true))
	h := e.host
	e.addUntrusted(t, "mirror.corp", hub.Config{AuthOff: true, TLS: e.impostor.untrusted})
	h.write("/etc/docker/daemon.json",
		`{"registry-mirrors": ["https://mirror.corp"], "insecure-registries": ["mirror.corp"]}`)
	h.run(dockerRestart) // Docker may have cached /etc/hosts before the mirror was added

	h.run("systemctl stop p2pd && p2pctl setup docker --mirror 127.0.0.1:5000 --upstreams docker.io")
	e.checkRejectsImpostor(t)

	index := e.addAttested(t, "mirror.corp")
	e.registries["docker.io"].MustFault(hub.Fault{Do: hub.Down})
	h.mustPrint("docker pull team/attested:1", index.Digest.String())
}

// addAttested adds team/attested:1, an image with an attestation, to a registry. Docker 29 calls the referrers API when
// it pulls such an image.
func (f *proxyFarm) addAttested(t *testing.T, registry string) *images.Image {
	t.Helper()
	platform := f.buildImage(t, 4096)
	attestation, err := images.Attestation(t.TempDir(), platform)
	check(t, err)
	index, err := images.Index(platform, attestation)
	check(t, err)

	check(t, index.AddTo(f.registries[registry], "team/attested", "1"))
	return index
}

// An attackedEngine is a container engine whose connections to Docker Hub and ghcr.io can be intercepted by a simulated
// attacker. The engine has credentials for both registries, and its host runs a node.
type attackedEngine struct {
	*proxyFarm
	name     string
	host     *host
	impostor *impostor
}

func newAttackedEngine(t *testing.T, name, install string) *attackedEngine {
	t.Helper()
	f := &proxyFarm{hosts: newHosts(t, "host1"), registries: map[string]*hub.Hub{}}
	e := &attackedEngine{f, name, f.hosts[0], newImpostor(t)}
	e.impostor.addRegistry(t, f, "docker.io", netfarm.DockerHub())
	e.impostor.addRegistry(t, f, "ghcr.io", netfarm.OneName("ghcr.io"))

	e.host.run(install)
	e.host.run("dpkg -i /packages/pullonce_1_*.deb")
	f.join(mockHubConfig)

	if name != "containerd" { // CRI passes the credentials with each pull
		for registry := range f.registries {
			e.host.run(name + " login -u alice -p secret " + registry)
		}
	}
	return e
}

// checkState runs a script, and then checks in a subtest that the engine pulls the correct images and rejects untrusted
// servers. Pulls from the registries in mirrored must go through the farm.
func (e *attackedEngine) checkState(parent *testing.T, name, script string, mirrored []string) {
	parent.Helper()
	e.host.run(script)

	parent.Run(name, func(t *testing.T) {
		e.host.t = t
		defer func() { e.host.t = parent }()

		e.checkImages(t, mirrored)
		e.checkRejectsImpostor(t)
	})
}

// checkImages checks that the engine gets the correct image from each registry when the registries have different
// images under the same repository name and tag.
func (e *attackedEngine) checkImages(t *testing.T, mirrored []string) {
	repo := fmt.Sprint("team/same", e.seed)
	uploads := map[string]upload{}
	for name, registry := range e.registries {
		e.seed++
		uploads[name] = upload{addImage(t, registry, repo, "1", e.seed), name + "/" + repo + ":1", repo, registry}
	}

	alias := e.addPublic(t, "docker.io")
	alias.name = strings.Replace(alias.name, "docker.io", hubAlias, 1)
	uploads[hubAlias] = alias

	for name, u := range uploads {
		id, err := e.pull(u.name)
		check(t, err)
		if !strings.Contains(id, u.Config.Digest.Hex()) && !strings.Contains(id, u.Digest.Hex()) {
			t.Errorf("ID of %s = %q; want %s or %s", u.name, id, u.Config.Digest, u.Digest)
		}
		if slices.Contains(mirrored, name) {
			e.checkUsedFarm(t, name, u)
		}
	}

	if e.name == "docker" {
		base := e.addPublic(t, "docker.io")
		check(t, e.build(base.name))
		if slices.Contains(mirrored, "docker.io") {
			e.checkUsedFarm(t, "docker.io", base)
		}
	}
}

// checkUsedFarm checks that the engine pulled u through the node. It requests u's layer from the node, which must serve
// it without a second download from the registry.
func (e *attackedEngine) checkUsedFarm(t *testing.T, registry string, u upload) {
	t.Helper()
	u.checkDownloads(t, 1)

	e.host.run(fmt.Sprintf("curl -fsS -o /dev/null http://127.0.0.1:5000/v2/%s/%s/blobs/%s",
		registry, u.repo, u.Layers[0].Digest))
	u.checkDownloads(t, 1)
}

// checkProxyIntercepts checks that Docker pulls through the proxy, by pulling a private image and finding it in the
// node's cache. A mirror alone could not cache the image, because Docker sends no credentials to mirrors.
func (e *attackedEngine) checkProxyIntercepts(t *testing.T) {
	u := e.addPrivate(t, "docker.io")
	e.host.run("docker pull " + u.name)

	u.checkDownloads(t, 1)
	e.host.until(u.Layers[0].Digest.Hex(), "find /var/lib/p2pd/ -type f")
}

// checkProxyKeepsPinsAndBlocks checks that a forged certificate does not make the proxy connect Docker directly to the
// registry. An attacker could let those connections through, and Docker would then ignore pins and blocks.
func (e *attackedEngine) checkProxyKeepsPinsAndBlocks(t *testing.T, omitsReason bool) {
	h := e.host
	h.run("mkdir -p /etc/docker/certs.d/ghcr.io") // setup has created this directory for Docker Hub

	for name, registry := range e.registries {
		pinned, blocked := e.addPublic(t, name), e.addPublic(t, name)
		h.run("p2pctl warm --pin " + pinned.name)
		e.seed++
		addImage(t, registry, pinned.repo, "1", e.seed)
		h.run("docker pull " + blocked.name + " && docker rmi " + blocked.name)
		h.run("p2pctl image block --reason vulnerable " + blocked.name + "@" + blocked.Digest.String())

		e.impostor.switchTo(attack{ports: []int{registryPort}})
		out := h.run("! docker pull " + e.addPublic(t, name).name + " 2>&1")
		mayShowMirrorError := name == "docker.io" // Docker tries the mirror before the proxy
		if !mayShowMirrorError && !strings.Contains(out, "registry proxy: tls: failed to verify certificate") {
			t.Errorf("pull of an uncached image printed %q; want the certificate error", out)
		}

		h.mustPrint("docker pull "+pinned.name, pinned.Digest.String())
		out = h.run("! docker pull " + blocked.name + " 2>&1")
		showsOnlyStatus := omitsReason && strings.Contains(out, "403 Forbidden")
		if !strings.Contains(out, "vulnerable") && !showsOnlyStatus {
			t.Errorf("pull of a blocked image printed %q; want the node to deny it", out)
		}
		e.impostor.switchTo(attack{})
	}
}

// checkRejectsImpostor checks that pulls and builds fail without sending any request when an attacker impersonates the
// registry or its token service.
func (e *attackedEngine) checkRejectsImpostor(t *testing.T) {
	for _, a := range []attack{
		{name: "untrusted token service", ports: []int{tokenPort}},
		{name: "untrusted registry", ports: []int{registryPort, tokenPort}},
		{name: "plain HTTP", ports: []int{httpPort, registryPort, tokenPort}, plainHTTP: true},
	} {
		checkRejected := func(operation string, err error) {
			intercepted, requests := e.impostor.switchTo(a)
			if err == nil || intercepted == 0 || len(requests) > 0 {
				t.Errorf("attack with %s: %s returned %v and sent the attacker requests %q over %d connections; "+
					"want an error, at least one connection and no requests",
					a.name, operation, err, requests, intercepted)
			}
		}

		e.impostor.switchTo(a)
		fromHub, fromOther := e.addPublic(t, "docker.io"), e.addPublic(t, "ghcr.io")
		for _, image := range []string{fromHub.name, hubAlias + "/" + fromHub.repo + ":1", fromOther.name} {
			_, err := e.pull(image)
			checkRejected("pull of "+image, err)
		}
		if e.name == "docker" {
			checkRejected("build", e.build(e.addPublic(t, "docker.io").name))
		}
	}
	e.impostor.switchTo(attack{})
}

// pull pulls an image and returns its ID.
func (e *attackedEngine) pull(image string) (string, error) {
	h := e.host
	if e.name == "containerd" {
		socket := filepath.Join(h.Dir(), "disk/run/containerd.sock")
		return netfarm.PullByCRI(h.ctx, socket, netfarm.Credentials{User: "alice", Password: "secret"}, image)
	}
	return h.machine.Run(h.ctx, fmt.Sprintf("%s pull %s >&2 && %[1]s image inspect -f '{{.Id}}' %[2]s", e.name, image))
}

func (e *attackedEngine) build(base string) error {
	script := `printf 'FROM ` + base + `\nCOPY . /x' | docker buildx build -f - /root/empty`
	_, err := e.host.machine.Run(e.host.ctx, script)
	return err
}
