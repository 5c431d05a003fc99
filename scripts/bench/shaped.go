//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	shapedHosts = 8
	// hostRate is the rate of each host's link in bits a second, in each direction.
	hostRate = 200e6
	// minIdle is the share of processor time that must have been idle for a run to count.
	minIdle = 0.25
	// repeats is how often a run is repeated when the machine was too busy.
	repeats = 3
)

// A shapedFarm is a farm of hosts with rate-limited links, and one more host that runs the stand-in for Docker Hub.
type shapedFarm struct {
	*netfarm.Farm
	bench   *bench
	hubHost *netfarm.Host
	hub     *hub.Hub
	hosts   []*netfarm.Host
	nodes   []*netfarm.Node
	admins  []*adminclient.Client
	env     []string // added to the environment of the nodes
}

// shapedFarm creates hosts without nodes, and a stand-in with the images under the tags 1, 2 and so on.
func (b *bench) shapedFarm(ctx context.Context, have ...*images.Image) (_ *shapedFarm, err error) {
	// The directory of the bench is too deep for the path of a unix socket.
	net, err := netfarm.New(ctx, netfarm.Config{Dir: b.options.dir, Keep: b.keep})
	if err != nil {
		return nil, err
	}
	f := &shapedFarm{Farm: net, bench: b}
	defer func() {
		if err != nil {
			err = errors.Join(err, net.Close())
		}
	}()
	if f.hubHost, err = net.AddHost(ctx, "hub", netfarm.NetworkLink{Rate: hostRate}); err != nil {
		return nil, err
	}
	names := netfarm.DockerHub()
	if f.hub, err = f.hubHost.StartHub(ctx, hub.Config{TokenTTL: time.Hour}, names); err != nil {
		return nil, err
	}
	for i, image := range have {
		if err := image.AddTo(f.hub, repo, fmt.Sprint(i+1)); err != nil {
			return nil, err
		}
	}
	for i := range shapedHosts {
		if err := f.addHost(ctx, fmt.Sprintf("h%d", i+1), names.At(f.hubHost)); err != nil {
			return nil, err
		}
	}
	return f, nil
}

func (f *shapedFarm) addHost(ctx context.Context, name string, resolve map[string]netip.Addr) error {
	h, err := f.AddHost(ctx, name, netfarm.NetworkLink{Rate: hostRate})
	if err != nil {
		return err
	}
	admin, err := h.Admin()
	if err != nil {
		return err
	}
	f.hosts, f.admins = append(f.hosts, h), append(f.admins, admin)
	return h.Resolve(resolve)
}

// start starts a node without data on each host, and waits until they are one farm.
func (f *shapedFarm) start(ctx context.Context) error {
	for _, h := range f.hosts {
		n, err := h.StartNode(ctx, netfarm.NodeSpec{
			Program: f.bench.p2pd, Seeds: f.hosts[:3], Config: cacheConfig, Env: f.env,
		})
		if err != nil {
			return err
		}
		f.nodes = append(f.nodes, n)
	}
	return netfarm.WaitFarm(ctx, f.nodes...)
}

// clear kills the nodes and deletes their data.
func (f *shapedFarm) clear() error {
	var errs []error
	for _, n := range f.nodes {
		n.Kill()
	}
	for _, h := range f.hosts {
		errs = append(errs, h.RemoveNodeData())
	}
	f.nodes = nil
	return errors.Join(errs...)
}

// A shapedPull holds the parameters of one run on a shapedFarm.
type shapedPull struct {
	image    *images.Image
	tag      string
	upstream int64  // bits a second
	fault    *fault // nil: none
	warm     bool   // the hosts are warmed, and no client pulls
}

// A shapedRun is the result of a run.
type shapedRun struct {
	bound    pullBound
	took     []float64 // seconds of each host that counts
	upstream float64   // bytes that the stand-in wrote ÷ unique
	idle     float64   // share of the machine
	sent     float64   // seconds until the stand-in had written as much as the image has; 0: it has not
	noticed  float64   // wrong pieces that peers have noticed
	notes    []string
}

// last returns the time until the last host was done, divided by the bound.
func (r shapedRun) last() float64 { return slices.Max(r.took) / r.bound.together() }

// errBusyMachine says that the machine was too busy in all runs.
var errBusyMachine = errors.New("the machine was less idle than a run needs to count")

// counted runs p and returns the first result during which the idle share of the CPUs was at least minIdle. With -quick
// it accepts any result. It returns errBusyMachine when all retries were too busy, and does not retry a run that fails.
func (f *shapedFarm) counted(ctx context.Context, s *sheet, p shapedPull) (shapedRun, error) {
	for i := 0; ; i++ {
		r, err := f.run(ctx, p)
		if err != nil {
			return r, err
		}
		_, _ = fmt.Fprintf(f.bench.log, "  B %.1f Mbit/s, U %.1f Mbit/s, bound %.2f s, last ÷ bound %.3f, "+
			"upstream ÷ unique %.4f, sent after %.2f s, idle %.0f%% %s\n",
			r.bound.hostRate*8/1e6, r.bound.upstream*8/1e6, r.bound.together(), r.last(), r.upstream, r.sent,
			100*r.idle, strings.Join(r.notes, "; "))
		for _, text := range r.notes {
			s.note("%s", text)
		}
		if r.idle >= minIdle || f.bench.quick {
			return r, nil
		}
		if i == repeats {
			return r, fmt.Errorf("%w: %.0f%% idle in the last of %d runs, %.3f times the bound",
				errBusyMachine, 100*r.idle, i+1, r.last())
		}
	}
}

func (f *shapedFarm) run(ctx context.Context, p shapedPull) (r shapedRun, err error) {
	if err := f.hubHost.Shape(ctx, netfarm.NetworkLink{Rate: p.upstream}); err != nil {
		return r, err
	}
	r.bound = pullBound{bytes: float64(p.image.UniqueBytes()), hosts: shapedHosts}
	if r.bound.upstream, err = goodput(ctx, f.hubHost, f.hosts[0]); err != nil {
		return r, err
	}
	if r.bound.hostRate, err = goodput(ctx, f.hosts[1], f.hosts[2]); err != nil {
		return r, err
	}
	if err := f.bench.memory.hold(ctx); err != nil {
		return r, err
	}
	defer f.bench.memory.rest()
	if err := f.start(ctx); err != nil {
		return r, errors.Join(err, f.clear())
	}
	defer func() { err = errors.Join(err, f.clear()) }()
	wait(ctx, announceTime)
	f.hub.Reset()
	idle := idleShare()
	if p.warm {
		err = f.warm(ctx, p, &r)
	} else {
		err = f.pull(ctx, p, &r)
	}
	r.idle = idle()
	r.upstream = float64(f.hub.Stats().SocketBytes) / r.bound.bytes
	return r, err
}

// A hostPull is the result of one host.
type hostPull struct {
	took time.Duration
	err  error
}

// pull pulls the image on all hosts, injects p.fault if it is set, and adds the hosts' times to r. It ignores the time
// and the pull error of the fault's victim. It fails when another pull fails or the fault cannot be injected or undone.
func (f *shapedFarm) pull(ctx context.Context, p shapedPull, r *shapedRun) error {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(20*r.bound.together())*time.Second+time.Minute)
	defer cancel()
	begin := time.Now()
	pulls := make([]hostPull, len(f.hosts))
	giveUp := make([]context.CancelFunc, len(f.hosts))
	var clients sync.WaitGroup
	for i, h := range f.hosts {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		giveUp[i] = cancel
		clients.Go(func() {
			err := nodeClient(h).image(ctx, repo, p.tag, i%2 == 0)
			pulls[i] = hostPull{time.Since(begin), err}
		})
	}
	harmed := make(chan harm, 1)
	watching, stop := context.WithCancel(ctx)
	defer stop()
	sent := make(chan float64, 1)
	go func() { harmed <- f.harm(watching, p, r.bound.bytes, giveUp) }()
	go func() { sent <- f.untilSent(watching, int64(r.bound.bytes)) }()
	clients.Wait()
	stop()
	h := <-harmed
	r.sent = <-sent
	err := f.sum(pulls, h.victim, r)
	f.after(ctx, p, h, pulls, r)
	return errors.Join(h.err, err, h.undo())
}

// untilSent waits until the upstream has sent at least the given number of bytes, and returns the seconds that it
// waited. It returns 0 when ctx is done first.
func (f *shapedFarm) untilSent(ctx context.Context, bytes int64) float64 {
	start := time.Now()
	for f.hub.Stats().SocketBytes < bytes {
		if wait(ctx, watchEvery/2); ctx.Err() != nil {
			return 0
		}
	}
	return time.Since(start).Seconds()
}

// sum appends the duration of each pull to r, except for the host with index victim. It returns these
// pulls' errors.
func (f *shapedFarm) sum(pulls []hostPull, victim int, r *shapedRun) error {
	var errs []error
	for i, pull := range pulls {
		if i == victim {
			continue
		}
		if pull.err != nil {
			errs = append(errs, fmt.Errorf("the pull of host %s failed: %w", f.hosts[i].Name(), pull.err))
		}
		r.took = append(r.took, pull.took.Seconds())
	}
	return errors.Join(errs...)
}
