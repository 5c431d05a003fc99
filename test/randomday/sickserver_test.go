package randomday

import (
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	// noticeTime is how long the farm may take to notice a bad server. A hung disk counts after 30 s.
	noticeTime = 45 * time.Second
	// sickLimit is how long a push or a pull may take beside it.
	sickLimit = 30 * time.Second
)

// playSickServer lets one server die or fall ill, and demands the same in both cases: all other hosts push, pin and
// pull (P13).
func (d *day) playSickServer() {
	e := d.newEpisode()
	sick := pick(d, []*testfarm.Node{d.Nodes[0].Leader(), pick(d, d.Servers())})
	badUplink := func(n *testfarm.Node) fault { return d.badUplink(n, e.image.registry) }
	f := pick(d, []func(*testfarm.Node) fault{d.kill, d.fullDisk, d.slowDisk, d.hungDisk, badUplink})(sick)
	must := func(what string, n *testfarm.Node, do func() error) {
		start := time.Now()
		if err := do(); err != nil || time.Since(start) > sickLimit {
			d.violate("P13", "%s on %s = %v after %v", what, n.Name(), err, time.Since(start))
		}
	}

	d.note("%s", f.description)
	f.begin()
	healthy, repo := d.Others(sick), e.image.registry.Name+"/"+upstreamRepo
	server := healthy[slices.IndexFunc(healthy, (*testfarm.Node).IsServer)]
	_ = d.pin(server, pick(d, d.versions)) // the server's next write shows the fault
	time.Sleep(noticeTime)
	for range 4 {
		from := pick(d, healthy)
		to := pick(d, healthy)
		image := d.newImage(400 << 10)
		e.clients.Go(func() {
			must("a push", from, func() error { return d.push(from, image) })
			must("a pull of it", to, func() error { return d.pull(to, hostedRepo, image) })
			must("a pull", to, func() error { return d.pull(to, repo, e.image.Image) })
		})
	}
	must("a pin", server, func() error { return d.pin(server, pick(d, d.versions)) })
	e.clients.Wait()
	f.end()
	d.awaitRecovery()
}
