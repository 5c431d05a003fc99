package randomday

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A fault is a temporary failure that the test injects. The checks use its hosts and effect to determine which errors
// and extra downloads are acceptable.
type fault struct {
	description string
	hosts       []*testfarm.Node
	effect      effect
	begin, end  func()
}

// An effect classifies how a fault affects its hosts.
type effect int

const (
	down            effect = iota // the node is not running
	offline                       // the host cannot reach its peers or the upstream
	degraded                      // the node can reach the upstream, but transfers with peers may fail
	corruptUpstream               // all hosts are healthy, but one upstream response is corrupt
	uplinkFailure                 // the host can reach its peers, but one registry is slow or unreachable
	outage                        // all hosts are healthy, but one registry is unavailable
	busy                          // the host's disk is slow, which must not cause failed pulls or extra downloads
	corruptPartial                // all hosts are healthy, but some hold a corrupt partial download
)

// chooseFaults randomly selects the faults for one round of the test. It permanently destroys at most one host, because
// a push is acknowledged once it has two replicas and may not survive the loss of two disks.
func (d *day) chooseFaults(e *episode) []fault {
	switch d.random.IntN(12) {
	case 0:
		return []fault{d.blackout()}
	case 1, 2:
		return []fault{d.busyDisks()}
	}

	kinds := []func(*testfarm.Node) fault{
		d.kill, d.cutPower, d.restart, d.bitRot, d.disconnect, d.partition, d.slowNetwork, d.slowDisk, d.hungDisk,
		d.fullDisk,
	}
	// The first fault targets a server half of the time, because server failures have the most impact.
	first := pick(d, pick(d, [][]*testfarm.Node{d.Servers(), d.Agents()}))
	replace := func(n *testfarm.Node) fault {
		e.replaced = n
		d.hasLostServer = d.hasLostServer || n.IsServer()
		return d.replace(n)
	}

	faults := []fault{pick(d, append(kinds, replace, replace))(first)}
	if d.random.IntN(3) == 0 {
		faults = append(faults, pick(d, kinds)(pick(d, d.Others(first))))
	}

	switch d.random.IntN(6) {
	case 0:
		faults = append(faults, d.corruptDownload(e))
	case 1:
		faults = append(faults, d.failingUpstream(e))
	case 2, 3:
		owner := d.Owner(oci.MustDigest(pick(d, e.image.Layers).Digest.String()))
		faults = append(faults, d.badUplink(pick(d, []*testfarm.Node{owner, pick(d, d.Servers())}), e.image.registry))
	case 4:
		if layer := e.image.Layers[0]; layer.Size > mib {
			faults = append(faults, d.leaveCorruptPartials(e.image, layer))
		}
	}

	return faults
}

func onHost(n *testfarm.Node, what string, effect effect, begin, end func()) fault {
	role := "agent"
	if n.IsServer() {
		role = "server"
	}
	return fault{fmt.Sprintf("%s %s %s", role, n.Name(), what), []*testfarm.Node{n}, effect, begin, end}
}

func (d *day) kill(n *testfarm.Node) fault {
	return onHost(n, "is killed", down, func() { d.Kill(n) }, n.Start)
}

func (d *day) cutPower(n *testfarm.Node) fault {
	return onHost(n, "loses power", down, func() { d.CutPower(n) }, n.Start)
}

func (d *day) restart(n *testfarm.Node) fault {
	return onHost(n, "restarts", down, n.Restart, func() {})
}

func (d *day) replace(n *testfarm.Node) fault {
	keepsAddress := d.random.IntN(2) == 0
	return onHost(n, "is permanently lost", down, func() { d.CutPower(n) }, func() {
		host := n.Host
		if !keepsAddress {
			host = d.AddHost()
		}

		fresh := d.Replace(n, host, func(c *node.Config) {
			d.secondUpstream.Mirror(c)
			c.Store.MaxBytes = n.Config.Store.MaxBytes
		})
		d.note("%s replaces %s", fresh.Name(), n.Name())
	})
}

func (d *day) blackout() fault {
	all := slices.Clone(d.Nodes)
	order := d.random.Perm(len(all))
	return fault{"all hosts lose power", all, down, func() { d.CutPower(all...) }, func() {
		for _, i := range order {
			all[i].Start()
		}
	}}
}

func (d *day) disconnect(n *testfarm.Node) fault {
	return onHost(n, "is disconnected", offline, n.Host.Disconnect, n.Host.Reconnect)
}

// partition separates a host and up to three agents from the other hosts. Both sides still reach the upstream.
func (d *day) partition(n *testfarm.Node) fault {
	side := []*testfarm.Node{n}
	for range d.random.IntN(4) {
		if agent := pick(d, d.Agents()); !slices.Contains(side, agent) {
			side = append(side, agent)
		}
	}

	var names []string
	for _, member := range side {
		names = append(names, member.Name())
	}

	cut := func() {
		for _, a := range side {
			for _, b := range d.Others(side...) {
				d.Network.Partition(a.Host, b.Host)
			}
		}
	}
	return fault{"network partition isolates " + strings.Join(names, ", "), side, degraded, cut, d.Network.Heal}
}

func (d *day) slowNetwork(n *testfarm.Node) fault {
	slow := simnet.NetworkLink{Up: 625_000, Down: 625_000, Delay: simnet.LAN().Delay}
	return onHost(n, "is throttled to 5 Mbit/s", degraded, func() { n.Host.SetNetworkLink(slow) }, func() {
		n.Host.SetNetworkLink(simnet.LAN())
	})
}

func (d *day) slowDisk(n *testfarm.Node) fault {
	return onHost(n, "has a slow disk (0.5 MiB/s)", degraded, func() { n.Disk.Limit(mib / 2) }, n.Disk.Repair)
}

func (d *day) hungDisk(n *testfarm.Node) fault {
	return onHost(n, "has a hung disk", degraded, n.Disk.Freeze, n.Disk.Repair)
}

// busyDisks slows down all hosts' disks simultaneously, as container engines do during a deployment.
func (d *day) busyDisks() fault {
	all := slices.Clone(d.Nodes)
	duration := d.randomDuration(25 * time.Second)

	what := "stall"
	slowDown := (*baddisk.Disk).Freeze
	switch d.random.IntN(3) {
	case 0:
		const delay = 2500 * time.Millisecond
		what = "take 2.5s per fsync"
		slowDown = func(disk *baddisk.Disk) { disk.DelaySyncs(delay) }
	case 1:
		what = "are throttled to 0.5 MiB/s"
		slowDown = func(disk *baddisk.Disk) { disk.Limit(mib / 2) }
	}

	repair := sync.OnceFunc(func() {
		for _, n := range all {
			n.Disk.Repair()
		}
	})
	begin := func() {
		for _, n := range all {
			slowDown(n.Disk)
		}
		time.AfterFunc(duration, repair)
	}

	return fault{fmt.Sprintf("all disks %s for up to %v", what, duration), all, busy, begin, repair}
}

func (d *day) fullDisk(n *testfarm.Node) fault {
	return onHost(n, "has a full disk", degraded, n.Disk.Fill, n.Disk.Repair)
}

// bitRot returns a fault that corrupts one byte in each of an agent's blobs. The fault also restarts the agent, because
// a running node does not immediately reverify its files. If n is a server, the fault only kills it, because corruption
// would destroy replicas of pushed images.
func (d *day) bitRot(n *testfarm.Node) fault {
	if n.IsServer() {
		return d.kill(n)
	}

	return onHost(n, "restarts with one corrupt byte in each blob", down, func() {
		d.Kill(n)
		for _, path := range d.blobFiles(n) {
			d.corruptFile(path)
		}
		n.Start()
	}, func() {})
}

// blobFiles returns the paths of the complete blobs in a node's store.
func (d *day) blobFiles(n *testfarm.Node) []string {
	paths, err := filepath.Glob(filepath.Join(n.Config.DataDir, "blobs", "sha256", "*", strings.Repeat("?", 64)))
	d.check(err)
	return paths
}

// corruptFile changes one byte of a file but preserves its size and modification time, as a failing disk would.
func (d *day) corruptFile(path string) {
	info, err := os.Stat(path)
	d.check(err)
	content, err := os.ReadFile(path)
	d.check(err)
	if len(content) == 0 {
		return
	}

	content[len(content)/2]++
	d.check(os.Remove(path)) // the file is read-only
	d.check(os.WriteFile(path, content, info.Mode()))
	d.check(os.Chtimes(path, info.ModTime(), info.ModTime()))
	d.corruptFiles[oci.FromBytes(oci.SHA256, content)] = true
}

// corruptDownload makes the upstream corrupt the first download of a random layer of e.image.
func (d *day) corruptDownload(e *episode) fault {
	layer := pick(d, e.image.Layers)
	d.corrupted = append(d.corrupted, e.image)
	id := e.image.registry.MustFault(hub.Fault{
		Kind:   hub.Blob,
		Method: "GET",
		Ref:    layer.Digest.String(),
		Count:  1,
		Do:     hub.FlipAt,
		At:     d.random.Int64N(layer.Size),
	})

	description := fmt.Sprintf("upstream corrupts one download of layer %.19s", layer.Digest)
	return fault{description, nil, corruptUpstream, func() {}, func() { _ = e.image.registry.ClearFault(id) }}
}

// leaveCorruptPartials starts and abandons a corrupt download, which leaves corrupt partial files on the client's host
// and on the layer's owner. It does so immediately, rather than when the returned fault begins.
func (d *day) leaveCorruptPartials(image upstreamImage, layer images.Blob) fault {
	n := pick(d, d.Nodes)
	u := image.registry

	get := hub.Fault{Kind: hub.Blob, Method: "GET", Ref: layer.Digest.String()}
	flip, hang := get, get
	flip.Do = hub.FlipAt
	flip.At = d.random.Int64N(mib)
	flip.Count = 1
	hang.Do = hub.HangAt
	hang.At = mib
	flipID := u.MustFault(flip)
	hangID := u.MustFault(hang)

	ctx, cancel := context.WithTimeout(d.t.Context(), 3*time.Second)
	defer cancel()
	n.Request(ctx, http.MethodGet, u.Name+"/"+upstreamRepo+"/blobs/"+layer.Digest.String())
	time.Sleep(3 * time.Minute) // wait for all nodes to abandon the download

	_ = u.ClearFault(flipID) // the one-shot fault may already have been removed
	d.check(u.ClearFault(hangID))
	d.corrupted = append(d.corrupted, image)

	description := fmt.Sprintf("node %s has a corrupt partial download of %.19s on disk", n.Name(), layer.Digest)
	return fault{description, nil, corruptPartial, func() {}, func() {}}
}

// failingUpstream makes one registry fail for all hosts.
func (d *day) failingUpstream(e *episode) fault {
	u := pick(d, d.registries)
	failure := pick(d, []hub.Fault{
		{Do: hub.Refuse}, {Do: hub.Hang}, {Do: hub.Status, Status: http.StatusServiceUnavailable},
	})
	e.failing = u

	var id string
	begin := func() { id = u.MustFault(failure) }
	end := func() { d.check(u.ClearFault(id)) }
	return fault{fmt.Sprintf("registry %s is unavailable (fault: %s)", u.Name, failure.Do), nil, outage, begin, end}
}

// badUplink returns a fault that drops, refuses or throttles the connections from n to the registry u.
func (d *day) badUplink(n *testfarm.Node, u *testfarm.Upstream) fault {
	what := "is partitioned from "
	begin := func() { d.Network.Partition(n.Host, u.Host) }
	switch d.random.IntN(3) {
	case 0:
		what = "has its connections refused by "
		begin = func() { d.Network.SetPath(n.Host, u.Host, simnet.Path{Rejects: true}) }
	case 1:
		what = "is throttled to 0.5 Mbit/s on its path to "
		begin = func() { d.Network.SetPath(n.Host, u.Host, simnet.Path{Rate: 62_500}) }
	}
	return onHost(n, what+u.Name, uplinkFailure, begin, d.Network.Heal)
}

func (d *day) check(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}
