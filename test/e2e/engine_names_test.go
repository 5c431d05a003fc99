//go:build system

package e2e

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// A namesFarm has one host for each type of image store. The last host runs containerd.
type namesFarm struct {
	*engineFarm
	quay *hub.Hub
}

// p2pengine follows pins and protects running images under every name in the guides, and uses the host's platform (P7).
//
// This test does not run in parallel, because the load of other tests can make its five engines exceed p2pengine's
// timeout.
func TestEngineNamesAndPlatforms(t *testing.T) {
	systemtest.OnlyLong(t, "the tests of p2pengine and the farm tests cover the names")
	docker29 := systemtest.Tool("docker-29")
	w := newWorldWithTimeout(t, 2*testLimit,
		"podman", containerd2+"/containerd", docker26+"/dockerd", docker29+"/dockerd")
	quay := w.upstream(t, "quay", hub.Config{}, netfarm.OneName("quay.io"))
	w.names["farm.internal"] = netip.MustParseAddr("127.0.0.1")

	containerdStore := maps.Clone(dockerMirror)
	containerdStore["features"] = map[string]bool{"containerd-snapshotter": true}
	withOldRunc := maps.Clone(dockerMirror)
	withOldRunc["features"] = map[string]bool{"time-namespaces": false}
	const settings = "hosted: {retention: [{match: old/*, keep_digests: 1, keep_pulled_within: 0s}]}\n"
	f := newEngineFarmWith(t, w, settings, []string{hubUpstream},
		dockerHost(docker26, dockerMirror), dockerHost(docker26, containerdStore), dockerHost(docker29, withOldRunc),
		podmanHost, containerdHost(containerd2, map[string]string{
			"docker.io":          hubToml,
			"farm.internal:5000": `server = "http://farm.internal:5000"`,
		}))

	for name, check := range map[string]func(namesFarm){
		"aliases":     namesFarm.checkAliases,
		"retention":   namesFarm.checkRetention,
		"platform":    namesFarm.checkForeignPlatform,
		"mislabelled": namesFarm.checkMislabelledImage,
	} {
		t.Run(name, func(t *testing.T) {
			defer func(parent *testing.T) { f.t = parent }(f.t)
			f.t = t
			check(namesFarm{f, quay})
		})
	}
}

// push stores an image in the farm under a hosted name.
func (f namesFarm) push(name string, image *images.Image) {
	f.put(f.t, f.hub, "team/source", "1", image)
	f.must(errorOf(f.leader().Run(f.ctx, netfarm.Spec{Args: []string{
		f.programs.crane, "copy", "127.0.0.1:5000/team/source@" + image.Digest.String(), "127.0.0.1:5000/" + name,
	}})))
}

// onEach calls do for all hosts concurrently, and reports the error of each.
func (f namesFarm) onEach(do func(int, *engineHost) error) {
	f.t.Helper()
	onAll(f.t, f.hosts, func(i int, h *engineHost) error {
		if err := do(i, h); err != nil {
			f.t.Errorf("%s: %v", h.Name(), err)
		}
		return nil
	})
}

// wantStarts checks that each name starts the given image on every host.
func (f namesFarm) wantStarts(want *images.Image, names ...string) {
	f.t.Helper()
	for _, name := range names {
		f.onEach(func(_ int, h *engineHost) error {
			id, err := h.replace(name)
			if err := verifyImage(want, id, err); err != nil {
				return fmt.Errorf("run %s: %w", name, err)
			}
			return nil
		})
	}
}

// multiPlatform returns an index with a runnable image for this host, and an image for s390x that has no program. The
// result has the index's digest and the runnable image's configuration, as verifyImage expects.
func (f namesFarm) multiPlatform(seed uint64) (index, want *images.Image) {
	native := *f.newVersion(seed)
	foreign, err := images.Build(f.ctx, filepath.Join(f.farm.Dir(), "images"), images.Spec{
		Layers:   images.RandomLayers(seed+1000, 4096),
		Platform: v1.Platform{OS: "linux", Architecture: "s390x"},
	})
	f.must(err)
	index, err = images.Index(&native, foreign)
	f.must(err)

	want = new(native)
	want.Digest = index.Digest
	return index, want
}

func (f namesFarm) checkAliases() {
	const hosted, onQuay, onHub = "farm.internal/app:stable", "quay.io/team/app:stable", "docker.io/library/app:stable"
	aliases := map[string][]string{
		hosted: {"farm.internal:5000/app:stable"},
		onQuay: {"127.0.0.1:5000/quay.io/team/app:stable", "farm.internal:5000/quay.io/team/app:stable"},
		onHub:  {"127.0.0.1:5000/app:stable", "127.0.0.1:5000/docker.io/library/app:stable"},
	}

	old, next := map[string]*images.Image{}, map[string]*images.Image{}
	for i, name := range []string{hosted, onQuay, onHub} {
		old[name] = f.newVersion(uint64(10 + i))
		next[name] = f.newVersion(uint64(20 + i))
	}
	for tag, version := range map[string]map[string]*images.Image{"1": old, "2": next} {
		f.push("farm.internal/app:"+tag, version[hosted])
		f.put(f.t, f.quay, "team/app", tag, version[onQuay])
		f.put(f.t, f.hub, "library/app", tag, version[onHub])
	}

	for name, names := range aliases {
		f.runOnLeader("pin", name+"@"+old[name].Digest.String())
		for _, alias := range names {
			f.onEach(func(_ int, h *engineHost) error { return h.pullImage(alias) })
		}
	}

	const hubAlias, unrelated = "registry-1.docker.io/library/app:stable", "registry.lan:5000/library/app:stable"
	f.onEach(func(_ int, h *engineHost) error { return h.tagImage(aliases[onHub][0], hubAlias) })
	f.onEach(func(_ int, h *engineHost) error { return h.tagImage(aliases[onQuay][0], unrelated) })
	aliases[onHub] = append(aliases[onHub], hubAlias)

	for name := range aliases {
		f.runOnLeader("warm", name+"@"+next[name].Digest.String(), "--engine", "--pin", "--wait", "100%")
	}
	for name, names := range aliases {
		f.wantStarts(next[name], names...)
	}
	f.wantStarts(old[onQuay], unrelated)

	f.runOnLeader("rollback", hosted)
	f.wantStarts(old[hosted], aliases[hosted]...)

	// This name may belong to another farm. It does not move, but it is reported, and so are its containers.
	const shared = "registry.lan:5000/" + hosted
	f.onEach(func(_ int, h *engineHost) error { return h.tagImage(aliases[hosted][0], shared) })
	err := f.p2pctl(f.leader(), "rollback", hosted)
	if text := fmt.Sprint(err); !strings.Contains(text, "exit status 3") || !strings.Contains(text, shared) {
		f.t.Errorf("rollback = %v; want exit code 3 and a warning about %s", err, shared)
	}
	f.wantStarts(old[hosted], shared)
	f.awaitRunning(hosted, slices.Repeat([]*images.Image{old[hosted]}, len(f.hosts))...)
}

// checkRetention runs a different multi-platform image on each host, so that each report is needed.
func (f namesFarm) checkRetention() {
	var running []string
	for i, h := range f.hosts {
		name := fmt.Sprintf("old/app%d:stable", i)
		index, _ := f.multiPlatform(uint64(30 + i))
		f.push("farm.internal/"+name, index)
		f.must(h.pullImage("farm.internal:5000/" + name))
		f.must(errorOf(h.replace("farm.internal:5000/" + name)))

		f.push("farm.internal/"+name, f.newVersion(0))
		running = append(running, index.Digest.String())
	}

	admin, err := f.leader().Admin()
	f.must(err)
	ctx, cancel := context.WithTimeout(f.ctx, 6*p2pengineapi.MaxWait)
	defer cancel()
	f.must(process.Poll(ctx, func(context.Context) error {
		r, err := admin.CollectGarbage(f.ctx, true)
		if err != nil {
			return err
		}
		for i, d := range running {
			if !slices.ContainsFunc(r.Retention.Decisions, func(k imageapi.Decision) bool {
				return k.Name.Digest.String() == d && k.Reason == "is warm or running"
			}) {
				return fmt.Errorf("retention does not protect the index that runs on %s", f.hosts[i].Name())
			}
		}
		return nil
	}))
}

func (f namesFarm) checkForeignPlatform() {
	const name = "docker.io/team/multi:stable"
	index, want := f.multiPlatform(40)
	f.put(f.t, f.hub, "team/multi", "stable", index)
	for _, h := range f.hosts[:len(f.hosts)-1] {
		f.must(h.pullImage(name, "--platform", "linux/s390x"))
	}

	f.runOnLeader("warm", name, "--engine", "--pin", "--wait", "100%")
	f.wantStarts(want, name)

	// The tag must not move back after a normal pull. The second command waits for a round of p2pengine.
	f.onEach(func(_ int, h *engineHost) error { return h.pullImage(name) })
	f.runOnLeader("warm", name, "--engine", "--pin", "--wait", "100%")
	f.wantStarts(want, name)
}

// checkMislabelledImage warms an image that runs on this host although its configuration has another architecture.
func (f namesFarm) checkMislabelledImage() {
	const name = "docker.io/team/mislabelled:stable"
	program := systemtest.Program(f.t, "./test/kube/testdata/pause")
	image := f.image(f.t, f.hub, "team/mislabelled", "", images.Spec{
		Cmd:      []string{program},
		Layers:   []images.Layer{{Files: []string{program}}},
		Platform: v1.Platform{OS: "linux", Architecture: "s390x"},
	})
	image.Platform = &v1.Platform{OS: "linux", Architecture: runtime.GOARCH}
	index, err := images.Index(image)
	f.must(err)
	f.put(f.t, f.hub, "team/mislabelled", "stable", index)

	f.runOnLeader("warm", name, "--engine", "--pin", "--wait", "100%")
	image = new(*image)
	image.Digest = index.Digest
	f.wantStarts(image, name)
}

// Docker 26 with the containerd store does not list an image whose base layer it has in another compression. Such a tag
// must follow a deployment, and also a rollback after its container has crashed (P7).
func TestEngineMovesTagThatDocker26Hides(t *testing.T) {
	systemtest.OnlyLong(t, "the tests of p2pengine cover hidden tags")
	t.Parallel()
	w := newWorld(t, docker26+"/dockerd")
	w.names["farm.internal"] = netip.MustParseAddr("127.0.0.1")
	containerdStore := maps.Clone(dockerMirror)
	containerdStore["features"] = map[string]bool{"containerd-snapshotter": true}
	f := namesFarm{engineFarm: newEngineFarm(t, w, []string{hubUpstream}, dockerHost(docker26, containerdStore))}
	h := f.hosts[0]

	program := systemtest.Program(t, "./test/kube/testdata/pause")
	base, err := images.Build(f.ctx, filepath.Join(f.farm.Dir(), "images"),
		images.Spec{Compression: images.Gzip, Layers: []images.Layer{{Files: []string{program}}}})
	f.must(err)
	f.push("farm.internal/base:1", base)
	f.must(h.pullImage("farm.internal:5000/base:1"))

	const name, alias = "farm.internal/web:stable", "farm.internal:5000/web:stable"
	good, faulty := f.newVersion(1), f.newVersion(2)
	f.push(name, good)
	f.push("farm.internal/web:2", faulty)
	f.runOnLeader("pin", name+"@"+good.Digest.String())
	f.must(h.pullImage(alias))
	f.wantStarts(good, alias)
	if list, err := h.listImages(); err != nil || strings.Contains(list, "/web") {
		t.Fatalf("docker images = %q, %v; want it to omit %s", list, err, alias)
	}

	f.runOnLeader("warm", name+"@"+faulty.Digest.String(), "--engine", "--pin", "--wait", "100%")
	f.wantStarts(faulty, alias)

	if _, err := h.replace("missing"); err == nil { // removes the container, and starts none
		t.Fatal("starting a missing image succeeded; want an error")
	}
	f.runOnLeader("rollback", name)
	f.wantStarts(good, alias)
}
