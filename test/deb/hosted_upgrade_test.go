//go:build system

package deb

import (
	"os/exec"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// plainHTTPRelease is the last release whose guide told operators to allow plain HTTP for hosted images.
const plainHTTPRelease = "1400d53d"

// formerGuide creates the files from that guide.
const formerGuide = `set -e
echo '127.0.0.1 farm.internal' >>/etc/hosts
mkdir -p /etc/docker/certs.d/farm.internal:5000
echo 'server = "http://farm.internal:5000"' >/etc/docker/certs.d/farm.internal:5000/hosts.toml
cat >/etc/containers/registries.conf.d/farm.conf <<'END'
[[registry]]
location = "farm.internal:5000"
insecure = true

[[registry]]
prefix = "farm.internal"
location = "farm.internal:5000"
insecure = true
END`

// buildPackageOf builds a commit's package, and returns its path on the hosts.
func buildPackageOf(t *testing.T, commit string) string {
	t.Helper()
	check(t, makePackages()) // this empties the directory

	const script = `git -C "$1" archive "$2" | tar -x -C "$3" && make -C "$3" package BIN="$4/$2" PACKAGE_VERSION=0`
	out, err := exec.CommandContext(t.Context(), "sh", "-c", script, "sh", root, commit, t.TempDir(), packages).
		CombinedOutput()
	if err != nil {
		t.Fatalf("build the package of %s, which needs a clone with the full history: %v\n%s", commit, err, out)
	}
	return "/packages/" + commit + "/pullonce_0_*.deb"
}

// A host that followed the former guide keeps working after an upgrade, and the upgrade step ends its leak (P16).
func TestUpgradeReportsPlainHTTPSettings(t *testing.T) {
	systemtest.OnlyLong(t, "TestHostedSetupOverridesInsecureEntries covers the same files")
	t.Parallel()
	e := newHostedHost(t, buildPackageOf(t, plainHTTPRelease))
	h := e.host
	e.join("")
	h.run(formerGuide)
	e.checkPushAndPull(t)

	stop := e.divertDNS(t)
	h.run("cp /etc/hosts /root/hosts && cp /root/hosts.template /etc/hosts")
	if _, requests := e.attempt(podmanLogin); len(requests) == 0 {
		t.Error("the former settings sent the impostor no request; want the leak that the upgrade step ends")
	}
	h.run("cp /root/hosts /etc/hosts")

	h.run("dpkg -i /packages/pullonce_1_*.deb")
	e.checkPushAndPull(t)
	h.mustExit(3, "p2pctl status", "Docker can send passwords for farm.internal:5000 in plain HTTP")
	h.run("p2pctl setup docker --reload-timeout 3m")
	h.mustExit(3, "p2pctl status", "podman can send passwords for farm.internal in plain HTTP", "--hosted")
	h.mustExit(3, `p2pctl doctor --image ""`, "podman can send passwords for farm.internal in plain HTTP")

	h.run("p2pctl setup --hosted && systemctl restart p2pd")
	e.checkPushAndPull(t)
	h.run("p2pctl backup /root/backups")
	h.mustExit(0, "p2pctl status", "All is well")

	e.reboot() // cloud-init removes the operator's own line too
	e.checkPushAndPull(t)
	h.run("cp /root/hosts.template /etc/hosts")
	if _, requests := e.attempt(podmanLogin); len(requests) > 0 {
		t.Errorf("Podman sent the impostor %q after the upgrade step; want no requests", requests)
	}
	stop()

	h.run("dpkg --purge pullonce && ! grep -rs 'localhost:5000\\|127.0.0.1:5000' /etc/docker /etc/containers")
}
