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
	seeds    = flag.Uint64("seeds", 3, "the last seed")
	first    = flag.Uint64("first", 1, "the first seed")
	onlySeed = flag.Uint64("seed", 0, "play only this seed")
	episodes = flag.Int("episodes", 3, "the number of episodes in a day")
)

const (
	servers, agents = 3, 9
	mib             = 1 << 20

	// An agent's cache holds about three images, so it evicts during the day.
	agentCacheBytes = 8 * mib
	// The upstream and the disks are slow enough for faults to strike in the middle of transfers and writes.
	upstreamRate = 2 * mib
	diskRate     = 200 * mib

	// quietTime separates two episodes. It covers the time for which nodes remember a peer as unreachable.
	quietTime = 15 * time.Second
)

// A day is one farm and everything that has happened to it.
type day struct {
	*testfarm.Farm
	t          *testing.T
	second     *testfarm.Upstream
	registries []*testfarm.Upstream // Docker Hub and second
	// random belongs to the test's goroutine, so that the order of its choices depends only on the seed.
	random *rand.Rand

	workload
	hasLostServer bool                // with all that it knew about tags
	lastHolders   map[string][]holder // at the end of the last episode, by digest
	rotten        map[oci.Digest]bool // of the contents that a fault has put into blob files
	verified      map[string][]byte   // the content of blobs, by digest

	mu       sync.Mutex
	timeline []string
	leadUp   []string // the timeline until the first violation
	broken   []string // violations of the promises
}

// P1, P2, P3, P5, P7, P13, P15, P16.
func TestARandomDayKeepsThePromises(t *testing.T) {
	testsize.SkipIfShort(t)
	for seed := cmp.Or(*onlySeed, *first); seed <= cmp.Or(*onlySeed, *seeds); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				d := startDay(t, seed)
				defer d.report(seed)
				for range *episodes {
					d.playEpisode()
				}
				d.playSickServer()
				d.checkHistories()
				d.checkDurability()
				d.checkNoAlarms()
			})
		})
	}
}

func startDay(t *testing.T, seed uint64) *day {
	d := &day{
		t:        t,
		random:   rand.New(rand.NewPCG(seed, 0)),
		rotten:   map[oci.Digest]bool{},
		verified: map[string][]byte{},
	}
	d.Farm = testfarm.New(t, hub.Config{})
	d.second = d.AddUpstream("registry.example", nil)
	d.Start(testfarm.Options{Servers: servers, Agents: agents, Seed: seed, Change: func(i int, c *node.Config) {
		d.second.Mirror(c)
		c.Peers.LaneCost, c.Peers.EncryptLayers = 1, i%2 == 0 // the day's small blobs use lanes of both kinds
		if i >= servers {
			withSmallCache(c)
		}
	}})
	d.registries = []*testfarm.Upstream{{Hub: d.Hub, Name: oci.DockerHub, Host: d.HubHost}, d.second}
	for _, u := range d.registries {
		u.Host.SetNetworkLink(simnet.NetworkLink{Up: upstreamRate, Down: upstreamRate, Delay: 10 * time.Millisecond})
	}
	d.awaitRecovery()
	d.prepareWorkload()
	return d
}

func withSmallCache(c *node.Config) { c.Store.MaxBytes = agentCacheBytes }

// playEpisode lets faults strike while the load runs, ends them, and checks what the clients have seen.
func (d *day) playEpisode() {
	e := d.newEpisode()
	e.faults = d.drawFaults(e)
	e.sentBefore = d.sentBytes()
	e.serversAreWell = !slices.ContainsFunc(d.Servers(), func(n *testfarm.Node) bool {
		return e.hits(n, down, offline, degraded, busy)
	})
	d.findOutlasting(e)
	delay, waitsForPush := d.upTo(2*time.Second), d.random.IntN(2) == 0
	duration := d.upTo(40 * time.Second)

	d.startLoad(e, delay+duration)
	if waitsForPush {
		<-e.firstPushEnded // the worst moment for what was just acknowledged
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
	d.note("all faults have ended")
	d.pullOnRecoveredHosts(e)
	e.clients.Wait()
	d.awaitRecovery()
	d.checkOnce(e)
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

func (d *day) upTo(limit time.Duration) time.Duration {
	return time.Duration(d.random.Int64N(int64(limit))).Round(time.Millisecond)
}

func pick[T any](d *day, all []T) T { return all[d.random.IntN(len(all))] }

// note adds an event to the timeline.
func (d *day) note(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timeline = append(d.timeline, d.stamp(format, args...))
}

// violate records that a promise is broken.
func (d *day) violate(promise, format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.broken) == 0 {
		d.leadUp = slices.Clone(d.timeline)
	}
	d.broken = append(d.broken, d.stamp(promise+" is broken: "+format, args...))
}

// stamp formats an event with the time of day that the nodes' logs have.
func (d *day) stamp(format string, args ...any) string {
	return time.Now().Format("15:04:05.000 ") + fmt.Sprintf(format, args...)
}

// report fails the test with the first violations and the events that led to them. It also runs when the rig has failed
// the test.
func (d *day) report(seed uint64) {
	const maxViolations, maxEvents = 3, 10
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.broken) == 0 && !d.t.Failed() {
		return
	}
	events := d.leadUp
	if len(d.broken) == 0 {
		events = d.timeline
	}
	lines := slices.Concat(
		d.broken[:min(len(d.broken), maxViolations)],
		[]string{"timeline:"},
		events[max(0, len(events)-maxEvents):],
		[]string{
			"A seed fixes the faults, but not the scheduler. To repeat the day:",
			fmt.Sprintf("go test ./test/randomday -seed %d -episodes %d -count 10", seed, *episodes),
		},
	)
	d.t.Errorf("seed %d has %d violations:\n%s", seed, len(d.broken), strings.Join(lines, "\n"))
}
