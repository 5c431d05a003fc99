//go:build system

package e2e

import (
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	webRepo  = "team/web"
	webImage = "docker.io/" + webRepo + ":stable"

	hubUpstream = "docker.io: {auth_realm: '" + tokenRealm + "'}"
)

// After a rollout or rollback as described in docs/rollouts.md, every new container must run the pinned digest (P7),
// even while Docker Hub is down (P3). Each layer must be downloaded from Docker Hub only once (P1). The test uses a
// private image for which no engine has credentials.
func TestRolloutAndRollbackUsePinnedDigest(t *testing.T) {
	systemtest.OnlyLong(t, "TestWarmLoadsPrivateImagesIntoAllEngines covers warming, and the farm tests cover pins")
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "docker-compose", containerd2+"/containerd", docker26+"/dockerd")
	f := newEngineFarm(t, w, []string{hubUpstream},
		dockerHost("", dockerMirror), dockerHost("", dockerMirror), dockerHost(docker26, dockerMirror),
		containerdHost(containerd2, anyRegistry))
	w.hub.SetReaders(webRepo, farmUser.User)
	f.runRolloutGuide(f.hosts[0])

	v1 := f.newVersion(1)
	v2 := f.newVersion(2)
	v3 := f.newVersion(3)
	publish := func(image *images.Image) { w.put(t, w.hub, webRepo, "stable", image) }

	publish(v1)
	f.runOnLeader("warm", webImage, "--engine", "--pin", "--wait", "100%")
	f.deploy(webImage, v1, f.hosts...)

	// Preload version 2 into the engines. A container that is recreated before the pin changes still runs version 1.
	publish(v2)
	f.runOnLeader("warm", webImage, "--engine", "--parallel", "2", "--wait", "100%")
	f.deploy(webImage, v1, f.hosts[2:]...)

	f.runOnLeader("warm", webImage, "--engine", "--pin", "--wait", "100%")
	publish(v3)
	f.deploy(webImage, v2, f.hosts[:2]...)
	f.awaitRunning(webImage, v2, v2, v1, v1)

	f.must(w.hub.Close())
	f.deploy(webImage, v2, f.hosts[2:]...)
	f.awaitRunning(webImage, v2, v2, v2, v2)

	// Remove version 1 from two engines, so that the rollback has to pull it again.
	for _, h := range f.hosts[2:] {
		f.must(h.removeImage("docker.io/" + webRepo + "@" + v1.Digest.String()))
	}
	f.runOnLeader("rollback", webImage)
	f.deploy(webImage, v1, f.hosts...)
	f.awaitRunning(webImage, v1, v1, v1, v1)

	for image, copies := range map[*images.Image]int64{v1: 1, v2: 1, v3: 0} {
		layer := image.Layers[1]
		if got := w.hub.Stats().Blobs[layer.Digest.String()].Bytes; got != copies*layer.Size {
			t.Errorf("Docker Hub sent %d bytes for a %d-byte layer; want %d copies", got, layer.Size, copies)
		}
	}
}
