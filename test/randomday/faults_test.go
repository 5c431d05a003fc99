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

// A fault is one thing that goes wrong for a while. The checks derive from its fields which exceptions of the promises
// apply.
type fault struct {
	description string
	hosts       []*testfarm.Node
	effect      effect
	begin, end  func()
}

// An effect is what a fault does to its hosts.
type effect int

const (
	down          effect = iota // the node does not run
	offline                     // the host reaches neither peers nor the upstream
	degraded                    // the node runs and reaches the upstream, but may not work with its peers
	wrongUpstream               // no host is affected, but one response of the upstream has wrong bytes
	cutOff                      // the host reaches its peers, but one registry only slowly or not at all
	outage                      // no host is affected, but one registry fails
	busy                        // the host's disk is slow, which allows neither a failed pull nor a second copy
	wrongFile                   // no host is affected, but some have wrong bytes of an interrupted download
)

// drawFaults chooses the faults of an episode. Only the first may be a replacement, because a push is acknowledged with
// two replicas, so two lost disks could rightly lose it.
func (d *day) drawFaults(e *episode) []fault {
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
	// Half of the first faults hit a server, where they matter most.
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
		faults = append(faults, d.lyingUpstream(e))
	case 1:
		faults = append(faults, d.failingUpstream(e))
	case 2, 3:
		owner := d.Owner(oci.MustDigest(pick(d, e.image.Layers).Digest.String()))
		faults = append(faults, d.badUplink(pick(d, []*testfarm.Node{owner, pick(d, d.Servers())}), e.image.registry))
	case 4:
		if layer := e.image.Layers[0]; layer.Size > mib {
			faults = append(faults, d.leaveWrongFiles(e.image, layer))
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
	return onHost(n, "is lost for good", down, func() { d.CutPower(n) }, func() {
		host := n.Host
		if !keepsAddress {
			host = d.AddHost()
		}
		fresh := d.Replace(n, host, func(c *node.Config) {
			d.second.Mirror(c)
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
	return fault{"a partition separates " + strings.Join(names, ", "), side, degraded, cut, d.Network.Heal}
}

func (d *day) slowNetwork(n *testfarm.Node) fault {
	slow := simnet.NetworkLink{Up: 625_000, Down: 625_000, Delay: simnet.LAN().Delay}
	return onHost(n, "has only 5 Mbit/s", degraded, func() { n.Host.SetNetworkLink(slow) }, func() {
		n.Host.SetNetworkLink(simnet.LAN())
	})
}

func (d *day) slowDisk(n *testfarm.Node) fault {
	return onHost(n, "writes only 0.5 MiB/s", degraded, func() { n.Disk.Limit(mib / 2) }, n.Disk.Repair)
}

func (d *day) hungDisk(n *testfarm.Node) fault {
	return onHost(n, "has a hung disk", degraded, n.Disk.Freeze, n.Disk.Repair)
}

// busyDisks slows the disks of all hosts at once, as the engines do in a deployment.
func (d *day) busyDisks() fault {
	all, duration := slices.Clone(d.Nodes), d.upTo(25*time.Second)
	what, slowDown := "stall", (*baddisk.Disk).Freeze
	switch d.random.IntN(3) {
	case 0:
		const delay = 2500 * time.Millisecond
		what, slowDown = "need 2.5 s for an fsync", func(disk *baddisk.Disk) { disk.DelaySyncs(delay) }
	case 1:
		what, slowDown = "write only 0.5 MiB/s", func(disk *baddisk.Disk) { disk.Limit(mib / 2) }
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
	return fault{fmt.Sprintf("all disks %s, for up to %v", what, duration), all, busy, begin, repair}
}

func (d *day) fullDisk(n *testfarm.Node) fault {
	return onHost(n, "has a full disk", degraded, n.Disk.Fill, n.Disk.Repair)
}

// bitRot changes a byte in each blob of an agent while it is down. On a server that would be the loss of a replica, so
// a server is only killed. A running node is left alone because it trusts a verified file until the next scrub.
func (d *day) bitRot(n *testfarm.Node) fault {
	if n.IsServer() {
		return d.kill(n)
	}
	return onHost(n, "comes back with a wrong byte in each blob", down, func() {
		d.Kill(n)
		for _, path := range d.blobFiles(n) {
			d.damage(path)
		}
		n.Start()
	}, func() {})
}

// blobFiles returns the paths of the whole blobs in a node's store.
func (d *day) blobFiles(n *testfarm.Node) []string {
	paths, err := filepath.Glob(filepath.Join(n.Config.DataDir, "blobs", "sha256", "*", strings.Repeat("?", 64)))
	d.check(err)
	return paths
}

// damage changes a file as a failing disk does, without a trace in its size or time.
func (d *day) damage(path string) {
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
	d.rotten[oci.FromBytes(oci.SHA256, content)] = true
}

// lyingUpstream corrupts the first download of one layer of the episode's new image.
func (d *day) lyingUpstream(e *episode) fault {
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
	description := fmt.Sprintf("the upstream sends a wrong byte of %.19s once", layer.Digest)
	return fault{description, nil, wrongUpstream, func() {}, func() { _ = e.image.registry.ClearFault(id) }}
}

// leaveWrongFiles runs at once. A client gives up a download that has met a wrong byte, which stays in the partial
// files of its host and of the layer's owner.
func (d *day) leaveWrongFiles(image upstreamImage, layer images.Blob) fault {
	n, u := pick(d, d.Nodes), image.registry
	get := hub.Fault{Kind: hub.Blob, Method: "GET", Ref: layer.Digest.String()}
	flip, hang := get, get
	flip.Do, flip.At, flip.Count = hub.FlipAt, d.random.Int64N(mib), 1
	hang.Do = hub.HangAt
	hang.At = mib
	flipID, hangID := u.MustFault(flip), u.MustFault(hang)

	ctx, cancel := context.WithTimeout(d.t.Context(), 3*time.Second)
	defer cancel()
	n.Request(ctx, http.MethodGet, u.Name+"/"+upstreamRepo+"/blobs/"+layer.Digest.String())
	time.Sleep(3 * time.Minute) // until all swarms have ended
	_ = u.ClearFault(flipID)    // it may be used up
	d.check(u.ClearFault(hangID))
	d.corrupted = append(d.corrupted, image)
	description := fmt.Sprintf("%s has left a wrong byte of %.19s on disk", n.Name(), layer.Digest)
	return fault{description, nil, wrongFile, func() {}, func() {}}
}

// failingUpstream makes one registry fail for all hosts.
func (d *day) failingUpstream(e *episode) fault {
	u, how := pick(d, d.registries), pick(d, []hub.Fault{
		{Do: hub.Refuse}, {Do: hub.Hang}, {Do: hub.Status, Status: http.StatusServiceUnavailable},
	})
	e.failing = u
	var id string
	begin, end := func() { id = u.MustFault(how) }, func() { d.check(u.ClearFault(id)) }
	return fault{fmt.Sprintf("%s fails: %s", u.Name, how.Do), nil, outage, begin, end}
}

// badUplink breaks or slows the path from one host to a registry.
func (d *day) badUplink(n *testfarm.Node, u *testfarm.Upstream) fault {
	what, begin := "is silently cut off from ", func() { d.Network.Partition(n.Host, u.Host) }
	switch d.random.IntN(3) {
	case 0:
		what, begin = "is refused by ", func() { d.Network.SetPath(n.Host, u.Host, simnet.Path{Rejects: true}) }
	case 1:
		what, begin = "has only 0.5 Mbit/s to ", func() { d.Network.SetPath(n.Host, u.Host, simnet.Path{Rate: 62_500}) }
	}
	return onHost(n, what+u.Name, cutOff, begin, d.Network.Heal)
}

func (d *day) check(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}
