package sim_test

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/p2psim/sim"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	gbit = 1e9 / 8
	mbit = 1e6 / 8
)

// worstRun runs the simulation with up to n seeds and returns the result with the highest mean pull time.
func worstRun(t *testing.T, n int, configure func(*sim.Config)) sim.Result {
	t.Helper()
	return slices.MaxFunc(runSeeds(t, n, configure), func(a, b sim.Result) int { return cmp.Compare(a.Mean, b.Mean) })
}

// runSeeds runs the simulation with seeds 1 to n and returns the results. Except under "make test-long", it uses only
// seed 1.
func runSeeds(t *testing.T, n int, configure func(*sim.Config)) []sim.Result {
	t.Helper()
	if !testsize.Long() {
		n = 1
	}

	var results []sim.Result
	for seed := range uint64(n) {
		cfg := sim.Default()
		cfg.Seed = seed + 1
		configure(&cfg)
		r, err := sim.Run(cfg)
		if err != nil {
			t.Fatal(err)
		}
		results = append(results, r)
	}
	return results
}

func checkAtMost(t *testing.T, what string, got, want float64) {
	t.Helper()
	if got > want {
		t.Errorf("%s = %.3f; want at most %.3f", what, got, want)
	}
}

func checkFetchedOnce(t *testing.T, r sim.Result) {
	t.Helper()
	if r.UpstreamRatio != 1 {
		t.Errorf("upstream sent %.3f times the blob size; want exactly 1 copy", r.UpstreamRatio)
	}
}

// With up to 32 hosts, the mean pull time is within a few percent of the theoretical minimum.
func TestPullTimeIsNearOptimalInSmallFarm(t *testing.T) {
	for hosts, limit := range map[int]float64{1: 1.01, 2: 1.01, 3: 1.02, 4: 1.02, 8: 1.03, 32: 1.06} {
		r := worstRun(t, 5, func(c *sim.Config) { c.Hosts = hosts })
		checkAtMost(t, "mean pull time / theoretical minimum", r.Mean, limit)
		checkFetchedOnce(t, r)
	}
}

// With up to 512 hosts, the mean pull time is within 10% of the theoretical minimum for a 1 GiB blob, and within 15%
// for a 512 MiB blob.
func TestPullTimeIsNearOptimalInLargeFarm(t *testing.T) {
	r := worstRun(t, 1, func(c *sim.Config) {
		c.Hosts = testsize.Pick(128, 512)
		c.Size = 512 << 20
	})
	checkAtMost(t, "mean pull time / theoretical minimum (512 MiB blob)", r.Mean, 1.15)
	checkFetchedOnce(t, r)

	if !testsize.Long() {
		return
	}
	r = worstRun(t, 1, func(c *sim.Config) { c.Hosts = 512 })
	checkAtMost(t, "mean pull time / theoretical minimum", r.Mean, 1.10)
	checkAtMost(t, "p99 pull time / theoretical minimum", r.P99, 1.13)
	checkAtMost(t, "control message bytes / piece bytes", r.Overhead, 0.002)
}

func TestPullTimeIsNearOptimalWithLimitedBandwidth(t *testing.T) {
	shaped := func(upstream float64) func(*sim.Config) {
		return func(c *sim.Config) {
			c.HostRate = 200 * mbit
			c.UpstreamRate = upstream
			c.Size = 256 << 20
		}
	}

	checkAtMost(t, "max pull time / theoretical minimum (100 Mbit/s upstream)",
		worstRun(t, 10, shaped(100*mbit)).Max, 1.03)
	checkAtMost(t, "max pull time / theoretical minimum (200 Mbit/s upstream)",
		worstRun(t, 10, shaped(200*mbit)).Max, 1.10)
}

// When the upstream is the bottleneck, the p99 pull time of the median run is within 3% of the theoretical minimum.
// Other runs may take one retransmission timeout longer, because the simulated network sometimes drops the message
// that a host needs to verify the end of the blob.
func TestPullTimeIsNearOptimalWithSlowUpstream(t *testing.T) {
	for _, rate := range []float64{gbit, 5 * gbit} {
		for _, hosts := range []int{8, testsize.Pick(24, 64)} {
			results := runSeeds(t, 3, func(c *sim.Config) {
				c.Hosts = hosts
				c.UpstreamRate = rate
			})

			var p99s []float64
			for _, r := range results {
				retransmission := sim.Default().RTO.Seconds() / r.Bound.Seconds()
				checkAtMost(t, "p99 pull time / theoretical minimum", r.P99, 1.03+retransmission)
				checkFetchedOnce(t, r)
				p99s = append(p99s, r.P99)
			}

			slices.Sort(p99s)
			checkAtMost(t, "p99 pull time / theoretical minimum (median run)", p99s[len(p99s)/2], 1.03)
		}
	}
}

func TestPullTimeIsNearOptimalWithStaggeredStarts(t *testing.T) {
	r := worstRun(t, 2, func(c *sim.Config) {
		c.Hosts = 64
		c.Rolling = 40 * time.Millisecond
	})
	checkAtMost(t, "mean pull time / theoretical minimum", r.Mean, 1.03)
	checkFetchedOnce(t, r)
}

// If one host has already cached a blob, the other hosts pull it in near-optimal time without using the upstream.
func TestPullTimeIsNearOptimalForCachedBlob(t *testing.T) {
	r := worstRun(t, 2, func(c *sim.Config) {
		c.Hosts = testsize.Pick(32, 64)
		c.Warm = true
	})
	checkAtMost(t, "mean pull time / theoretical minimum", r.Mean, 1.06)
	if r.UpstreamRatio != 0 {
		t.Errorf("upstream sent %.3f times the size of a cached blob; want no upstream traffic", r.UpstreamRatio)
	}
}

// Runs are deterministic, so a fault that leaves the result unchanged was never applied.
func TestRunAppliesFaults(t *testing.T) {
	run := func(faults ...sim.Fault) sim.Result {
		return worstRun(t, 1, func(c *sim.Config) {
			c.Size = 16 << 20
			c.Faults = faults
		})
	}

	healthy := run()
	for _, kind := range []sim.Kind{sim.Kill, sim.Cut} {
		for _, fault := range []sim.Fault{{Kind: kind}, {Kind: kind, At: 0.5}, {Kind: kind, At: 0.5, Owner: true}} {
			if run(fault) == healthy {
				t.Errorf("result with fault %+v = %+v; want it to differ from a run without faults", fault, healthy)
			}
		}
	}
}

// If the blob's owner crashes or is partitioned halfway through the download, pulls take at most twice the theoretical
// minimum time, and at most 5% of the blob is downloaded again (P3).
func TestPullTimeAfterOwnerFailure(t *testing.T) {
	for _, kind := range []sim.Kind{sim.Kill, sim.Cut} {
		r := worstRun(t, 3, func(c *sim.Config) {
			c.Hosts = 8
			c.Faults = []sim.Fault{{Kind: kind, Owner: true, At: 0.5}}
		})
		checkAtMost(t, "max pull time / theoretical minimum", r.Max, 2)
		checkAtMost(t, "upstream bytes / blob size", r.UpstreamRatio, 1.05)
	}
}

// If a peer crashes, is partitioned or sends corrupt data, the other hosts finish within 30% of the theoretical minimum
// time, and the blob is still downloaded from the upstream only once (P3).
func TestPullTimeIsBoundedAfterPeerFails(t *testing.T) {
	for _, kind := range []sim.Kind{sim.Kill, sim.Cut, sim.Lie} {
		for _, at := range []float64{0, 0.5} {
			r := worstRun(t, 3, func(c *sim.Config) {
				c.Hosts = 8
				c.Faults = []sim.Fault{{Kind: kind, At: at}}
			})

			checkAtMost(t, "max pull time / theoretical minimum with fault "+string(kind), r.Max, 1.3)
			checkFetchedOnce(t, r)
			if kind == sim.Lie && r.Accused != 1 {
				t.Errorf("%d hosts were blocked for sending corrupt pieces; want 1", r.Accused)
			}
		}
	}
}

// A blob is transferred into each zone only once, with at most 10% overhead (P11).
func TestPullCopiesBlobOncePerZone(t *testing.T) {
	for _, zones := range []int{2, 4} {
		for _, hosts := range []int{8, testsize.Pick(24, 64)} {
			r := worstRun(t, 2, func(c *sim.Config) {
				c.Hosts = hosts
				c.Zones = zones
			})
			checkAtMost(t, "blob copies transferred per remote zone", r.CrossRatio, 1.1)
			if r.CrossRatio < 1 {
				t.Errorf("blob copies transferred per remote zone = %.3f; want at least 1", r.CrossRatio)
			}
			checkFetchedOnce(t, r)
		}
	}
}

func TestRunIsDeterministic(t *testing.T) {
	cfg := sim.Default()
	cfg.Hosts = 32
	cfg.Size = 128 << 20

	a, err := sim.Run(cfg)
	if err != nil {
		t.Fatal(err)
	}
	b, err := sim.Run(cfg)
	if err != nil {
		t.Fatal(err)
	}

	cfg.Seed++
	c, err := sim.Run(cfg)
	if err != nil {
		t.Fatal(err)
	}

	if a != b {
		t.Errorf("Run() returned different results for the same seed:\n%+v\n%+v", a, b)
	}
	if a == c {
		t.Error("Run() returned identical results for different seeds; want different results")
	}
}

func TestValidateReportsAllErrors(t *testing.T) {
	cfg := sim.Config{Loss: 2, Faults: []sim.Fault{{Kind: "sneeze"}}}
	err := cfg.Validate()
	if err == nil {
		t.Fatal("Validate() = nil for an invalid config; want an error")
	}

	for _, want := range []string{
		"hosts is 0", "size", "piece", "rates", "rtt", "cores", "loss", "zones", "outstanding", "sneeze",
		"at least 2 hosts",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v; want an error that mentions %q", err, want)
		}
	}

	if _, err := sim.Run(cfg); err == nil {
		t.Error("Run() succeeded with an invalid config; want an error")
	}
}

// In a two-host farm, the upstream download completes even if the other host sends corrupt data and then crashes.
func TestPullSurvivesRepeatedPeerFaults(t *testing.T) {
	checkFetchedOnce(t, worstRun(t, 1, func(c *sim.Config) {
		c.Hosts = 2
		c.Faults = []sim.Fault{{Kind: sim.Lie}, {Kind: sim.Lie}, {Kind: sim.Kill}, {Kind: sim.Kill}}
	}))
}
