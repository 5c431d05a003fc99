//go:build system

package e2e

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

var strictClients = flag.Bool("strict", false,
	"in the tests under load, replace the container engines with fast clients that never retry")

const (
	// baselineFile contains the tag or commit of the previous release.
	baselineFile = "testdata/previous-release"

	maintenanceTimeout = 45 * time.Minute // the test takes a few minutes on an idle machine
	numServers         = 4                // the first numServers hosts are servers, and the rest are agents
	// Only the nodes are configured with the upstream's hostname, so an engine cannot mask a node failure by falling
	// back to the upstream.
	hiddenUpstream = "upstream.test"
	managedConfig  = "log: {level: debug}\nupstreams: {docker.io: {url: 'https://" + hiddenUpstream +
		"', tag_ttl: 1s}}\n"
)

// The first numDockerds hosts run dockerd, and the remaining hosts run containerd.
var (
	numDockerds    = testsize.Pick(5, 6)
	numContainerds = testsize.Pick(1, 2)
)

// Pulls must always succeed while hosts are upgraded, downgraded, killed, removed and reinstalled (P3, P5, P8). Pushes
// may fail only between the crash of a host and its removal from the farm. Afterwards, dockerd must be able to pull
// every image that was pushed successfully.
func TestMaintenanceUnderLoad(t *testing.T) {
	systemtest.OnlyLong(t, "test/randomday covers pulls and pushes during host failures")
	t.Parallel()
	previous := buildPreviousRelease(t)
	f := newManagedFarm(t, previous, numDockerds+numContainerds)

	f.phase("all hosts run the previous release", noFailures, func() {
		for _, h := range f.running {
			f.load.start(h)
		}
	})

	f.install("upgrade", f.programs.p2pd)
	f.phase("add a pin and a user", noFailures, f.addPinAndUser)

	f.install("downgrade", previous)
	f.checkPinAndUser()

	f.install("upgrade again", f.programs.p2pd)
	f.checkPinAndUser()

	killed := f.leader()
	f.phase("kill the leader "+killed.Name(), pushesMayFail, func() { f.kill(killed) })

	removed := f.all[numServers]
	f.phase("remove "+removed.Name(), noFailures, func() { f.stopHosts(removed) })

	reinstalled := f.leader()
	f.phase("reinstall the leader "+reinstalled.Name(), noFailures, func() { f.reinstall(reinstalled) })

	f.load.stop(f.running...)
	if *strictClients { // with -strict, there are too many pushed images to verify with dockerd
		for _, p := range f.load.pushes {
			f.must(reinstalled.engine.pull(f.ctx, "farm.internal/"+p.name, p.image.Config.Digest.Hex()))
		}
		return
	}

	// This host has not run dockerd before, so the new daemon has to download every layer.
	f.pullAll(t, f.all[numDockerds].Host, f.load.pushes)
	systemtest.Notef(t, "checked all %d acknowledged pushes with a new dockerd", len(f.load.pushes))
}

// A managedFarm is a farm with helpers for maintenance operations. Its methods stop the test if an operation fails.
type managedFarm struct {
	*world
	t       *testing.T
	load    *load
	all     []*managedHost
	running []*managedHost
}

// A managedHost is a host with a node and an engine.
type managedHost struct {
	*netfarm.Host
	spec   netfarm.NodeSpec
	node   *netfarm.Node
	id     string // node ID
	engine engine
	off    atomic.Bool // set during shutdown, after the load stops and before the node stops
}

// newManagedFarm starts hosts with idle engines, then starts the given number of nodes using the p2pd binary program.
func newManagedFarm(t *testing.T, program string, nodes int) *managedFarm {
	t.Helper()
	w := newWorldWithTimeout(t, maintenanceTimeout, "dockerd", "docker", "containerd", "ctr")
	clear(w.names)
	w.hub = w.upstream(t, "upstream", hub.Config{}, netfarm.OneName(hiddenUpstream))

	hosts := w.hosts(t, "h", numDockerds+numContainerds)
	f := &managedFarm{world: w, t: t, load: newLoad(t, w)}
	for _, h := range hosts {
		f.all = append(f.all,
			&managedHost{Host: h, spec: netfarm.NodeSpec{Program: program, Seeds: hosts, Config: managedConfig}})
	}

	onAll(t, f.all, func(i int, h *managedHost) (err error) {
		switch {
		case *strictClients:
			h.engine = strictEngine(h.Host)
		case i < numDockerds:
			h.engine, err = dockerEngine(w.ctx, h.Host)
		default:
			h.engine, err = containerdEngine(w.ctx, h.Host)
		}
		return err
	})

	f.startHosts(f.all[0])
	for i, h := range f.all[1:nodes] {
		h.spec.Token = f.token(1+i < numServers)
	}
	f.startHosts(f.all[1:nodes]...)
	f.awaitHealthy()
	return f
}

// buildPreviousRelease builds the previous release of p2pd and returns its path. If Git does not have that release,
// the test fails under make test-long, and is skipped otherwise.
func buildPreviousRelease(t *testing.T) string {
	t.Helper()
	baseline, err := os.ReadFile(baselineFile)
	must(t, err)
	commit := strings.TrimSpace(string(baseline))
	if err := exec.CommandContext(t.Context(), "git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		stop := testsize.Pick(t.Skipf, t.Fatalf)
		stop("cannot build the previous release, because Git does not have %s (%v); "+
			"use a clone with the full history and all tags", commit, err)
	}

	// The -trimpath flag lets Go reuse its build cache even though the source directory is new.
	const script = `git -C ../.. archive "$1" | tar -x -C "$2" &&
		CGO_ENABLED=0 go build -C "$2" -trimpath -buildvcs=false \
			-ldflags '-s -w -X github.com/pullonce/pullonce/internal/support/version.release=previous' ./cmd/p2pd`
	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "sh", "-c", script, "sh", commit, dir).CombinedOutput()
	if err != nil {
		t.Fatalf("build the previous release: %v: %s", err, out)
	}
	return filepath.Join(dir, "p2pd")
}

func (f *managedFarm) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// phase calls work, then waits until the farm is healthy and every host has completed a round of pulls and pushes. It
// logs the operation counts.
func (f *managedFarm) phase(name string, allowed tolerance, work func()) {
	began := time.Now()
	f.load.beginPhase(name, allowed)
	defer func() { systemtest.Notef(f.t, "%-36s %4.0f s  %v", name, time.Since(began).Seconds(), f.load.counts()) }()

	work()
	f.awaitHealthy()
	f.must(f.load.awaitRound())
}

// install performs a rolling update to the given p2pd binary, restarting one server and one agent at a time.
func (f *managedFarm) install(verb, program string) {
	for i := range numServers {
		name := verb + " " + f.all[i].Name()
		batch := []*managedHost{f.all[i]}
		if agent := numServers + i; agent < len(f.all) {
			name += " and " + f.all[agent].Name()
			batch = append(batch, f.all[agent])
		}
		f.phase(name, noFailures, func() { f.reboot(batch, program) })
	}
}

// addPinAndUser pins a tag and adds a user. It allows anonymous pushes so that the background load can continue.
func (f *managedFarm) addPinAndUser() {
	hash, err := bcrypt.GenerateFromPassword([]byte("a-long-password"), bcrypt.DefaultCost)
	f.must(err)
	for file, text := range map[string]string{
		"permissions": "rules: [{match: farm.internal/*, who: anonymous, allow: [read, write]}]",
		"users":       "alice:" + string(hash),
	} {
		f.must(os.WriteFile(filepath.Join(f.all[0].Dir(), file), []byte(text), 0o600))
	}
	f.runOnLeader("user", "permissions", filepath.Join(f.all[0].Dir(), "permissions"))
	f.runOnLeader("user", "import", filepath.Join(f.all[0].Dir(), "users"))

	image, err := images.Random(f.t.TempDir(), 6000, 5000)
	f.must(err)
	f.must(image.AddTo(f.hub, "library/pinned", "1"))
	f.runOnLeader("pin", "library/pinned:1")
}

func (f *managedFarm) checkPinAndUser() {
	for _, h := range f.running {
		status, err := h.node.Status(f.ctx)
		f.must(err)
		if len(status.Pins)+status.HiddenPins != 1 {
			f.t.Errorf("status on %s lists pins %v and hides %d more; want 1 pin in total",
				h.Name(), status.Pins, status.HiddenPins)
		}
	}

	admin, err := f.leader().Admin()
	f.must(err)
	list, err := admin.Users(f.ctx, 0)
	if err != nil || !slices.Contains(list.Users, "alice") {
		f.t.Errorf("Users() = %v, %v; want a list containing alice", list.Users, err)
	}
}

// reboot shuts down the hosts concurrently and restarts them with the given p2pd binary.
func (f *managedFarm) reboot(hosts []*managedHost, program string) {
	f.stopHosts(hosts...)
	f.must(f.load.awaitRound())

	for _, h := range hosts {
		h.spec.Program = program
	}
	f.startHosts(hosts...)
	for _, h := range hosts {
		f.load.start(h)
	}
}

// kill simulates a crash of h under load. Once the remaining hosts have a leader and have completed a round of pulls
// and pushes, it removes h's node from the farm.
func (f *managedFarm) kill(h *managedHost) {
	f.load.abandon(h)
	f.must(h.Disconnect(f.ctx))
	h.node.Kill()
	f.running = slices.DeleteFunc(f.running, func(other *managedHost) bool { return other == h })

	f.leader()
	f.must(f.load.awaitRound())
	f.runOnLeader("node", "rm", h.id)
}

// reinstall restarts a server with an empty data directory, keeping its name, address and configuration.
func (f *managedFarm) reinstall(h *managedHost) {
	f.stopHosts(h)
	f.must(h.RemoveNodeData())
	h.spec.Token = f.token(true)
	f.startHosts(h)
	f.load.start(h)
	f.must(f.load.awaitRound())
}

// stopHosts drains the hosts concurrently while they are under load. It then stops the load and the nodes, and
// disconnects the hosts from the network.
func (f *managedFarm) stopHosts(hosts ...*managedHost) {
	onAll(f.t, hosts, func(_ int, h *managedHost) error {
		if err := f.p2pctl(h, "node", "drain"); err != nil {
			return err
		}
		f.load.stop(h)
		h.off.Store(true)
		return errors.Join(h.node.Stop(pullTime), h.Disconnect(f.ctx))
	})
	f.running = slices.DeleteFunc(f.running, func(h *managedHost) bool { return slices.Contains(hosts, h) })
}

// knownLeader returns the catalog leader ID that the host's node reports, or "" if it is unknown.
func (h *managedHost) knownLeader(ctx context.Context) string {
	admin, err := h.Admin()
	if err != nil {
		return ""
	}
	s, err := admin.Node(ctx, 0)
	if err != nil || s.Catalog == nil {
		return ""
	}
	return s.Catalog.Leader
}

// startHosts connects the hosts to the network and starts their nodes. It does not wait for them to join the farm.
func (f *managedFarm) startHosts(hosts ...*managedHost) {
	onAll(f.t, hosts, func(_ int, h *managedHost) (err error) {
		h.off.Store(false)
		if err := h.Reconnect(f.ctx); err != nil {
			return err
		}
		if h.node, err = h.StartNode(f.ctx, h.spec); err != nil {
			return err
		}

		status, err := h.node.Status(f.ctx)
		h.id = status.Self
		return err
	})
	f.running = append(f.running, hosts...)
}

// p2pctl runs p2pctl against the node on h. If the exit code is not 0, it returns an error that includes the output.
func (f *managedFarm) p2pctl(h *managedHost, args ...string) error {
	admin, err := h.Admin()
	if err != nil {
		return err
	}

	out, err := h.Run(f.ctx, netfarm.Spec{
		Args: append([]string{f.programs.p2pctl}, args...),
		Env:  []string{"P2PCTL_ADDRESS=" + admin.Address()},
	})
	if err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}

// runOnLeader runs p2pctl on the catalog leader and stops the test if the command fails.
func (f *managedFarm) runOnLeader(args ...string) { f.must(f.p2pctl(f.leader(), args...)) }

// token returns the server join token if server is true, or a new agent token otherwise.
func (f *managedFarm) token(server bool) string {
	token, err := f.leader().JoinToken(f.ctx, server)
	f.must(err)
	return token
}

// leader waits until one of the running hosts is the catalog leader, and returns that host.
func (f *managedFarm) leader() (leader *managedHost) {
	f.must(process.Poll(f.ctx, func(ctx context.Context) error {
		for _, h := range f.running {
			if h.knownLeader(ctx) == h.id {
				leader = h
				return nil
			}
		}
		return errors.New("none of the running hosts is the catalog leader")
	}))
	return leader
}

// awaitHealthy waits until the most recently started node lists all running hosts and reports a healthy farm.
func (f *managedFarm) awaitHealthy() {
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()

	n := f.running[len(f.running)-1].node
	f.must(n.Poll(ctx, func(context.Context) error {
		status, err := n.Status(f.ctx)
		if err != nil {
			return err
		}
		if status.Degraded {
			return fmt.Errorf("the farm is degraded: %v", status.Warnings)
		}

		status.Members = slices.DeleteFunc(status.Members, func(m adminapi.MemberStatus) bool {
			return m.State == "left"
		})
		return netfarm.CheckFarm(status, len(f.running))
	}))
}
