package scale_test

import (
	"context"
	"encoding/json"
	"flag"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/scale"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

var caseJSON = flag.String("case", "", "the scale.Case to measure, as `JSON`")

const (
	tag = "1"
	// settleTime is how long a new farm is left idle, so that the owners have learned which blobs their peers hold.
	settleTime = 45 * time.Second
	// wavePause is the time between waves, in which a real deployment would wait for health checks.
	wavePause = 10 * time.Second
	// trailingTime is how long traffic is still counted after the last pull, so that late duplicates are included.
	trailingTime = 2 * time.Second
)

// TestMeasure measures the case in the -case flag, and prints its scale.Result as one line of JSON.
func TestMeasure(t *testing.T) {
	if *caseJSON == "" {
		t.Skip("run by make bench ONLY=scale")
	}
	var c scale.Case
	testfarm.NoError(t, json.Unmarshal([]byte(*caseJSON), &c))

	testfarm.TestLarge(t, func(t *testing.T) {
		if result := startRollout(t, c).measure(); !t.Failed() {
			testfarm.NoError(t, json.NewEncoder(os.Stdout).Encode(result))
		}
	})
}

// If waves follow each other without a pause, the swarm of the first waves is still open, and its root delegates later
// hosts to children that have the whole blob. These children must not push pieces that the new host also requests from
// its neighbours.
func TestWavesWithoutPauseAvoidDuplicatePieces(t *testing.T) {
	if !testsize.Long() {
		t.Skip("simulates 64 hosts; run by make test-long")
	}
	testfarm.TestLarge(t, func(t *testing.T) {
		r := startRollout(t, scale.Case{Scenario: scale.Waves, Hosts: 64, ImageBytes: 16 << 20, LinkGbit: 1})
		r.pause = 0

		if got := r.measure().ReceivedCopies; got > 1.1 {
			t.Errorf("the hosts received %.2f copies of the image; want at most 1.1", got)
		}
	})
}

// A rollout is a farm whose upstream serves the image of a scale.Case.
type rollout struct {
	scale.Case
	t     *testing.T
	farm  *testfarm.Farm
	image *images.Image
	pause time.Duration // between waves
}

func startRollout(t *testing.T, c scale.Case) *rollout {
	options := testfarm.Options{Servers: 3, Agents: c.Hosts - 3, OnDisk: true}
	if c.Scenario == scale.Cached {
		options = testfarm.Options{Servers: 1, OnDisk: true}
	}
	f := testfarm.Start(t, options)

	eighth := c.ImageBytes / 8
	image := testfarm.PutImage(t, f, 1, testfarm.AppRepo, tag, 4*eighth, 3*eighth, eighth)
	if c.Scenario == scale.Cached {
		// The other hosts join after this pull. Otherwise, they would cache the layers that they own.
		testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), f.Nodes[0], testfarm.AppRepo, tag))
		for range c.Hosts - 1 {
			f.AddAgent(nil)
		}
		f.Settle()
	}

	rate := c.LinkGbit * testfarm.Gbit
	link := simnet.NetworkLink{Up: rate, Down: rate, Delay: simnet.LAN().Delay}
	f.HubHost.SetNetworkLink(link)
	for _, n := range f.Nodes {
		n.Host.SetNetworkLink(link)
	}

	time.Sleep(settleTime)
	return &rollout{Case: c, t: t, farm: f, image: image, pause: wavePause}
}

func (r *rollout) measure() scale.Result {
	pullers := r.farm.Nodes
	waves := 1
	var victims []*testfarm.Node
	switch r.Scenario {
	case scale.Concurrent:
	case scale.Waves:
		waves = 10
	case scale.PowerLoss:
		victims = r.chooseVictims()
		pullers = r.farm.Others(victims...)
	case scale.Cached:
		pullers = pullers[1:]
	default:
		r.t.Fatalf("unknown scenario %q", r.Scenario)
	}

	before := r.traffic(pullers)
	var total, median time.Duration
	var pulling sync.WaitGroup
	pulling.Go(func() { total, median = r.pullInWaves(pullers, waves) })
	if len(victims) > 0 {
		r.cutPowerDuringPull(victims)
	}
	pulling.Wait()
	time.Sleep(trailingTime)
	after := r.traffic(pullers)

	var size, maxSent int64
	for _, layer := range r.image.Layers {
		size += layer.Size
	}
	for i := range after.sent {
		maxSent = max(maxSent, after.sent[i]-before.sent[i])
	}

	copies := func(bytes int64) float64 { return float64(bytes) / float64(size) }
	return scale.Result{
		Seconds:        total.Seconds(),
		MedianSeconds:  median.Seconds(),
		LimitSeconds:   float64(waves) * testfarm.TimeFor(size, r.LinkGbit*testfarm.Gbit).Seconds(),
		UpstreamCopies: copies(after.upstream - before.upstream),
		ReceivedCopies: copies(after.received-before.received) / float64(len(pullers)),
		MaxSentCopies:  copies(maxSent),
	}
}

// pullInWaves pulls the image on each of the nodes. It returns the total duration of the waves, and the median duration
// of a pull.
func (r *rollout) pullInWaves(nodes []*testfarm.Node, waves int) (total, median time.Duration) {
	took := make([]time.Duration, len(nodes))
	for i := range waves {
		if i > 0 {
			time.Sleep(r.pause)
		}

		start := time.Now()
		var wave sync.WaitGroup
		for at := i * len(nodes) / waves; at < (i+1)*len(nodes)/waves; at++ {
			wave.Go(func() {
				if err := testfarm.PullImageOnce(r.t.Context(), nodes[at], testfarm.AppRepo, tag); err != nil {
					r.t.Errorf("pull on %s: %v", nodes[at].Name(), err)
				}
				took[at] = time.Since(start)
			})
		}
		wave.Wait()
		total += time.Since(start)
	}

	slices.Sort(took)
	return total, took[len(took)/2]
}

// chooseVictims returns 5% of the nodes, rounded up: the largest layer's owner, and the agents that were added last.
func (r *rollout) chooseVictims() []*testfarm.Node {
	count := (r.Hosts + 19) / 20
	owner := r.farm.Owner(oci.MustDigest(r.image.Layers[0].Digest.String()))
	others := r.farm.Others(owner)
	return append(others[len(others)-count+1:], owner)
}

// cutPowerDuringPull starts a pull on each victim, and cuts their power when the upstream has sent half of the largest
// layer.
func (r *rollout) cutPowerDuringPull(victims []*testfarm.Node) {
	var pulls sync.WaitGroup
	defer pulls.Wait()
	ctx, cancel := context.WithCancel(r.t.Context())
	defer cancel()
	for _, n := range victims {
		pulls.Go(func() { _ = testfarm.PullImageOnce(ctx, n, testfarm.AppRepo, tag) })
	}

	largest := r.image.Layers[0]
	for testfarm.UpstreamBytes(r.farm, largest.Digest) < largest.Size/2 && !r.t.Failed() {
		time.Sleep(time.Millisecond)
	}
	r.farm.CutPower(victims...)
}

// traffic holds byte counts since the farm started.
type traffic struct {
	upstream int64   // layer data that the upstream sent
	received int64   // total for the pulling hosts
	sent     []int64 // for each host in the farm
}

func (r *rollout) traffic(pullers []*testfarm.Node) traffic {
	var total traffic
	for _, layer := range r.image.Layers {
		total.upstream += testfarm.UpstreamBytes(r.farm, layer.Digest)
	}
	for _, n := range pullers {
		total.received += n.Host.Received()
	}
	for _, n := range r.farm.Nodes {
		total.sent = append(total.sent, n.Host.Sent())
	}
	return total
}
