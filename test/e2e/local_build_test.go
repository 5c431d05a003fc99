//go:build system

package e2e

import (
	"context"
	"crypto/rand"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const builtTag = "docker.io/team/web:stable"

// A buildFarm has one host for each type of image store. The first host runs Podman. All hosts except the last, which
// runs containerd, are builders.
type buildFarm struct {
	*engineFarm
	builders []builder
}

// A builder is a host that builds images with the given command, and inspects them with cli.
type builder struct {
	*engineHost
	build, cli []string
}

// p2pengine moves a tag once for each deployment. Afterwards, it keeps a local build, even across restarts, but
// corrects a pull that would undo a rollback (P7).
func TestP2pengineKeepsBuildAndCorrectsPull(t *testing.T) {
	systemtest.OnlyLong(t, "the tests of p2pengine and the farm tests cover local builds")
	t.Parallel()
	f := newBuildFarm(t)
	pinned, faulty := f.newVersion(1), f.newVersion(2)
	deploy := func(image *images.Image) {
		f.runOnLeader("warm", builtTag+"@"+image.Digest.String(), "--engine", "--pin", "--wait", "100%")
	}

	f.awaitRound()
	for _, image := range []*images.Image{pinned, faulty} {
		f.put(t, f.hub, "team/web", "stable", image)
		deploy(image)
	}
	f.runOnLeader("rollback", builtTag, "--wait", "100%")

	builds := f.build()
	f.wantBuilds("a build", builds)
	f.wantTagNotices()

	f.restartNodes(func(h *engineHost) error {
		h.p2pengine.Kill()
		return nil
	})
	onAll(t, f.hosts, func(_ int, h *engineHost) error { return f.startP2pengine(h) })
	f.wantBuilds("a restart", builds)

	pulled := map[string]string{}              // image IDs by host
	f.restartNodes(func(h *engineHost) error { // without its node, an engine falls back to the registry
		if err := h.pullImage(builtTag); err != nil {
			return err
		}
		id, err := h.replace(builtTag)
		pulled[h.Name()] = id
		return verifyImage(faulty, id, err)
	})
	f.wantStarts("a direct pull", pinned)

	f.wantBuilds("a build that follows a pull", f.build())

	dockers := f.builders[1:] // on Podman, p2pengine cannot distinguish this from a pull
	onAll(t, dockers, func(_ int, b builder) error { return b.tagImage(pulled[b.Name()], builtTag) })
	f.wantBuilds("tagging the pulled image manually", f.imageIDs())

	deploy(pinned)
	f.wantStarts("a repeated deployment", pinned)
}

func newBuildFarm(t *testing.T) buildFarm {
	docker29, buildx := systemtest.Tool("docker-29"), systemtest.Tool("buildx/docker-buildx")
	w := newWorldWithTimeout(t, 2*testLimit,
		"dockerd", "podman", containerd2+"/containerd", docker26+"/dockerd", docker29+"/dockerd", buildx)

	containerdStore := maps.Clone(dockerMirror)
	containerdStore["features"] = map[string]bool{"containerd-snapshotter": true}
	withOldRunc := maps.Clone(dockerMirror)
	withOldRunc["features"] = map[string]bool{"time-namespaces": false}
	f := buildFarm{engineFarm: newEngineFarm(t, w, []string{hubUpstream},
		podmanHost, dockerHost("", dockerMirror), dockerHost(docker26, dockerMirror),
		dockerHost(docker26, containerdStore), dockerHost(docker29, withOldRunc),
		containerdHost(containerd2, anyRegistry))}

	for i, h := range f.hosts[:len(f.hosts)-1] {
		socket := "unix://" + h.flags[1]
		b := builder{engineHost: h, cli: []string{h.DockerCLI(), "--host", socket}}
		switch i {
		case 0:
			b.cli = []string{"podman", "--url", socket}
			b.build = slices.Concat(b.cli, []string{"build"})
		case 1: // the legacy builder
			b.build = slices.Concat(b.cli, []string{"build"})
		default:
			b.build = []string{"env", "DOCKER_HOST=" + socket, "DOCKER_CONFIG=" + t.TempDir(), buildx, "build"}
		}
		f.builders = append(f.builders, b)
	}
	return f
}

// build builds a new image as builtTag on each builder, and returns the image IDs.
func (f buildFarm) build() []string {
	dir := f.t.TempDir()
	f.must(os.WriteFile(filepath.Join(dir, "Dockerfile"), []byte("FROM scratch\nCOPY file /\n"), 0o644))
	f.must(os.WriteFile(filepath.Join(dir, "file"), []byte(rand.Text()), 0o644))

	onAll(f.t, f.builders, func(_ int, b builder) error {
		return errorOf(b.Run(f.ctx, netfarm.Spec{Args: slices.Concat(b.build, []string{"--tag", builtTag, dir})}))
	})
	return f.imageIDs()
}

func (f buildFarm) imageIDs() []string {
	ids := make([]string, len(f.builders))
	onAll(f.t, f.builders, func(i int, b builder) (err error) {
		inspect := []string{"image", "inspect", "--format", "{{.Id}}", builtTag}
		ids[i], err = b.Run(f.ctx, netfarm.Spec{Args: slices.Concat(b.cli, inspect)})
		return err
	})
	return ids
}

// restartNodes restarts each node in turn, and calls whileStopped in between.
func (f buildFarm) restartNodes(whileStopped func(*engineHost) error) {
	for _, h := range f.hosts {
		f.must(h.node.Stop(pullTime))
		f.must(whileStopped(h))

		var err error
		h.node, err = h.StartNode(f.ctx, h.spec)
		f.must(err)
		f.awaitHealthy()
	}
}

// awaitRound waits until p2pengine has examined the tags on every host. An unrelated warm-up job has this effect.
func (f buildFarm) awaitRound() {
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()
	f.must(process.Poll(ctx, func(context.Context) error { // p2pengine may still be reconnecting to its node
		return f.p2pctl(f.leader(), "warm", "library/pause:1", "--engine", "--wait", "100%")
	}))
}

func (f buildFarm) wantBuilds(event string, want []string) {
	f.t.Helper()
	f.awaitRound()
	if got := f.imageIDs(); !slices.Equal(got, want) {
		f.t.Errorf("image IDs after %s = %q; want the local images %q", event, got, want)
	}
}

func (f buildFarm) wantStarts(event string, want *images.Image) {
	f.t.Helper()
	f.awaitRound()
	onAll(f.t, f.hosts, func(_ int, h *engineHost) error {
		if err := h.deploy(builtTag, want); err != nil {
			f.t.Errorf("after %s: %v", event, err)
		}
		return nil
	})
}

// wantTagNotices checks that the farm's status reports a tag that differs from its pin.
func (f buildFarm) wantTagNotices() {
	f.t.Helper()
	status, err := f.leader().node.Status(f.ctx)
	f.must(err)
	if !slices.ContainsFunc(status.Warnings, func(w adminapi.Warning) bool { return w.Kind == adminapi.WarnTag }) {
		f.t.Errorf("warnings = %v; want one about the tag", status.Warnings)
	}
}
