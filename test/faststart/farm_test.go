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

var seed = flag.Uint64("seed", 2, "of the random layers")

// waitLimit bounds each wait for a condition. Only a broken program reaches it, however busy the machine is.
const waitLimit = 2 * time.Minute

const pauseImage = "docker.io/library/pause:1"

var alice = netfarm.Credentials{User: "alice", Password: "a-long-password"}

// A farm has one server, which unpacks, and a host for each engine.
type farm struct {
	*netfarm.Farm
	hub         *hub.Hub
	names       map[string]netip.Addr // of the hub
	server      *netfarm.Host
	serverNode  *netfarm.Node
	docker, cri *host       // with fast start
	base        images.Blob // the lowest layer of all images, with /probe
}

// Hosts mount the layers that a server has unpacked. Containers see the same files (P12), private layers stay private
// (P6), and nothing depends on a daemon.
func TestFastStart(t *testing.T) {
	f := newFarm(t)
	t.Run("random layers give the same files", f.testRandomLayers)
	t.Run("real trees give the same files", f.testRealTrees)
	t.Run("a forged image cannot change another", f.testForgedImages)
	t.Run("hostile layers are left to the engine", f.testHostileLayers)
	t.Run("a private layer needs a login for its repository", f.testPrivateLayers)
	t.Run("the first pull does not wait for the server", f.testFirstPull)
	t.Run("a pushed image is mounted", f.testPush)
	t.Run("a layer is written once", f.testHardLinks)
	t.Run("Docker's other commands work", f.testDockerCommands)
	t.Run("inode numbers are unique, and have 32 bits in Docker", f.testInodeNumbers)
	t.Run("cp, export, commit and volumes keep hard links apart", f.testCopies)
	t.Run("a slow download stops no other container", f.testSlowDownloads)
	t.Run("removed images leave nothing", f.testRemoval)
	t.Run("a purge leaves nothing, and pulls work afterwards", f.testPurge)
	t.Run("containers and pulls need no daemon", f.testWithoutDaemons)
	t.Run("containers start after a power cut", f.testPowerCut)
	t.Run("warm --engine mounts", f.testWarmEngine) // after the removal, because the engines keep that image
	t.Run("new tokens stop no container, and only forged layers", f.testNewTokens)
	t.Run("hosts that are servers mount, also when a third has failed", f.testThreeServers) // it ends the first server
}

// newFarm returns a running farm. It skips the test when a program is not installed.
func newFarm(t *testing.T) *farm {
	t.Helper()
	docker26, containerd2 := systemtest.Tool("docker-26"), systemtest.Tool("containerd-2")
	f := &farm{
		Farm: systemtest.NewFarm(t, "nsenter", "unshare", "runc", docker26+"/dockerd", containerd2+"/containerd"),
	}
	// An interrupt must not leave engines and mounts behind. With the farm closed, all tests fail at once.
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
	// A build then fails if BuildKit cannot read a step's changes from the upper directory. Its fallback compares the
	// whole image after each step, which takes several times the CPU.
	noFallback := []string{"BUILDKIT_DEBUG_FORCE_OVERLAY_DIFF=true"}
	f.docker = f.newHost(t, "docker", netfarm.EngineSpec{Programs: docker26, DockerEnv: noFallback})
	f.cri = f.newHost(t, "cri", netfarm.EngineSpec{Programs: containerd2, CRI: true})
	var group errgroup.Group
	for _, h := range []*host{f.docker, f.docker.ordinary, f.cri, f.cri.ordinary} {
		group.Go(func() error { return h.start(t.Context()) })
	}
	must(t, group.Wait())
	f.awaitFarm(t)
	f.unpack(t, pauseImage, f.put(t, pauseImage))
	for _, h := range []*host{f.cri, f.cri.ordinary} {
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

// awaitFarm waits until the farm is whole, and the server knows that both hosts use fast start. Before that, a warm-up
// job unpacks nothing.
func (f *farm) awaitFarm(t *testing.T) {
	t.Helper()
	must(t, netfarm.WaitFarm(t.Context(), f.serverNode, f.docker.node, f.cri.node))
	for _, h := range []*host{f.docker, f.cri} {
		own := members(t, h.Host)
		self := own.Members[slices.IndexFunc(own.Members, func(m member.Member) bool { return m.ID == own.Self })]
		eventually(t, func() error {
			// After a restart, the server may still have the entry of the node's last run.
			isAnnounced := func(m member.Member) bool {
				return m.ID == self.ID && m.BootID == self.BootID && m.FastStart
			}
			if !slices.ContainsFunc(members(t, f.server).Members, isAnnounced) {
				return fmt.Errorf("the server does not know that %s uses fast start", h.Name())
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

// eachEngine runs a test on the two hosts with fast start at the same time.
func (f *farm) eachEngine(t *testing.T, test func(*testing.T, *host)) {
	t.Helper()
	for _, h := range []*host{f.docker, f.cri} {
		t.Run(h.Name(), func(t *testing.T) {
			t.Parallel()
			test(t, h)
		})
	}
}

// layer returns a layer with the entries in this order.
func (f *farm) layer(t *testing.T, packing images.Compression, entries ...entry) images.Blob {
	t.Helper()
	return f.pack(t, packing, images.Layer{Write: archiveOf(entries)})
}

func (f *farm) pack(t *testing.T, packing images.Compression, layer images.Layer) images.Blob {
	t.Helper()
	image, err := images.Build(t.Context(), f.Dir(), images.Spec{Compression: packing, Layers: []images.Layer{layer}})
	must(t, err)
	return image.Layers[0]
}

// textLayer returns a layer whose only file is /text.
func (f *farm) textLayer(t *testing.T, text string) images.Blob {
	t.Helper()
	return f.layer(t, images.Gzip, file("text", text))
}

// image returns an image with the layers on top of the base layer.
func (f *farm) image(t *testing.T, layers ...images.Blob) *images.Image {
	t.Helper()
	image, err := images.Assemble(f.Dir(), images.Spec{Cmd: []string{"/probe"}},
		append([]images.Blob{f.base}, layers...))
	must(t, err)
	return image
}

// put adds an image to the hub. Its name has the form docker.io/REPOSITORY:TAG.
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
		t.Fatalf("%v\n%s", err, out)
	}
	return out
}

// unpack warms an image, and waits until the server has unpacked all of its layers.
func (f *farm) unpack(t *testing.T, name string, image *images.Image) {
	t.Helper()
	f.warm(t, name)
	f.awaitUnpacked(t, image.Layers...)
}

// warm warms an image on the server only.
func (f *farm) warm(t *testing.T, name string) {
	t.Helper()
	f.p2pctl(t, f.server, "warm", name, "--hosts", "role=server", "--wait", "100%")
}

func (f *farm) awaitUnpacked(t *testing.T, layers ...images.Blob) {
	t.Helper()
	for _, layer := range layers {
		if outcome := f.awaitOutcome(t, layer); !strings.Contains(outcome, "layer unpacked") {
			t.Fatalf("the server logs %q; want an unpacked layer", outcome)
		}
	}
}

// awaitOutcome waits until the server has unpacked or refused a layer, and returns that line of its log.
func (f *farm) awaitOutcome(t *testing.T, layer images.Blob) (line string) {
	t.Helper()
	eventually(t, func() error {
		if line = f.outcome(layer); line == "" {
			return fmt.Errorf("the server has neither unpacked nor refused %s", layer.Digest)
		}
		return nil
	})
	return line
}

// outcome returns the server's last log line about the unpacking of a layer, or "".
func (f *farm) outcome(layer images.Blob) (last string) {
	for line := range strings.Lines(logOf(f.server, "p2pd")) {
		isOutcome := strings.Contains(line, "layer unpacked") || strings.Contains(line, "layer not unpacked")
		if isOutcome && strings.Contains(line, layer.Digest.String()) {
			last = line
		}
	}
	return last
}

// logOf returns the logs of all runs of a program.
func logOf(h *netfarm.Host, program string) string {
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
