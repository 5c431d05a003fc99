package randomday

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

var (
	seeds    = flag.Uint64("seeds", 3, "last random seed to run")
	first    = flag.Uint64("first", 1, "first random seed to run")
	onlySeed = flag.Uint64("seed", 0, "run only this random seed")
	episodes = flag.Int("episodes", 3, "number of fault injection rounds per seed")
)

const (
	servers = 3
	agents  = 9
	mib     = 1 << 20

	// An agent's cache holds only about three images, so that the test exercises eviction.
	agentCacheBytes = 8 * mib
	// The upstream and the disks are throttled so that faults occur during transfers and writes.
	upstreamRate = 2 * mib
	diskRate     = 200 * mib

	// quietTime is the pause between rounds of faults. It lets nodes forget that a peer was unreachable.
	quietTime = 15 * time.Second
)

// A day is one simulation run. It holds the farm, the workload and a record of events.
type day struct {
	*testfarm.Farm
	t              *testing.T
	secondUpstream *testfarm.Upstream
	registries     []*testfarm.Upstream // Docker Hub and secondUpstream
	// random must be used only by the test's goroutine, so that the sequence of choices depends only on the seed.
	random *rand.Rand

	workload
	hasLostServer bool                // whether a server and its tag records were permanently lost
	lastHolders   map[string][]holder // nodes that stored each digest after the previous round of faults
	corruptFiles  map[oci.Digest]bool // actual digests of deliberately corrupted blob files
	verified      map[string][]byte   // verified blob contents, keyed by digest

	mu         sync.Mutex
	timeline   []string
	leadUp     []string // events that preceded the first violation
	violations []string // one message for each violation of a promise
}

// A farm must keep the guarantees in test/PROMISES.md while clients pull, push and pin images and random faults are
// injected (P1, P2, P3, P5, P7, P13, P15).
func TestPromisesHoldUnderRandomFaults(t *testing.T) {
	testsize.SkipIfShort(t)

	for seed := cmp.Or(*onlySeed, *first); seed <= cmp.Or(*onlySeed, *seeds); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				d := startDay(t, seed)
				defer d.report(seed)

				for range *episodes {
					d.runEpisode()
				}
				d.runServerFailure()

				d.checkHistories()
				d.checkDurability()
				d.checkNoWarnings()
			})
		})
	}
}

func startDay(t *testing.T, seed uint64) *day {
	d := &day{
		t:            t,
		random:       rand.New(rand.NewPCG(seed, 0)),
		corruptFiles: map[oci.Digest]bool{},
		verified:     map[string][]byte{},
	}

	d.Farm = testfarm.New(t, hub.Config{})
	d.secondUpstream = d.AddUpstream("registry.example", nil)
	d.Start(testfarm.Options{Servers: servers, Agents: agents, Seed: seed, Change: func(i int, c *node.Config) {
		d.secondUpstream.Mirror(c)
		// Use lanes (dedicated data connections) even for small blobs, and enable encryption on half of the nodes.
		c.Peers.LaneCost = 1
		c.Peers.EncryptLayers = i%2 == 0
		if i >= servers {
			withSmallCache(c)
		}
	}})

	d.registries = []*testfarm.Upstream{{Hub: d.Hub, Name: oci.DockerHub, Host: d.HubHost}, d.secondUpstream}
	for _, u := range d.registries {
		u.Host.SetNetworkLink(simnet.NetworkLink{Up: upstreamRate, Down: upstreamRate, Delay: 10 * time.Millisecond})
	}

	d.awaitRecovery()
	d.prepareWorkload()
	return d
}

func withSmallCache(c *node.Config) { c.Store.MaxBytes = agentCacheBytes }

// runEpisode injects faults while clients are active, clears the faults, and checks the results.
func (d *day) runEpisode() {
	e := d.newEpisode()
	e.faults = d.chooseFaults(e)
	e.sentBefore = d.sentBytes()
	e.serversHealthy = !slices.ContainsFunc(d.Servers(), func(n *testfarm.Node) bool {
		return e.affects(n, down, offline, degraded, busy)
	})
	d.markOutageSurvivors(e)

	delay := d.randomDuration(2 * time.Second)
	waitsForPush := d.random.IntN(2) == 0
	duration := d.randomDuration(40 * time.Second)

	d.startLoad(e, delay+duration)
	if waitsForPush {
		<-e.firstPushDone // inject the faults right after a push, when the image has the fewest replicas
	} else {
		time.Sleep(delay)
	}

	for _, f := range e.faults {
		d.note("%s", f.description)
		f.begin()
	}
	time.Sleep(duration)

	for _, f := range e.faults {
		f.end()
	}
	d.note("all faults cleared")

	d.pullOnRecoveredHosts(e)
	e.clients.Wait()
	d.awaitRecovery()
	d.checkUpstreamBytes(e)
}

// awaitRecovery waits until every node is ready and the catalog has all its voters.
func (d *day) awaitRecovery() {
	for _, n := range d.Nodes {
		n.Disk.Limit(diskRate)
		d.AwaitReady(n)
	}
	d.SettleCatalog(d.Nodes...)
	time.Sleep(quietTime)
}

func (d *day) randomDuration(limit time.Duration) time.Duration {
	return time.Duration(d.random.Int64N(int64(limit))).Round(time.Millisecond)
}

func pick[T any](d *day, all []T) T { return all[d.random.IntN(len(all))] }

// note adds an event to the timeline.
func (d *day) note(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timeline = append(d.timeline, d.stamp(format, args...))
}

// violate records that the farm broke a guarantee from test/PROMISES.md, such as "P1".
func (d *day) violate(promise, format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.violations) == 0 {
		d.leadUp = slices.Clone(d.timeline)
	}
	d.violations = append(d.violations, d.stamp(promise+" check failed: "+format, args...))
}

// stamp formats an event and prefixes it with a timestamp that matches the node logs.
func (d *day) stamp(format string, args ...any) string {
	return time.Now().Format("15:04:05.000 ") + fmt.Sprintf(format, args...)
}

// report fails the test with the first few violations and the events that preceded them. If the test has already
// failed for another reason, report prints the most recent events.
func (d *day) report(seed uint64) {
	const maxViolations, maxEvents = 3, 10
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.violations) == 0 && !d.t.Failed() {
		return
	}

	events := d.leadUp
	if len(d.violations) == 0 {
		events = d.timeline
	}
	lines := slices.Concat(
		d.violations[:min(len(d.violations), maxViolations)],
		[]string{"timeline:"},
		events[max(0, len(events)-maxEvents):],
		[]string{
			"The seed determines the faults but not goroutine scheduling. To reproduce the failure, run:",
			fmt.Sprintf("go test ./test/randomday -run RandomFaults -seed %d -episodes %d -count 10", seed, *episodes),
		},
	)
	d.t.Errorf("run with random seed %d violated the farm's guarantees %d times; want 0:\n%s",
		seed, len(d.violations), strings.Join(lines, "\n"))
}
