//go:build system

package deb

import (
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/systemtest"
)

// Swarm resolves Docker Hub tags through the mirrors in daemon.json and ignores hosts.toml, even with the containerd
// image store. Setup must therefore write both files (ADR 48).
func TestSwarmUsesPinWithContainerdStore(t *testing.T) {
	systemtest.OnlyLong(t, "the tests of package engineconfig check that setup writes daemon.json")
	t.Parallel()
	f := newProxyFarm(t, docker29)
	f.join("upstreams: {docker.io: {tag_ttl: 1s}}")
	manager := f.hosts[0]
	manager.mustPrint("docker info", "io.containerd.snapshotter.v1")
	manager.run("p2pctl setup docker --yes")
	manager.run("docker swarm init --advertise-addr " + manager.Addr().String())

	u := f.addPublic(t, "docker.io")
	manager.until("is pinned", "p2pctl pin "+u.name+" || true") // a warning sets the exit code to 3
	addImage(t, u.registry, u.repo, "1", 1000)

	create := "docker service create --detach --replicas 0 --name "
	manager.mustPrint(create+"online "+u.name+" && docker service inspect online", u.Digest.String())

	u.registry.MustFault(hub.Fault{Do: hub.Down})
	manager.mustPrint(create+"outage "+u.name+" && docker service inspect outage", u.Digest.String())
}
