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

var strictDay = flag.Bool("strict", false, "in TestADay, replace the engines by fast clients that repeat no request")

const (
	// baselineFile marks the previous release: that is the last commit that has changed the file.
	baselineFile = "testdata/previous-release"

	dayLimit   = 45 * time.Minute // a quiet machine needs a few minutes
	dayServers = 4                // the first hosts; the others are agents
	// Only the nodes know the upstream's name. So an engine cannot hide a failure of its node by asking the upstream
	// itself.
	dayUpstream = "upstream.test"
	dayConfig   = "log: {level: debug}\nupstreams: {docker.io: {url: 'https://" + dayUpstream + "', tag_ttl: 1s}}\n"
)

// The first hosts run dockerd, and the others containerd.
var (
	dayDockerds    = testsize.Pick(5, 6)
	dayContainerds = testsize.Pick(1, 2)
)

// TestADay upgrades, downgrades, kills, removes and reinstalls hosts while all running hosts pull and push (P3, P5,
// P8). No pull may fail. A push may fail only while a killed host is still a member. In the end, dockerd must be able
// to pull all acknowledged pushes.
func TestADay(t *testing.T) {
	systemtest.OnlyLong(t, "test/randomday pulls and pushes while hosts fail")
	t.Parallel()
	previous := buildPreviousRelease(t)
	d := newDay(t, previous, dayDockerds+dayContainerds)
	d.phase("all hosts run the previous release", noFailures, func() {
		for _, h := range d.running {
			d.load.start(h)
		}
	})
	d.install("upgrade", d.programs.p2pd)
	d.phase("add a pin and a user", noFailures, d.addPinAndUser)
	d.install("downgrade", previous)
	d.mustHavePinAndUser()
	d.install("upgrade again", d.programs.p2pd)
	d.mustHavePinAndUser()
	killed := d.leader()
	d.phase("kill the leader "+killed.Name(), pushesMayFail, func() { d.kill(killed) })
	removed := d.all[dayServers]
	d.phase("remove "+removed.Name(), noFailures, func() { d.switchOff(removed) })
	reinstalled := d.leader()
	d.phase("reinstall the leader "+reinstalled.Name(), noFailures, func() { d.reinstall(reinstalled) })

	d.load.stop(d.running...)
	if *strictDay { // too many images for dockerd
		for _, p := range d.load.pushes {
			d.must(reinstalled.engine.pull(d.ctx, "farm.internal/"+p.name, p.image.Config.Digest.Hex()))
		}
		return
	}
	d.pullAll(t, d.all[dayDockerds].Host, d.load.pushes) // this host has had no dockerd, so all layers are new to it
	systemtest.Notef(t, "checked all %d acknowledged pushes with a new dockerd", len(d.load.pushes))
}

// A day is a farm with an operator. Its methods end the test when a step of the operator fails.
type day struct {
	*world
	t       *testing.T
	load    *load
	all     []*dayHost
	running []*dayHost
}

// A dayHost is a host with a node and an engine.
type dayHost struct {
	*netfarm.Host
	spec   netfarm.NodeSpec
	node   *netfarm.Node
	id     string // of the node
	engine engine
	off    atomic.Bool // the load has stopped, and the node may have stopped too
}

// newDay starts hosts with idle engines, and on so many of them a node of that program.
func newDay(t *testing.T, program string, nodes int) *day {
	t.Helper()
	w := newWorldFor(t, dayLimit, "dockerd", "docker", "containerd", "ctr")
	clear(w.names)
	w.hub = w.upstream(t, "upstream", hub.Config{}, netfarm.OneName(dayUpstream))
	hosts := w.hosts(t, "h", dayDockerds+dayContainerds)
	d := &day{world: w, t: t, load: newLoad(t, w)}
	for _, h := range hosts {
		d.all = append(d.all,
			&dayHost{Host: h, spec: netfarm.NodeSpec{Program: program, Seeds: hosts, Config: dayConfig}})
	}
	onAll(t, d.all, func(i int, h *dayHost) (err error) {
		switch {
		case *strictDay:
			h.engine = strictEngine(h.Host)
		case i < dayDockerds:
			h.engine, err = dockerEngine(w.ctx, h.Host)
		default:
			h.engine, err = containerdEngine(w.ctx, h.Host)
		}
		return err
	})
	d.switchOn(d.all[0])
	for i, h := range d.all[1:nodes] {
		h.spec.Token = d.token(1+i < dayServers)
	}
	d.switchOn(d.all[1:nodes]...)
	d.awaitHealthy()
	return d
}

// buildPreviousRelease builds p2pd of the previous release and returns its path. Outside a git checkout, it logs a
// warning and returns the present p2pd.
func buildPreviousRelease(t *testing.T) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "git", "log", "-1", "--format=%H", "--", baselineFile).Output()
	commit := strings.TrimSpace(string(out))
	if err != nil || commit == "" {
		t.Logf("WARNING: MIXED RELEASES ARE NOT TESTED. git knows no commit of %s: %v", baselineFile, err)
		return build(t).p2pd
	}
	// With -trimpath, Go's build cache has the packages although the directory is new.
	const script = `git -C ../.. archive "$1" | tar -x -C "$2" &&
		CGO_ENABLED=0 go build -C "$2" -trimpath -buildvcs=false \
			-ldflags '-s -w -X github.com/pullonce/pullonce/internal/support/version.release=previous' ./cmd/p2pd`
	dir := t.TempDir()
	if out, err := exec.CommandContext(t.Context(), "sh", "-c", script, "sh", commit,
		dir).CombinedOutput(); err != nil {
		t.Fatalf("build the previous release: %v: %s", err, out)
	}
	return filepath.Join(dir, "p2pd")
}

func (d *day) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

// phase calls work, waits until the farm is healthy and all hosts have used it, and logs the counts of pulls and
// pushes.
func (d *day) phase(name string, allowed tolerance, work func()) {
	began := time.Now()
	d.load.beginPhase(name, allowed)
	defer func() { systemtest.Notef(d.t, "%-36s %4.0f s  %v", name, time.Since(began).Seconds(), d.load.counts()) }()
	work()
	d.awaitHealthy()
	d.must(d.load.awaitRound())
}

// install gives all hosts another p2pd, one server and one agent at a time.
func (d *day) install(verb, program string) {
	for i := range dayServers {
		name, batch := verb+" "+d.all[i].Name(), []*dayHost{d.all[i]}
		if agent := dayServers + i; agent < len(d.all) {
			name += " and " + d.all[agent].Name()
			batch = append(batch, d.all[agent])
		}
		d.phase(name, noFailures, func() { d.reboot(batch, program) })
	}
}

// addPinAndUser pins a tag. It also adds a user, and lets the load push without a login as before.
func (d *day) addPinAndUser() {
	hash, err := bcrypt.GenerateFromPassword([]byte("a-long-password"), bcrypt.DefaultCost)
	d.must(err)
	for file, text := range map[string]string{
		"permissions": "rules: [{match: farm.internal/*, who: anonymous, allow: [read, write]}]",
		"users":       "alice:" + string(hash),
	} {
		d.must(os.WriteFile(filepath.Join(d.all[0].Dir(), file), []byte(text), 0o600))
	}
	d.operate("user", "permissions", filepath.Join(d.all[0].Dir(), "permissions"))
	d.operate("user", "import", filepath.Join(d.all[0].Dir(), "users"))
	image, err := images.Random(d.t.TempDir(), 6000, 5000)
	d.must(err)
	d.must(image.AddTo(d.hub, "library/pinned", "1"))
	d.operate("pin", "library/pinned:1")
}

func (d *day) mustHavePinAndUser() {
	for _, h := range d.running {
		status, err := h.node.Status(d.ctx)
		d.must(err)
		if len(status.Pins)+status.HiddenPins != 1 {
			d.t.Errorf("%s has the pins %v; want one", h.Name(), status.Pins)
		}
	}
	admin, err := d.leader().Admin()
	d.must(err)
	list, err := admin.Users(d.ctx, 0)
	if err != nil || !slices.Contains(list.Users, "alice") {
		d.t.Errorf("users = %v, %v; want alice", list.Users, err)
	}
}

// reboot reboots hosts at the same time. They come back with that program.
func (d *day) reboot(hosts []*dayHost, program string) {
	d.switchOff(hosts...)
	d.must(d.load.awaitRound())
	for _, h := range hosts {
		h.spec.Program = program
	}
	d.switchOn(hosts...)
	for _, h := range hosts {
		d.load.start(h)
	}
}

// kill makes a host disappear in the middle of its work. When the others have a leader and have worked without the
// host, kill removes its node from the farm.
func (d *day) kill(h *dayHost) {
	d.load.abandon(h)
	d.must(h.Disconnect(d.ctx))
	h.node.Kill()
	d.running = slices.DeleteFunc(d.running, func(other *dayHost) bool { return other == h })
	d.leader()
	d.must(d.load.awaitRound())
	d.operate("node", "rm", h.id)
}

// reinstall replaces the node of a server by one without data. It has the same name, address and configuration.
func (d *day) reinstall(h *dayHost) {
	d.switchOff(h)
	d.must(h.RemoveNodeData())
	h.spec.Token = d.token(true)
	d.switchOn(h)
	d.load.start(h)
	d.must(d.load.awaitRound())
}

// switchOff drains hosts at the same time, while their engines work. Then it stops their load, their nodes and their
// links.
func (d *day) switchOff(hosts ...*dayHost) {
	onAll(d.t, hosts, func(_ int, h *dayHost) error {
		if err := d.p2pctl(h, "node", "drain"); err != nil {
			return err
		}
		d.load.stop(h)
		h.off.Store(true)
		return errors.Join(h.node.Stop(pullTime), h.Disconnect(d.ctx))
	})
	d.running = slices.DeleteFunc(d.running, func(h *dayHost) bool { return slices.Contains(hosts, h) })
}

// knownLeader returns the ID of the catalog's leader as the host's node knows it, or "".
func (h *dayHost) knownLeader(ctx context.Context) string {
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

// switchOn connects hosts and starts their nodes. It does not wait until the nodes have found the farm.
func (d *day) switchOn(hosts ...*dayHost) {
	onAll(d.t, hosts, func(_ int, h *dayHost) (err error) {
		h.off.Store(false)
		if err := h.Reconnect(d.ctx); err != nil {
			return err
		}
		if h.node, err = h.StartNode(d.ctx, h.spec); err != nil {
			return err
		}
		status, err := h.node.Status(d.ctx)
		h.id = status.Self
		return err
	})
	d.running = append(d.running, hosts...)
}

// p2pctl runs p2pctl against the node of a host. It fails unless the exit code is 0. The error has the output, with its
// warnings.
func (d *day) p2pctl(h *dayHost, args ...string) error {
	admin, err := h.Admin()
	if err != nil {
		return err
	}
	out, err := h.Run(d.ctx, netfarm.Spec{
		Args: append([]string{d.programs.p2pctl}, args...),
		Env:  []string{"P2PCTL_ADDRESS=" + admin.Address()},
	})
	if err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}

// operate runs p2pctl on a server.
func (d *day) operate(args ...string) { d.must(d.p2pctl(d.leader(), args...)) }

// token returns the server token, or a new agent token.
func (d *day) token(server bool) string {
	token, err := d.leader().JoinToken(d.ctx, server)
	d.must(err)
	return token
}

// leader waits until the node of a running host leads the catalog, and returns that host.
func (d *day) leader() (leader *dayHost) {
	d.must(process.Poll(d.ctx, func(ctx context.Context) error {
		for _, h := range d.running {
			if h.knownLeader(ctx) == h.id {
				leader = h
				return nil
			}
		}
		return errors.New("no running host leads the catalog")
	}))
	return leader
}

// awaitHealthy waits until the node that started last sees all running hosts, and p2pctl status would end with code 0
// there.
func (d *day) awaitHealthy() {
	ctx, cancel := context.WithTimeout(d.ctx, pullTime)
	defer cancel()
	n := d.running[len(d.running)-1].node
	d.must(n.Poll(ctx, func(context.Context) error {
		status, err := n.Status(d.ctx)
		if err != nil {
			return err
		}
		if status.Degraded {
			return fmt.Errorf("the farm is degraded: %v", status.Warnings)
		}
		status.Members = slices.DeleteFunc(status.Members, func(m adminapi.MemberStatus) bool {
			return m.State == "left"
		})
		return netfarm.CheckFarm(status, len(d.running))
	}))
}
