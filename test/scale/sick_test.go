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
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/scale"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

var sickJSON = flag.String("sick", "", "the scale.SickCase to measure, as `JSON`")

const (
	// idleTime separates two pulls. It lets swarms close, and cached tags expire.
	idleTime = 15 * time.Second
	// A flapping host hangs for hangTime, and then works for recoveryTime.
	hangTime, recoveryTime = 6 * time.Second, 2 * time.Second
)

// TestMeasureSick measures the case in the -sick flag, and prints its scale.SickResult as one line of JSON.
func TestMeasureSick(t *testing.T) {
	if *sickJSON == "" {
		t.Skip("run by make bench ONLY=scale-sick")
	}
	var c scale.SickCase
	testfarm.NoError(t, json.Unmarshal([]byte(*sickJSON), &c))

	testfarm.TestLarge(t, func(t *testing.T) {
		if result := startSickFarm(t, c).measure(); !t.Failed() {
			testfarm.NoError(t, json.NewEncoder(os.Stdout).Encode(result))
		}
	})
}

// One sick host delays the other hosts by at most 1.5 seconds in any role, and causes no second download (P1, P3).
func TestSickHostDelaysOthersOnlyBriefly(t *testing.T) {
	t.Parallel()
	scenarios := []scale.Scenario{scale.SlowOwner, scale.HungOwner, scale.HungTagServer, scale.KilledLeader}
	for _, scenario := range scenarios {
		t.Run(string(scenario), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				c := scale.SickCase{Scenario: scenario, Hosts: 6, LayerBytes: []int64{6 << 20}, Seed: 1}
				got := startSickFarm(t, c).measure()

				if got.Seconds > 1.5 || got.UpstreamCopies != 1 {
					t.Errorf("slowest pull took %.2f s with %.2f upstream copies; want at most 1.5 s and 1 copy",
						got.Seconds, got.UpstreamCopies)
				}
			})
		})
	}
}

// A sickFarm is a farm whose upstream serves the image of a scale.SickCase.
type sickFarm struct {
	scale.SickCase
	t     *testing.T
	farm  *testfarm.Farm
	image *images.Image
	owner *testfarm.Node // of the largest layer
}

// startSickFarm returns a farm in which every host has pulled an unrelated image, as in a farm that is in use.
func startSickFarm(t *testing.T, c scale.SickCase) *sickFarm {
	isMeasuring := *sickJSON != "" // the benchmark kills this process, and then deletes its temporary directory
	f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: c.Hosts - 3, Seed: c.Seed, OnDisk: isMeasuring})
	s := &sickFarm{SickCase: c, t: t, farm: f}
	s.image = testfarm.PutImage(t, f, 100+c.Seed, testfarm.AppRepo, tag, c.LayerBytes...)
	s.owner = f.Owner(oci.MustDigest(s.image.Layers[0].Digest.String()))

	const earlier = "earlier"
	testfarm.PutImage(t, f, 99, testfarm.AppRepo, earlier, 2<<20)
	time.Sleep(settleTime)
	s.pull(earlier, f.Nodes)
	time.Sleep(idleTime)
	return s
}

func (s *sickFarm) measure() scale.SickResult {
	var slowest time.Duration
	if s.Scenario == scale.SlowOwner {
		slowest = s.pullNewImage()
	} else {
		slowest = s.pullLaterWaves()
	}
	time.Sleep(trailingTime)

	var size, sent int64
	for _, layer := range s.image.Layers {
		size += layer.Size
		sent += testfarm.UpstreamBytes(s.farm, layer.Digest)
	}
	return scale.SickResult{Seconds: slowest.Seconds(), UpstreamCopies: float64(sent) / float64(size)}
}

// pullNewImage returns the duration of the slowest pull by a healthy host. The owner pulls the image too.
func (s *sickFarm) pullNewImage() time.Duration {
	s.slowDown(s.owner)
	var own sync.WaitGroup
	defer own.Wait()
	own.Go(func() { s.pull(tag, []*testfarm.Node{s.owner}) })
	return s.pull(tag, s.farm.Others(s.owner))
}

// pullLaterWaves returns the duration of the slowest pull after the fault.
func (s *sickFarm) pullLaterWaves() (slowest time.Duration) {
	sick := s.sickNodes()
	others := s.farm.Others(append(slices.Clone(sick), s.owner)...)
	s.pull(tag, slices.Concat(sick, others[:s.Hosts/2-len(sick)]))
	time.Sleep(idleTime)
	pullers := others[len(others)-(s.Hosts+3)/4:]

	ctx, stop := context.WithCancel(s.t.Context())
	var faults sync.WaitGroup
	defer faults.Wait()
	defer stop()

	waves := 1
	for i, n := range sick {
		switch {
		case s.Scenario == scale.FlappingOwner || s.Scenario == scale.FlappingHosts:
			waves = min(4, len(pullers))
			faults.Go(func() { s.flap(ctx, n, time.Duration(i)*time.Second) })
		case s.IsHealthy:
		case s.Scenario == scale.SlowHolders:
			s.slowDown(n)
		case s.Scenario == scale.KilledLeader:
			s.farm.Kill(n)
		default:
			n.Host.Disconnect()
			defer n.Host.Reconnect()
		}
	}

	// Each wave starts a little later in the flapping hosts' cycle than the previous one.
	start := time.Now()
	for i := range waves {
		time.Sleep(time.Until(start.Add(time.Duration(i) * (hangTime + recoveryTime + time.Second))))
		slowest = max(slowest, s.pull(tag, pullers[i*len(pullers)/waves:(i+1)*len(pullers)/waves]))
	}
	return slowest
}

func (s *sickFarm) sickNodes() []*testfarm.Node {
	switch s.Scenario {
	case scale.HungOwner, scale.FlappingOwner:
		return []*testfarm.Node{s.owner}
	case scale.HungTagServer:
		repo := oci.Repository{Upstream: oci.DockerHub, Path: testfarm.AppRepo}
		return []*testfarm.Node{s.farm.ServerOfRepository(repo)}
	case scale.KilledLeader:
		return []*testfarm.Node{s.farm.Nodes[0].Leader()}
	case scale.SlowHolders, scale.FlappingHosts: // one of them is the owner, which has the layer in any case
		agents := slices.DeleteFunc(s.farm.Agents(), func(n *testfarm.Node) bool { return n == s.owner })
		if count := s.Hosts / 20; count > 1 {
			return append(agents[:count-1], s.owner)
		}
		return agents[:1]
	}

	s.t.Fatalf("unknown scenario %q", s.Scenario)
	return nil
}

func (s *sickFarm) slowDown(n *testfarm.Node) {
	if !s.IsHealthy {
		const rate = scale.SlowMbit * testfarm.Mbit
		n.Host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate, Delay: simnet.LAN().Delay})
	}
}

// flap waits for delay, and then lets a host hang and recover until ctx is done.
func (s *sickFarm) flap(ctx context.Context, n *testfarm.Node, delay time.Duration) {
	for !s.IsHealthy && sleep.For(ctx, delay) == nil {
		n.Host.Disconnect()
		_ = sleep.For(ctx, hangTime)
		n.Host.Reconnect()
		delay = recoveryTime
	}
}

// pull pulls a tag on the nodes concurrently, and returns the duration of the slowest pull.
func (s *sickFarm) pull(tag string, nodes []*testfarm.Node) time.Duration {
	start := time.Now()
	var pulls sync.WaitGroup
	for _, n := range nodes {
		pulls.Go(func() {
			if err := testfarm.PullImageOnce(s.t.Context(), n, testfarm.AppRepo, tag); err != nil {
				s.t.Errorf("pull on %s: %v", n.Name(), err)
			}
		})
	}
	pulls.Wait()
	return time.Since(start)
}
