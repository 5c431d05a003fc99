//go:build linux

package main

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/puppets"
)

const (
	massServers = 3
	// afterJoin is the time in which the work that a join causes on other nodes ends.
	afterJoin = 10 * time.Second
)

// measureMassStart starts a farm of that many real processes at once, lets all of them pull one image, and adds one more node.
func measureMassStart(nodes int) func(context.Context, *bench, *sheet) error {
	return func(ctx context.Context, b *bench, s *sheet) error {
		if b.quick {
			nodes /= 4
		}
		s.note("%d p2pd processes with TLS on one machine, %d of them servers", nodes, massServers)
		for range b.runs {
			if err := b.massStartOnce(ctx, s, nodes); err != nil {
				return err
			}
		}
		return nil
	}
}

func (b *bench) massStartOnce(ctx context.Context, s *sheet, nodes int) (err error) {
	image, err := b.image(120, layers(4, 5e6)...)
	if err != nil {
		return err
	}
	h, err := b.hub(0, image)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Close()) }()
	cfg := procfarm.Config{Program: b.p2pd, Nodes: massServers, Agents: nodes - massServers, Upstream: h.URL(), Settings: cacheConfig}
	if cfg.Dir, err = b.folder("farm"); err != nil {
		return err
	}

	began := time.Now()
	f, err := b.start(ctx, cfg)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.close()) }()
	s.record("from the start until all have one ring", "s", atMost(120), time.Since(began).Seconds())
	used, err := cpuOf(f.pids()...)
	if err != nil {
		return err
	}
	s.record("CPU of all nodes until then", "s", nil, used.Seconds())
	handshakes, _, err := puppets.Handshakes(ctx, f.Nodes...)
	if err != nil {
		return err
	}
	s.record("handshakes of all nodes until then", "", nil, handshakes)

	f.pullTogether(ctx, s, h, image.UniqueBytes())
	return f.addOne(ctx, s)
}

// pullTogether pulls the image of h through all nodes at once. unique is the image's size in bytes.
func (f *farm) pullTogether(ctx context.Context, s *sheet, h *hub.Hub, unique int64) {
	began, before := time.Now(), h.Stats().SocketBytes
	var pulls sync.WaitGroup
	var failures atomic.Int64
	for _, n := range f.Nodes {
		pulls.Go(func() {
			c := newClient(n.Registry)
			defer c.close()
			if err := c.image(ctx, repo, tag, true); err != nil && failures.Add(1) == 1 {
				s.note("first failure: %v", err)
			}
		})
	}
	pulls.Wait()
	s.record("all pull 20 MB: failures", "", exactly(0), float64(failures.Load()))
	s.record("all pull 20 MB: bytes written by the upstream ÷ unique", "", below(1.005), float64(h.Stats().SocketBytes-before)/float64(unique))
	s.record("all pull 20 MB: until the last has it", "s", nil, time.Since(began).Seconds())
}

// addOne counts the handshakes of the whole farm while one more agent joins.
func (f *farm) addOne(ctx context.Context, s *sheet) error {
	wait(ctx, afterJoin) // for the announcements of the pull
	before, _, err := puppets.Handshakes(ctx, f.Nodes...)
	if err != nil {
		return err
	}
	agent, err := f.NewAgent()
	if err != nil {
		return err
	}
	if err := agent.Start(); err != nil {
		return err
	}
	if err := f.Settle(ctx); err != nil {
		return err
	}
	wait(ctx, afterJoin)
	after, _, err := puppets.Handshakes(ctx, f.Nodes...)
	s.record("one more join: handshakes of all nodes", "", atMost(600), after-before)
	return err
}
