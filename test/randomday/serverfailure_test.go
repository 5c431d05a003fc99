package randomday

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	// detectionTime is how long the farm may take to detect a faulty server. Detecting a hung disk takes 30 seconds.
	detectionTime = 45 * time.Second
	// operationLimit is how long a push, pin or pull may take while one server is faulty.
	operationLimit = 30 * time.Second
)

// runServerFailure kills or degrades one server and checks that the other hosts can still push, pin and pull images
// (P13).
func (d *day) runServerFailure() {
	e := d.newEpisode()
	faulty := pick(d, []*testfarm.Node{d.Nodes[0].Leader(), pick(d, d.Servers())})
	badUplink := func(n *testfarm.Node) fault { return d.badUplink(n, e.image.registry) }
	f := pick(d, []func(*testfarm.Node) fault{d.kill, d.fullDisk, d.slowDisk, d.hungDisk, badUplink})(faulty)

	must := func(what string, n *testfarm.Node, do func() error) {
		start := time.Now()
		if err := do(); err != nil || time.Since(start) > operationLimit {
			d.violate("P13", "with one faulty server, %s on %s returned %v after %v; want success within %v",
				what, n.Name(), err, time.Since(start), operationLimit)
		}
	}

	d.note("%s", f.description)
	f.begin()
	healthy := d.Others(faulty)
	repo := e.image.registry.Name + "/" + upstreamRepo
	server := healthy[slices.IndexFunc(healthy, (*testfarm.Node).IsServer)]
	_ = d.pin(server, pick(d, d.versions)) // trigger a catalog write, which exposes disk faults
	time.Sleep(detectionTime)

	for range 4 {
		from := pick(d, healthy)
		to := pick(d, healthy)
		image := d.newImage(400 << 10)
		e.clients.Go(func() {
			must("image push", from, func() error { return d.push(from, image) })
			must("hosted image pull", to, func() error { return d.pull(to, hostedRepo, image) })
			must("upstream image pull", to, func() error { return d.pull(to, repo, e.image.Image) })
		})
	}
	must("tag pin", server, func() error { return d.pin(server, pick(d, d.versions)) })
	e.clients.Wait()

	f.end()
	d.awaitRecovery()
}
