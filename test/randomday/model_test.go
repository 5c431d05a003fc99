package randomday

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

var (
	rounds    = flag.Int("rounds", 0, "number of steps in each random story; 0 runs only the first seed, briefly")
	storyFlag = flag.String("story", "", "story for TestModelStoryFlag, in the form REPOSITORY: STEP; STEP")
)

const (
	modelHosts   = servers + 2
	sharedPrefix = "shared/"

	// spreadTime is how long servers may take to copy each other's records.
	spreadTime = 9 * time.Second
	// recoveryTime is how long nodes may take to notice that an outage has ended.
	recoveryTime = 15 * time.Second
	// pollTime covers one poll of the keep rules and the preloading that follows.
	pollTime = 90 * time.Second
)

// Pulls must return what the model in oracle_test.go allows, while random commands, changes at the registry and faults
// are combined (P6, P7, P15, P16).
func TestModelHoldsForRandomStories(t *testing.T) {
	repositories := 40
	last := cmp.Or(*onlySeed, *seeds)
	if *rounds == 0 {
		repositories = 12
		last = cmp.Or(*onlySeed, *first)
	}

	for seed := cmp.Or(*onlySeed, *first); seed <= last; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			testfarm.TestFor(t, 12*time.Hour, func(t *testing.T) {
				random := rand.New(rand.NewPCG(seed, 0))
				w := startWorld(t, seed)
				for i := range repositories {
					r := w.addRepository(fmt.Sprint(oneOf(random, "team/", "team/", "team/", sharedPrefix), "app", i))
					_ = r.perform(step{verb: oneOf(random, "public", "public", "private"), host: defaultHost})
					_ = r.perform(step{verb: "push", host: defaultHost})
				}

				for range cmp.Or(*rounds, 20) {
					w.runRound(random)
				}
				t.Logf("checked %d responses; %d of %d commands succeeded", w.requests.Load(), w.succeeded, w.commands)
			})
		})
	}
}

// TestModelStoryFlag runs the story in the -story flag.
func TestModelStoryFlag(t *testing.T) {
	if *storyFlag == "" {
		t.Skip("no -story flag")
	}
	testfarm.Test(t, func(t *testing.T) { startWorld(t, *onlySeed).runStory(*storyFlag) })
}

// A world is a farm, its registry and the repositories whose stories it takes part in.
type world struct {
	*testfarm.Farm
	conditions
	t    *testing.T
	seed uint64

	hosts        []*testfarm.Node                    // servers first; a replacement keeps the position
	off          []int                               // positions of the servers that are off
	engines      map[int]*testfarm.ScriptedP2pengine // by the agent's position
	outageID     string
	repositories []*repository

	requests            atomic.Int64
	commands, succeeded int
}

func startWorld(t *testing.T, seed uint64) *world {
	users := map[string]string{reader: "a-pass", stranger: "b-pass", testfarm.FarmUser: "f-pass"}
	w := &world{t: t, seed: seed, hasUplink: true}
	w.Farm = testfarm.Start(t, testfarm.Options{
		Servers: servers,
		Agents:  modelHosts - servers,
		Seed:    seed,
		Hub:     hub.Config{Users: users},
		Change:  func(_ int, c *node.Config) { w.configure(c) },
	})
	w.hosts = slices.Clone(w.Nodes)

	w.engines = map[int]*testfarm.ScriptedP2pengine{}
	for i := servers; i < modelHosts; i++ {
		w.engines[i] = testfarm.AttachP2pengine(t, w.Farm, w.hosts[i])
	}
	return w
}

func (w *world) configure(c *node.Config) {
	shared, err := auth.ParsePattern(sharedPrefix + "*")
	testfarm.NoError(w.t, err)
	testfarm.MirrorCredentials(c)
	testfarm.ChangeUpstream(func(u *mirror.Upstream) { u.Shared = []auth.Pattern{shared} })(c)
}

// addRepository adds an empty, public repository.
func (w *world) addRepository(name string) *repository {
	r := &repository{
		world:      w,
		name:       name,
		tokens:     map[string][]string{},
		farm:       &w.conditions,
		isShared:   strings.HasPrefix(name, sharedPrefix),
		visibility: public,
		lastSeen:   only(nil),
	}
	w.repositories = append(w.repositories, r)
	return r
}

// runningHosts returns the positions of the hosts that are running, servers first.
func (w *world) runningHosts() (running []int) {
	for i := range w.hosts {
		if !slices.Contains(w.off, i) {
			running = append(running, i)
		}
	}
	return running
}

// runRound adds one random step to each repository's story, after a random event that affects the whole farm.
func (w *world) runRound(random *rand.Rand) {
	if s, ok := w.randomFarmStep(random); ok {
		w.changeFarm(s)
	}

	var pulls []func()
	for _, r := range w.repositories {
		s, ok := r.randomStep(random)
		switch {
		case !ok:
		case s.verb == "pull":
			pulls = append(pulls, func() { _ = r.perform(s) })
		case s.isRegistryChange(), s.verb == "run":
			_ = r.perform(s)
		default:
			w.commands++
			if r.perform(s) == nil {
				w.succeeded++
			}
		}
	}

	var clients sync.WaitGroup
	for _, pull := range pulls {
		clients.Go(pull)
	}
	clients.Wait()
	time.Sleep(spreadTime)
}

// runStory runs a story of the form "REPOSITORY: STEP; STEP", and returns its repository.
func (w *world) runStory(text string) *repository {
	name, steps, _ := strings.Cut(text, ":")
	story, err := parseStory(steps)
	testfarm.NoError(w.t, err)
	if len(story) == 0 {
		w.t.Fatalf("story %q has no steps; want the form REPOSITORY: STEP; STEP", text)
	}

	r := w.addRepository(name)
	for i, s := range story {
		if w.changeFarm(s) {
			continue
		}
		if err := r.perform(s); (err != nil) != s.fails {
			w.t.Errorf("step %d of %s, %q, returned %v; want an error only with the word fails", i+1, name, s, err)
		}
		time.Sleep(spreadTime)
	}
	return r
}

// changeFarm performs a step that affects all repositories. It returns false if s is another kind of step.
func (w *world) changeFarm(s step) bool {
	n := w.hosts[s.host]
	switch s.verb {
	case "outage":
		w.outageID = w.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		w.hasUplink = false
	case "hang":
		w.outageID = w.Hub.MustFault(hub.Fault{Do: hub.Hang})
		w.hasUplink = false
	case "uplink":
		testfarm.NoError(w.t, w.Hub.ClearFault(w.outageID))
		w.hasUplink = true
		time.Sleep(recoveryTime)
	case "wait":
		time.Sleep(pollTime)
	case "restart":
		n.Restart()
	case "drain":
		w.drainAndRestart(n)
	case "power":
		w.cutAllPower()
	case "off":
		w.CutPower(n)
		w.off = append(w.off, s.host)
	case "on":
		n.Start()
		w.off = slices.DeleteFunc(w.off, func(i int) bool { return i == s.host })
	case "replace":
		w.CutPower(n)
		w.hosts[s.host] = w.Replace(n, w.AddHost(), w.configure)
	default:
		return false
	}

	w.serversOff = len(w.off)
	if w.serversOff == 0 {
		w.SettleCatalog(w.Nodes...)
	}
	time.Sleep(spreadTime)

	for _, r := range w.repositories {
		r.story = append(r.story, s)
		r.timePassed()
		switch s.verb {
		case "wait":
			r.polled()
		case "replace":
			r.serverReplaced()
		}
	}
	return true
}

// drainAndRestart restarts n after a drain, even if the drain is refused or does not finish.
func (w *world) drainAndRestart(n *testfarm.Node) {
	_, _ = n.Admin().DrainNode(w.t.Context(), "", false)
	time.Sleep(spreadTime)
	n.Restart()
}

func (w *world) cutAllPower() {
	var running []*testfarm.Node
	for _, i := range w.runningHosts() {
		running = append(running, w.hosts[i])
	}

	w.CutPower(running...)
	for _, n := range running {
		n.Start()
	}
}
