package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

type pushDemo struct {
	*demo
	farm  *farm
	dir   string
	image *images.Image
	r     *report
}

// pushAndPull pushes an image to one node, pulls it from all nodes, and kills the node that received the push. If a
// step fails, the report contains the results collected so far.
func (d *demo) pushAndPull(ctx context.Context, f *farm, dir string, image *images.Image) (*report, error) {
	p := &pushDemo{demo: d, farm: f, dir: dir, image: image, r: newReport(d.options)}
	p.r.Push = &pushReport{Host: f.Nodes[0].Name}
	p.r.UniqueBytes = image.UniqueBytes()

	for _, step := range []func(context.Context) error{
		p.awaitLeader, p.push, p.pullAll, p.killFirst, p.moveTag, p.checkUpstream,
	} {
		if err := step(ctx); err != nil {
			return p.r, p.r.fail(errors.Join(err, f.Exited(), ctx.Err()))
		}
	}
	return p.r, p.r.fail(nil)
}

// awaitLeader waits until the catalog has a leader and enough voters to survive a node failure.
func (p *pushDemo) awaitLeader(ctx context.Context) (err error) {
	c := &p.r.Push.Catalog
	if *c, err = p.farm.awaitCatalog(ctx, minNodes); err != nil {
		return err
	}
	p.say("The catalog is ready, with leader %s and %d voters (%.1f s).", c.Leader, c.Voters, c.Seconds)
	return nil
}

// push pushes the image to the first node, and checks that the required replicas exist.
func (p *pushDemo) push(ctx context.Context) error {
	r := p.r.Push
	p.say("Pushing %s to %s …\n", p.demo.image, r.Host)
	start := time.Now()
	if err := p.pushTo(ctx, p.farm.Nodes[0], p.image); err != nil {
		return err
	}

	r.Seconds = time.Since(start).Seconds()
	r.Bytes = p.image.UniqueBytes()
	r.BytesPerSecond = float64(r.Bytes) / r.Seconds
	r.Blobs = len(p.image.Blobs()) + len(p.image.Manifests())

	// A push is acknowledged only after all replicas are stored, so this check must pass immediately.
	if err := errors.Join(r.updateCopies(ctx, p.farm.Nodes), r.checkCopies()); err != nil {
		return err
	}

	// A server's count of missing replicas may date from before the push finished. Wait until the count is updated.
	err := p.farm.Await(ctx, func(ctx context.Context) error {
		if err := r.updateCopies(ctx, p.farm.Nodes); err != nil {
			return err
		}
		return errors.Join(r.checkCopies(), r.checkUnderreplicated())
	})
	r.print(p.out)
	return err
}

func (p *pushDemo) pushTo(ctx context.Context, n *procfarm.Node, image *images.Image) error {
	err := images.Push(ctx, image, n.Registry, p.demo.image.repository, p.demo.image.reference, images.Auth{})
	if err != nil {
		return fmt.Errorf("push to host %s: %w", n.Name, err)
	}
	return nil
}

// pullAll pulls the image through all nodes concurrently.
func (p *pushDemo) pullAll(ctx context.Context) error {
	p.say("Pulling %s on all hosts concurrently:\n", p.demo.image)
	upstream := &upstreamLink{farm: p.farm}
	first := pull(ctx, p.farm.Nodes, p.demo.image, upstream, p.out)
	p.r.addPulls(first)
	if first.err != nil {
		return first.err
	}

	if err := p.r.addCounters(ctx, upstream, first); err != nil {
		return err
	}
	p.r.print(p.out)
	return checkSizes(p.r.Hosts, p.image.UniqueBytes())
}

// killFirst kills the node that received the push, and pulls the image through a new node.
func (p *pushDemo) killFirst(ctx context.Context) (err error) {
	r := &lostReport{Host: p.farm.Nodes[0].Name}
	p.r.Push.Lost = r
	p.farm.Remove(p.farm.Nodes[0])
	if r.Catalog, err = p.farm.awaitCatalog(ctx, minNodes-1); err != nil {
		return err
	}
	p.say("Killed node %s, which received the push. The catalog leader is %s (%.1f s).",
		r.Host, r.Catalog.Leader, r.Catalog.Seconds)

	start := time.Now()
	n, err := p.addNode(ctx)
	if err != nil {
		return err
	}

	p.say("%s joined with an empty cache (%.1f s). Pulling the image on it:\n", n.Name, time.Since(start).Seconds())
	pulled := pull(ctx, []*procfarm.Node{n}, p.demo.image, &upstreamLink{farm: p.farm}, p.out)
	hosts := pulled.hostReports()
	r.By = &hosts[0]
	if pulled.err != nil {
		return pulled.err
	}

	if err := pulled.addCounters(ctx, p.farm, hosts); err != nil {
		return err
	}
	printHosts(p.out, hosts, true)
	p.say("")
	return checkSizes(hosts, p.image.UniqueBytes())
}

// addNode starts a node and waits until it has joined the ring and found the catalog. It does not wait for the ring to
// converge, which is slow after a node failure and unnecessary for pulls.
func (p *pushDemo) addNode(ctx context.Context) (*procfarm.Node, error) {
	n, err := p.farm.Add(ctx)
	if err != nil {
		return nil, err
	}

	err = p.farm.Await(ctx, func(ctx context.Context) error {
		_, err := n.Joined(ctx)
		return err
	})
	if err == nil {
		_, err = p.farm.awaitCatalog(ctx, minNodes-1)
	}
	return n, err
}

// moveTag pushes a second image under the same tag. It then checks that all nodes resolve the tag to the new image.
func (p *pushDemo) moveTag(ctx context.Context) error {
	other, err := images.Assemble(p.dir, images.Spec{Docker: true, Cmd: []string{"/bin/true"}}, p.image.Layers)
	if err != nil {
		return fmt.Errorf("build a second image: %w", err)
	}

	r := &movedReport{Host: p.farm.Nodes[0].Name, Digest: other.Digest.String()}
	p.r.Push.Moved = r
	start := time.Now()
	if err := p.pushTo(ctx, p.farm.Nodes[0], other); err != nil {
		return err
	}
	r.Seconds = time.Since(start).Seconds()

	start = time.Now()
	digests, err := p.resolveTag(ctx)
	r.QuerySeconds = time.Since(start).Seconds()
	for _, d := range digests {
		if d.String() == r.Digest {
			r.Hosts++
		}
	}

	p.say("Moved           %s to a new manifest on %s in %.2f s", p.demo.image, r.Host, r.Seconds)
	p.say("                %d of %d hosts returned the new digest within %.3f s",
		r.Hosts, len(p.farm.Nodes), r.QuerySeconds)
	if err == nil && r.Hosts < len(p.farm.Nodes) {
		err = errors.New("a host returned the old digest after the tag was moved")
	}
	return err
}

// resolveTag queries all nodes concurrently for the digest of the image's tag.
func (p *pushDemo) resolveTag(ctx context.Context) ([]oci.Digest, error) {
	digests := make([]oci.Digest, len(p.farm.Nodes))
	group, ctx := errgroup.WithContext(ctx)
	for i, n := range p.farm.Nodes {
		group.Go(func() (err error) {
			e := newEngine(n.Registry, p.demo.image)
			defer e.http.CloseIdleConnections()
			if digests[i], err = e.head(ctx); err != nil {
				err = fmt.Errorf("host %s: %w", n.Name, err)
			}
			return err
		})
	}

	err := group.Wait()
	return digests, err
}

// checkUpstream returns an error if any node has downloaded data from an upstream.
func (p *pushDemo) checkUpstream(ctx context.Context) error {
	p.r.UpstreamBytes = max(p.r.UpstreamBytes, (&upstreamLink{farm: p.farm}).bytes(ctx))
	p.say("Upstream        %s downloaded during the entire demo", size(p.r.UpstreamBytes))
	if p.r.UpstreamBytes > 0 {
		return fmt.Errorf("the nodes unexpectedly downloaded %s from an upstream", size(p.r.UpstreamBytes))
	}
	return nil
}
