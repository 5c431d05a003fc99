//go:build system

package e2e

import (
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// startDocker starts dockerd from the programs directory. The daemon reads the shell's /etc/docker and trusts no CAs by
// default.
func (s *shell) startDocker(programs string) {
	s.t.Helper()
	s.h.UsePrograms(programs)
	dir := s.h.Dir()
	s.run("echo {} >/etc/docker/daemon.json")

	d, err := s.h.Start(s.w.ctx, netfarm.Spec{
		Binds:   s.binds,
		OwnPIDs: true,
		Env:     []string{"SSL_CERT_FILE=/dev/null"},
		Args: []string{
			"dockerd", "--data-root", dir + "/data-root", "--exec-root", dir + "/x", "--pidfile", dir + "/pid",
			"--host", "unix://" + dir + "/d.sock", "--bridge=none", "--iptables=false", "--ip6tables=false",
			"--ip-forward=false",
		},
	})
	if err != nil {
		s.t.Fatal(err)
	}

	s.program("docker", `PATH=$REAL exec docker --host unix://$HOME/d.sock "$@"`)
	s.program("systemctl", fmt.Sprintf("kill -HUP %d", d.PID()))
	s.until("docker version")
}

func TestSetupKeepsCustomCATrustedInDocker29(t *testing.T) {
	t.Parallel()
	programs := systemtest.Tool("docker-29")
	w := newWorld(t, programs+"/dockerd")
	harbor := w.upstream(t, "harbor", hub.Config{}, netfarm.OneName("harbor.test"))
	for i, tag := range []string{"1", "2"} {
		w.image(t, harbor, "team/app", tag,
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(uint64(i), 4096)})
	}

	hosts := w.hosts(t, "h", 1)
	node := w.nodes(t, hosts, "upstreams: {harbor.test: {}}")[0]
	s := newShell(t, w, hosts[0], "docker")
	s.run("PATH=$REAL; mkdir -p docker/certs.d/harbor.test; cp $SSL_CERT_FILE docker/certs.d/harbor.test/ca.crt")
	s.startDocker(programs)

	s.run("p2pctl setup docker --dry-run", `^\+.*"referrers"`)
	s.run("p2pctl setup docker --reload-timeout 3m",
		"^harbor.test +only public images use the farm",
		"^docker.io, ghcr.io and 11 more +only public images use the farm",
		"^changing 17 hosts.toml files in /etc/docker/certs.d$")
	s.run("p2pctl pulls", "^no pulls")
	s.run("docker pull harbor.test/team/app:1")
	s.awaitServed()

	s.run(`PATH=$REAL; sed -i 's/, "referrers"//' /etc/docker/certs.d/ghcr.io/hosts.toml`)
	s.until(`p2pctl doctor --image "" || true`, "^‼ docker +its settings are out of date for ghcr.io$",
		"^‼ docker +harbor.test: only public images use the farm")

	node.Kill()
	s.run("docker pull harbor.test/team/app:2")
}

func TestDoctorAcceptsRegistryAlias(t *testing.T) {
	systemtest.OnlyLong(t, "the tests in internal/admin/doctor cover registry aliases")
	t.Parallel()
	programs := systemtest.Tool("docker-29")
	w := newWorld(t, programs+"/dockerd")
	harbor := w.upstream(t, "harbor", hub.Config{}, netfarm.OneName("harbor.test"))
	w.image(t, harbor, "team/app", "1", images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(1, 4096)})

	hosts := w.hosts(t, "h", 1)
	w.nodes(t, hosts, `upstreams: {own.example: {url: "https://harbor.test"}}`)
	s := newShell(t, w, hosts[0], "docker")
	s.startDocker(programs)

	s.run("p2pctl setup docker --reload-timeout 3m")
	s.run("docker pull localhost:5000/own.example/team/app:1")
	s.until(`p2pctl doctor --image ""`, "pull its images as localhost:5000/own.example/")
}

// If Docker uses the classic image store, setup configures a mirror only for Docker Hub.
func TestSetupMirrorsOnlyDockerHubWithClassicStore(t *testing.T) {
	systemtest.OnlyLong(t, "TestSetupConfiguresAndRestoresDocker covers the classic image store")
	t.Parallel()
	s := newSetupShell(t, "docker", docker26+"/dockerd")
	s.startDocker(docker26)
	s.run("p2pctl setup docker --reload-timeout 3m; cd /etc/docker/certs.d; echo *",
		"^_default docker.io farm.internal farm.internal:5000$", // all but docker.io contain only guards
		"^docker.io +only public images use the farm",
		"and 10 more +all pulls bypass the farm")
}

func TestSetupFailsIfContainerdIgnoresConfigPath(t *testing.T) {
	t.Parallel()
	s := newSetupShell(t, "containerd", containerd2+"/containerd")
	s.h.UsePrograms(containerd2)
	s.startContainerd(`[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "/etc/containerd/certs.d:/etc/docker/certs.d"
`)

	const advice = "specify only one directory or set use_local_image_pull"
	s.until(`p2pctl doctor --engines containerd --image "" || true`, "^× containerd .*"+advice)
	s.run("p2pctl setup containerd --reload true --reload-timeout 1ms || echo exit $?",
		advice+".*the original files were restored", "^exit 1$")

	s.run("PATH=$REAL; sed -i 's|:/etc/docker/certs.d||' /etc/containerd/config.toml")
	s.run("p2pctl setup containerd --reload-timeout 3m", "^docker.io, ghcr.io and 11 more +all pulls use the farm$")
}

// p2pctl status warns about a host whose hosts.toml was overwritten by another program. The node and the setup command
// run with the same arguments and environment as in the Helm chart.
func TestStatusWarnsIfMirrorConfigIsOverwritten(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	hosts := w.hosts(t, "h", 1)
	s := newShell(t, w, hosts[0], "containerd")
	const setup = "p2pctl setup containerd --hosts-dir $HOME/certs.d --mirror 127.0.0.1:5000 --upstreams docker.io"
	const status = "p2pctl status || true"
	const checkNoWarning = `case "$(` + status + `)" in *"not pull through"* | *"bypass the farm"*) exit 1; esac`

	s.run(setup)
	w.nodes(t, hosts, "", engineconfig.HostsDirEnv+"="+s.h.Dir()+"/certs.d")
	s.run(checkNoWarning)

	s.run(`echo 'server = "https://ghcr.io"' >k3s; cp k3s certs.d/ghcr.io/hosts.toml`)
	s.until(status, "notice: pulls from ghcr.io bypass the farm on h1")
	s.run("echo >certs.d/docker.io/hosts.toml")
	s.until(status, "h1.*the engine does not pull through Pullonce")
	s.run("cmp k3s certs.d/ghcr.io/hosts.toml; " + setup)
	s.until(checkNoWarning)
}

// Podman must still download an image's sigstore signature after p2pctl setup. The test cannot check that Podman
// verifies the signature, because Debian's build lacks that feature.
func TestPodmanFetchesSignatureAfterSetup(t *testing.T) {
	t.Parallel()
	s := newPodmanShell(t)
	image := s.w.image(t, s.w.hub, "team/app", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(3, 4096)})
	const payloadType = "application/vnd.dev.cosign.simplesigning.v1+json"
	signature, err := images.Artifact(t.TempDir(), image, "", payloadType, []byte("a payload"))
	if err != nil {
		t.Fatal(err)
	}
	s.w.put(t, s.w.hub, "team/app", "sha256-"+image.Digest.Encoded()+".sig", signature)

	s.run(`PATH=$REAL; cd /etc/containers; mkdir registries.d
echo 'docker: {docker.io/team: {use-sigstore-attachments: true}}' >registries.d/team.yaml
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >policy.json`)

	s.run("p2pctl setup podman --reload-timeout 3m; podman pull docker.io/team/app:1")
	s.awaitServed()
	if s.w.hub.Stats().Blobs[signature.Layers[0].Digest.String()].Bytes == 0 {
		t.Error("upstream sent 0 bytes of the signature; want Podman to download it")
	}
}

// Podman looks for a signature even if its policy needs none, and does not fall back to the registry if that fails. A
// cached unsigned image must remain available during an outage, but only under such a policy (P15).
func TestPodmanPullsUnsignedImageDuringOutage(t *testing.T) {
	t.Parallel()
	s := newPodmanShell(t)
	s.w.image(t, s.w.hub, "team/app", "1", images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(4, 4096)})
	s.run(`PATH=$REAL; cd /etc/containers; mkdir registries.d
echo 'docker: {docker.io/team: {use-sigstore-attachments: true}}' >registries.d/team.yaml
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >policy.json`)

	const pull = "PATH=$REAL; podman pull docker.io/team/app:1 && podman rmi docker.io/team/app:1"
	s.run("p2pctl setup podman --reload-timeout 3m; " + pull)

	s.w.hub.MustFault(hub.Fault{Do: hub.Down})
	s.run(pull)

	s.run(`PATH=$REAL
echo '{"default": [{"type": "sigstoreSigned", "keyPath": "/dev/null"}]}' >/etc/containers/policy.json
podman pull docker.io/team/app:1 2>&1 | tee output; grep -q 'no signature exists' output`)
}
