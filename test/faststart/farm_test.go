//go:build system

package faststart

import (
	"context"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

var seed = flag.Uint64("seed", 2, "seed for generating random layers")

// waitLimit is the timeout for each polled condition. It is generous, so that a busy machine does not cause failures.
const waitLimit = 2 * time.Minute

const pauseImage = "docker.io/library/pause:1"

var alice = netfarm.Credentials{User: "alice", Password: "a-long-password"}

// A farm is a test cluster with one server, which unpacks layers, and one fast start host for each container engine.
type farm struct {
	*netfarm.Farm
	hub         *hub.Hub
	names       map[string]netip.Addr // DNS records for the mock registry
	server      *netfarm.Host
	serverNode  *netfarm.Node
	docker, cri *host       // hosts with fast start enabled
	base        images.Blob // base layer of every image; contains /probe
}

// With fast start, hosts mount layers that a server has unpacked. Containers must see the same files as without fast
// start (P12), private layers must require credentials (P6), and running containers must not depend on p2pd or
// p2pengine.
func TestFastStartEndToEnd(t *testing.T) {
	f := newFarm(t)

	t.Run("random layers match default snapshotter", f.testRandomLayers)
	t.Run("system files match default snapshotter", f.testSystemFiles)
	t.Run("forged image cannot affect other images", f.testForgedImages)
	t.Run("server rejects malicious layers", f.testMaliciousLayers)
	t.Run("private layers require credentials", f.testPrivateLayers)
	t.Run("first pull does not wait for unpacking", f.testFirstPull)
	t.Run("pushed image is mounted", f.testPush)
	t.Run("snapshots are hard-linked to cache", f.testHardLinks)
	t.Run("docker commands", f.testDockerCommands)
	t.Run("inode numbers", f.testInodeNumbers)
	t.Run("copying hard links preserves content", f.testCopyHardLinks)
	t.Run("slow download does not block containers", f.testSlowDownloads)
	t.Run("image removal deletes layers", f.testRemoval)
	t.Run("purge and pull again", f.testPurge)
	t.Run("containers survive daemon crashes", f.testWithoutDaemons)
	t.Run("containers start after power failure", f.testPowerFailure)
	t.Run("warm --engine mounts layers", f.testWarmEngine) // This pins an image, so it must run after testRemoval.
	t.Run("token rotation blocks only forged layers", f.testTokenRotation)
	t.Run("three servers tolerate one failure", f.testThreeServers) // This kills the server, so it must run last.
}

// newFarm starts a farm. It skips the test if a required program is not installed.
func newFarm(t *testing.T) *farm {
	t.Helper()
	docker26 := systemtest.Tool("docker-26")
	containerd2 := systemtest.Tool("containerd-2")
	f := &farm{
		Farm: systemtest.NewFarm(t, "nsenter", "unshare", "runc", docker26+"/dockerd", containerd2+"/containerd"),
	}
	// Close the farm on interrupt so that no engines or mounts leak. The remaining subtests then fail immediately.
	stop := context.AfterFunc(systemtest.Context(t, time.Hour), func() { _ = f.Close() })
	t.Cleanup(func() { stop() })

	probe, err := os.ReadFile(systemtest.Program(t, "./test/faststart/testdata/probe"))
	must(t, err)
	program := file("probe", string(probe))
	program.Mode = 0o755
	f.base = f.layer(t, images.Gzip, program)

	f.startHub(t)
	f.server = f.addHost(t, "server")
	f.serverNode, err = f.server.StartNode(t.Context(), f.nodeSpec(t, ""))
	must(t, err)

	// Make builds fail if BuildKit cannot read a step's changes from the overlayfs upper directory. Otherwise, it
	// would fall back to comparing the whole image after each step, which uses several times as much CPU.
	noFallback := []string{"BUILDKIT_DEBUG_FORCE_OVERLAY_DIFF=true"}
	f.docker = f.newHost(t, "docker", netfarm.EngineSpec{Programs: docker26, DockerEnv: noFallback})
	f.cri = f.newHost(t, "cri", netfarm.EngineSpec{Programs: containerd2, CRI: true})

	var group errgroup.Group
	for _, h := range []*host{f.docker, f.docker.baseline, f.cri, f.cri.baseline} {
		group.Go(func() error { return h.start(t.Context()) })
	}
	must(t, group.Wait())
	f.awaitFarm(t)

	f.unpack(t, pauseImage, f.put(t, pauseImage))
	for _, h := range []*host{f.cri, f.cri.baseline} {
		must(t, h.pull(t.Context(), pauseImage))
	}
	return f
}

func (f *farm) startHub(t *testing.T) {
	t.Helper()
	h := f.addHost(t, "hub")
	var err error
	f.hub, err = h.StartHub(t.Context(), hub.Config{Users: map[string]string{alice.User: alice.Password}},
		netfarm.DockerHub())
	must(t, err)
	f.names = netfarm.DockerHub().At(h)
}

func (f *farm) addHost(t *testing.T, name string) *netfarm.Host {
	t.Helper()
	h, err := f.AddHost(t.Context(), name, netfarm.NetworkLink{})
	must(t, err)
	must(t, h.Resolve(f.names))
	return h
}

func (f *farm) nodeSpec(t *testing.T, token string) netfarm.NodeSpec {
	t.Helper()
	return netfarm.NodeSpec{
		Program: systemtest.Program(t, "./cmd/p2pd"),
		Seeds:   []*netfarm.Host{f.server},
		Token:   token,
		Config:  fmt.Sprintf("upstreams: {docker.io: {auth_realm: %q}}", f.hub.TokenURL()),
	}
}

// awaitFarm waits until all nodes have joined and the server knows that both hosts use fast start. Until then,
// warm-up jobs do not unpack layers.
func (f *farm) awaitFarm(t *testing.T) {
	t.Helper()
	must(t, netfarm.WaitFarm(t.Context(), f.serverNode, f.docker.node, f.cri.node))

	for _, h := range []*host{f.docker, f.cri} {
		own := members(t, h.Host)
		self := own.Members[slices.IndexFunc(own.Members, func(m member.Member) bool { return m.ID == own.Self })]

		eventually(t, func() error {
			// Compare boot IDs, because the server may still have a stale member entry from before the node restarted.
			isAnnounced := func(m member.Member) bool {
				return m.ID == self.ID && m.BootID == self.BootID && m.FastStart
			}
			if !slices.ContainsFunc(members(t, f.server).Members, isAnnounced) {
				return fmt.Errorf("server does not yet list %s as a fast start host", h.Name())
			}
			return nil
		})
	}
}

func members(t *testing.T, h *netfarm.Host) adminapi.MemberList {
	t.Helper()
	admin, err := h.Admin()
	must(t, err)
	list, err := admin.Members(t.Context(), waitLimit)
	must(t, err)
	return list
}

// eachEngine runs test as a parallel subtest on each fast start host.
func (f *farm) eachEngine(t *testing.T, test func(*testing.T, *host)) {
	t.Helper()
	for _, h := range []*host{f.docker, f.cri} {
		t.Run(h.Name(), func(t *testing.T) {
			t.Parallel()
			test(t, h)
		})
	}
}

// layer builds a layer that contains the given tar entries in order.
func (f *farm) layer(t *testing.T, compression images.Compression, entries ...entry) images.Blob {
	t.Helper()
	return f.buildLayer(t, compression, images.Layer{Write: archiveOf(entries)})
}

func (f *farm) buildLayer(t *testing.T, compression images.Compression, layer images.Layer) images.Blob {
	t.Helper()
	image, err := images.Build(t.Context(), f.Dir(),
		images.Spec{Compression: compression, Layers: []images.Layer{layer}})
	must(t, err)
	return image.Layers[0]
}

// textLayer returns a layer whose only file is /text.
func (f *farm) textLayer(t *testing.T, text string) images.Blob {
	t.Helper()
	return f.layer(t, images.Gzip, file("text", text))
}

// image builds an image that consists of the base layer followed by the given layers.
func (f *farm) image(t *testing.T, layers ...images.Blob) *images.Image {
	t.Helper()
	image, err := images.Assemble(f.Dir(), images.Spec{Cmd: []string{"/probe"}},
		append([]images.Blob{f.base}, layers...))
	must(t, err)
	return image
}

// put builds an image and adds it to the mock registry. The name must have the form docker.io/REPOSITORY:TAG.
func (f *farm) put(t *testing.T, name string, layers ...images.Blob) *images.Image {
	t.Helper()
	image := f.image(t, layers...)
	repo, tag, _ := strings.Cut(strings.TrimPrefix(name, "docker.io/"), ":")
	must(t, image.AddTo(f.hub, repo, tag))
	return image
}

func (f *farm) p2pctl(t *testing.T, h *netfarm.Host, args ...string) string {
	t.Helper()
	out, err := h.Run(t.Context(), netfarm.Spec{
		Args: append([]string{systemtest.Program(t, "./cmd/p2pctl")}, args...),
		Env:  []string{"P2PCTL_ADDRESS=unix://" + h.AdminSocket()},
	})
	if err != nil {
		t.Fatalf("p2pctl failed: %v\n%s", err, out)
	}
	return out
}

// unpack preloads an image on the server and waits until the server has unpacked all of its layers.
func (f *farm) unpack(t *testing.T, name string, image *images.Image) {
	t.Helper()
	f.warm(t, name)
	f.awaitUnpacked(t, image.Layers...)
}

// warm preloads an image on the server only.
func (f *farm) warm(t *testing.T, name string) {
	t.Helper()
	f.p2pctl(t, f.server, "warm", name, "--hosts", "role=server", "--wait", "100%")
}

func (f *farm) awaitUnpacked(t *testing.T, layers ...images.Blob) {
	t.Helper()
	for _, layer := range layers {
		if outcome := f.awaitOutcome(t, layer); !strings.Contains(outcome, "layer unpacked") {
			t.Fatalf("server logged %q; want \"layer unpacked\"", outcome)
		}
	}
}

// awaitOutcome waits until the server has unpacked or rejected a layer, and returns the corresponding log line.
func (f *farm) awaitOutcome(t *testing.T, layer images.Blob) (line string) {
	t.Helper()
	eventually(t, func() error {
		if line = f.outcome(layer); line == "" {
			return fmt.Errorf("server has not yet unpacked or rejected layer %s", layer.Digest)
		}
		return nil
	})
	return line
}

// outcome returns the last server log line that reports the result of unpacking layer, or "" if there is none.
func (f *farm) outcome(layer images.Blob) (last string) {
	for line := range strings.Lines(readLogs(f.server, "p2pd")) {
		isOutcome := strings.Contains(line, "layer unpacked") || strings.Contains(line, "layer not unpacked")
		if isOutcome && strings.Contains(line, layer.Digest.String()) {
			last = line
		}
	}
	return last
}

// readLogs returns the concatenated logs from every run of program on h.
func readLogs(h *netfarm.Host, program string) string {
	var all strings.Builder
	logs, _ := filepath.Glob(filepath.Join(h.Dir(), program+".*.log"))
	for _, log := range logs {
		text, _ := os.ReadFile(log)
		all.Write(text)
	}
	return all.String()
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// eventually waits until check returns nil.
func eventually(t *testing.T, check func() error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitLimit)
	defer cancel()
	must(t, process.Poll(ctx, func(context.Context) error { return check() }))
}

// without returns the elements of all that are not in old.
func without(all, old []string) []string {
	return slices.DeleteFunc(all, func(s string) bool { return slices.Contains(old, s) })
}
