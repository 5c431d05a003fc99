//go:build system

package deb

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	publicHub, privateHub   = "public docker.io", "private docker.io"
	publicGHCR, privateGHCR = "public ghcr.io", "private ghcr.io"

	usesFarm     = " is set up to use the farm "
	forAll       = usesFarm + "for images from all mirrored registries"
	forPublic    = usesFarm + "only for public images from all mirrored registries"
	notSetUp     = " is not set up to use the farm"
	bypassNotice = "notice: pulls from ghcr.io bypass the farm on "
)

// The lines in p2pctl status must agree with where each engine's pulls really go.
func TestStatusCoverageMatchesPulls(t *testing.T) {
	systemtest.OnlyLong(t, "the TestSurvey tests cover the same files")
	t.Parallel()

	for _, c := range []struct {
		name, engine, install string
		test                  func(*attackedEngine, *testing.T)
	}{
		{"docker26", "docker", withStore(docker26, false), (*attackedEngine).testClassicCoverage},
		{"docker29", "docker", withStore(docker29, true), (*attackedEngine).testDocker29Coverage},
		{
			"containerd", "containerd", docker26 + " && rm /usr/bin/docker*" + runCRI,
			(*attackedEngine).testContainerdCoverage,
		},
		{
			"containerd2", "containerd", docker29 + " && rm /usr/bin/docker*" + runCRI,
			(*attackedEngine).testReplacedContainerdConfig,
		},
		{"podman", "podman", installPodman, (*attackedEngine).testPodmanCoverage},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			e := newAttackedEngine(t, c.engine, c.install)
			e.host.run("sed -i 's/^upstreams: {/&ghcr.io: {}, /' /etc/p2pd/p2pd.yaml && systemctl restart p2pd")
			c.test(e, t)
		})
	}
}

// checkCoverage checks that the status contains line, and that exactly the given kinds of pulls use the farm.
func (e *attackedEngine) checkCoverage(t *testing.T, line string, throughFarm ...string) {
	t.Helper()
	e.host.mustPrint("p2pctl status || true", ", "+line+".\n")

	for kind, u := range map[string]upload{
		publicHub:   e.addPublic(t, "docker.io"),
		privateHub:  e.addPrivate(t, "docker.io"),
		publicGHCR:  e.addPublic(t, "ghcr.io"),
		privateGHCR: e.addPrivate(t, "ghcr.io"),
	} {
		_, err := e.pull(u.name)
		check(t, err)
		u.checkDownloads(t, 1)

		const listBlobs = "find /var/lib/p2pd/ -type f || true" // files may disappear during the search
		layer := u.Layers[0].Digest.Hex()
		if slices.Contains(throughFarm, kind) {
			e.host.until(layer, listBlobs)
		} else if strings.Contains(e.host.run(listBlobs), layer) {
			t.Errorf("a %s pull used the farm; want a direct pull, because the status reports %q", kind, line)
		}
	}
}

func (e *attackedEngine) testClassicCoverage(t *testing.T) {
	const hubOnly = "Docker" + usesFarm + "only for public Docker Hub images"
	const list = "/etc/docker/pullonce-proxied-registries"
	h := e.host
	e.checkCoverage(t, "Docker"+notSetUp)

	h.run("p2pctl setup docker --reload-timeout 3m")
	e.checkCoverage(t, hubOnly, publicHub)
	h.mustExit(0, "p2pctl status", bypassNotice, "p2pctl doctor")
	h.mustExit(3, `p2pctl doctor --image ""`, "ghcr.io: all pulls bypass the farm", "setup docker --proxy")

	h.run("umask 077 && " + proxyOn + " --reload-timeout 3m")
	e.checkCoverage(t, "Docker"+forAll, publicHub, privateHub, publicGHCR, privateGHCR)
	h.run("! p2pctl status | grep '" + bypassNotice + "'")

	// Setup restores the list of proxied registries without restarting Docker.
	h.mustPrint("rm "+list+" && p2pctl status", "cannot read the settings of Docker")
	h.run(dockerPID + " >/root/pid && " + proxyOn + " && " + dockerPID + " | cmp /root/pid && test -e " + list)

	h.run(proxyOn + " --undo && test ! -e " + list)
	e.checkCoverage(t, hubOnly, publicHub)
}

func (e *attackedEngine) testDocker29Coverage(t *testing.T) {
	e.host.run("p2pctl setup docker --reload-timeout 3m")
	e.checkCoverage(t, "Docker"+forPublic, publicHub, publicGHCR)
}

func (e *attackedEngine) testContainerdCoverage(t *testing.T) {
	const setup = "p2pctl setup containerd --reload-timeout 3m"
	const dir = "/etc/containerd/certs.d"
	h := e.host
	e.checkCoverage(t, "containerd"+notSetUp)

	h.run(setup)
	e.checkCoverage(t, "containerd"+forAll, publicHub, privateHub, publicGHCR, privateGHCR)

	// Setup copies a _default file that was added later, and ignores its mirror, which does not respond.
	h.run("mkdir " + dir + `/_default && echo '[host."https://later.invalid"]' >` + dir + "/_default/hosts.toml")
	h.run(setup + " && grep later.invalid " + dir + "/docker.io/hosts.toml")

	h.run("echo '[host]' >" + dir + "/ghcr.io/hosts.toml")
	e.checkCoverage(t, "containerd"+usesFarm+"only for images from some mirrored registries", publicHub, privateHub)
	h.mustExit(0, "p2pctl status", bypassNotice)

	// Imitate k3s, and run doctor without privileges, as in a pod.
	h.run("chmod 700 " + dir + "/ghcr.io " + dir + "/_default")
	h.mustExit(0, "p2pctl status", "cannot read the settings of containerd")
	h.mustExit(0, "P2PCTL_HOSTS_DIR="+dir+` setpriv --reuid p2pd --regid p2pd --clear-groups p2pctl doctor --image ""`,
		"cannot read all of its settings")
}

// Without config_path, containerd 2.4 reads certs.d only if a setting makes it pull without its transfer service.
func (e *attackedEngine) testReplacedContainerdConfig(t *testing.T) {
	const config, restart = " /etc/containerd/config.toml", " && systemctl restart containerd"
	const setup = "p2pctl setup containerd --reload-timeout 3m"
	// Unlike the real Docker Hub, the mock has a token service at a private address, which containerd would block.
	const replace = "containerd config default | sed '/destination_policy/s/true/false/' >" + config
	all := []string{publicHub, privateHub, publicGHCR, privateGHCR}
	h := e.host
	h.run(setup + " && p2pctl warm --pin " + e.addPublic(t, "docker.io").name)

	h.run(replace + restart)
	e.checkCoverage(t, "containerd"+notSetUp)
	h.mustExit(3, "p2pctl status", "the engine does not pull through Pullonce, so it ignores pins")

	h.run(setup)
	e.checkCoverage(t, "containerd"+forAll, all...)

	h.run(replace + " && sed -i '/use_local_image_pull/s/false/true/'" + config + restart)
	e.checkCoverage(t, "Pullonce cannot read the settings of containerd", all...)
	h.mustExit(0, "p2pctl status")
}

func (e *attackedEngine) testPodmanCoverage(t *testing.T) {
	h := e.host
	e.checkCoverage(t, "Podman"+notSetUp)

	h.run("p2pctl setup podman --reload-timeout 3m")
	e.checkCoverage(t, "Podman"+forPublic, publicHub, publicGHCR)

	const conf, entry = "/etc/containers/registries.conf", "[[registry]]\nprefix = %q\nlocation = %q\nblocked = %t\n"
	const warning = "overrides a block or redirect for quay.io: run sudo p2pctl setup podman"
	const repeatSetup = "p2pctl setup podman --reload-timeout 3m"
	h.run("systemctl stop p2pd-setup.timer p2pd-setup.service") // the timer would end the warning
	h.write(conf, fmt.Sprintf(entry, "quay.io", "quay.io", true))
	h.run("chmod 644 " + conf)
	h.mustExit(3, "p2pctl status", warning)
	h.mustExit(3, `p2pctl doctor --image ""`, "overrides a block or redirect for quay.io", "setup podman")

	h.run(repeatSetup)
	h.mustExit(0, "p2pctl status", "Podman"+forPublic)
	h.mustPrint("! podman pull quay.io/team/app 2>&1", "is blocked")

	// As the runbook explains, setup rejects a redirect of Docker Hub.
	h.write(conf, fmt.Sprintf(entry, "docker.io", "ghcr.io", false))
	h.mustExit(1, repeatSetup, "redirects docker.io")
}
