//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/cache/farm/member"
	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	badFarmHosts = 6
	badHost      = badFarmHosts - 1 // its index; it is no seed
	badFarmRate  = 100e6            // bits a second of all links
	badLinkRate  = 10e6             // bits a second
	badDiskRate  = 1_250_000        // bytes a second
	badLayers    = 5
	badLayerSize = 8_000_000
)

// A defect makes the bad host bad, after its node has started on disk. repair undoes it.
type defect struct {
	what  string
	cause func(ctx context.Context, f *shapedFarm, disk *slowDisk) (repair func() error, err error)
}

func defects() []defect {
	return []defect{
		{"link of 10 Mbit/s", func(ctx context.Context, f *shapedFarm, _ *slowDisk) (func() error, error) {
			shape := func(rate int64) error {
				return f.hosts[badHost].Shape(context.WithoutCancel(ctx), netfarm.NetworkLink{Rate: rate})
			}
			return func() error { return shape(badFarmRate) }, shape(badLinkRate)
		}},
		{"disk of 1.25 MB/s", func(_ context.Context, f *shapedFarm, disk *slowDisk) (func() error, error) {
			return nothing, disk.limit(f.nodes[badHost].PID(), badDiskRate)
		}},
		{"frozen disk", func(ctx context.Context, _ *shapedFarm, disk *slowDisk) (func() error, error) {
			freeze := func(flag string) error {
				return exec.CommandContext(context.WithoutCancel(ctx), "fsfreeze", flag, disk.dir).Run()
			}
			return func() error { return freeze("--unfreeze") }, freeze("--freeze")
		}},
	}
}

// measureBadHost compares a pull on six hosts, of which one is bad and owns a layer, with a pull in which none is.
func measureBadHost(ctx context.Context, b *bench, s *sheet) (err error) {
	f, err := b.shapedFarm(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	f.hosts, f.admins = f.hosts[:badFarmHosts], f.admins[:badFarmHosts]
	for _, h := range append(slices.Clone(f.hosts), f.hubHost) {
		if err := h.Shape(ctx, netfarm.NetworkLink{Rate: badFarmRate}); err != nil {
			return err
		}
	}
	none := defect{"no defect", func(context.Context, *shapedFarm, *slowDisk) (func() error, error) {
		return nothing, nil
	}}
	usual := s.line("last host, no defect", "s", nil)
	var add []func(r, without badRun)
	for _, d := range defects() {
		later := s.line("last healthy host is later by, "+d.what, "s", atMost(15))
		copies := s.line("bytes from the upstream ÷ unique, "+d.what, "", atMost(1.2))
		add = append(add, func(r, without badRun) {
			later(r.took - without.took)
			copies(r.copies)
			s.note("%s: %s", d.what, r.own)
		})
	}
	for range b.runs {
		without, err := f.runWith(ctx, none)
		if err != nil {
			return err
		}
		usual(without.took)
		for i, d := range defects() {
			r, err := f.runWith(ctx, d)
			if err != nil {
				return fmt.Errorf("%s: %w", d.what, err)
			}
			add[i](r, without)
		}
	}
	return nil
}

// A badRun is the result of one pull on all hosts.
type badRun struct {
	took   float64 // seconds of the last healthy host
	copies float64
	own    string // what became of the bad host's own pull
}

// runWith starts new nodes, causes the defect, and pulls on all hosts.
func (f *shapedFarm) runWith(ctx context.Context, d defect) (r badRun, err error) {
	disk, err := newSlowDisk(ctx, f.bench, 512*mib)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, f.clear(), disk.close()) }()
	if err := os.Symlink(disk.dir, filepath.Join(f.hosts[badHost].Dir(), "p2pd")); err != nil {
		return r, err
	}
	if err := f.start(ctx); err != nil {
		return r, err
	}
	image, err := f.imageWithOneBadLayer(ctx)
	if err != nil {
		return r, err
	}
	wait(ctx, announceTime)
	repair, err := d.cause(ctx, f, disk)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, repair()) }()
	f.hub.Reset()
	r, err = f.pullBesideBadHost(ctx)
	r.copies = float64(f.hub.Stats().BlobBytes) / float64(image.UniqueBytes())
	_, _ = fmt.Fprintf(f.bench.log, "  %s: %.2f s, %.3f copies; %s\n", d.what, r.took, r.copies, r.own)
	return r, err
}

// imageWithOneBadLayer gives the upstream an image with the tag 1, of which the bad host owns the first layer and no
// other.
func (f *shapedFarm) imageWithOneBadLayer(ctx context.Context) (*images.Image, error) {
	var chosen []images.Blob
	for seed := uint64(9000); len(chosen) < badLayers; seed++ {
		one, err := f.bench.image(seed, badLayerSize)
		if err != nil {
			return nil, err
		}
		owner, err := f.owner(ctx, one.Layers[0])
		if err != nil {
			return nil, err
		}
		if isBad := owner == badHost; isBad == (len(chosen) == 0) {
			chosen = append(chosen, one.Layers[0])
		}
	}
	image, err := images.Assemble(filepath.Join(f.bench.dir, "images"), images.Spec{}, chosen)
	if err != nil {
		return nil, err
	}
	return image, image.AddTo(f.hub, repo, "1")
}

// owner returns the index of the host that owns a blob.
func (f *shapedFarm) owner(ctx context.Context, blob images.Blob) (int, error) {
	d, err := oci.ParseDigest(blob.Digest.String())
	if err != nil {
		return 0, err
	}
	statuses := f.statuses(ctx)
	if slices.Contains(statuses, nil) {
		return 0, errors.New("a node does not respond")
	}
	var members []member.Member
	for _, n := range statuses {
		members = append(members, member.Member{ID: n.ID, Egress: !n.Upstream.NoEgress})
	}
	owner := ring.NewBuilder(statuses[0].Ring.Partitions).Update(members).Owner(d)
	return slices.IndexFunc(statuses, func(n *adminapi.NodeStatus) bool { return n.ID == owner }), nil
}

func (f *shapedFarm) pullBesideBadHost(ctx context.Context) (r badRun, err error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	begin := time.Now()
	pulls := make([]hostPull, len(f.hosts))
	var clients sync.WaitGroup
	for i, h := range f.hosts {
		clients.Go(func() {
			c := &client{base: "http://127.0.0.1:5000", http: h.Client(), check: true}
			pulls[i].err = c.image(ctx, repo, "1", i%2 == 0)
			pulls[i].took = time.Since(begin)
		})
	}
	clients.Wait()
	var healthy shapedRun
	err = f.sum(pulls, badHost, &healthy)
	r.took, r.own = slices.Max(healthy.took), "the bad host's own pull worked"
	if own := pulls[badHost]; own.err != nil {
		r.own = fmt.Sprintf("the bad host's own pull failed after %.0f s: %v", own.took.Seconds(), own.err)
	}
	return r, err
}
