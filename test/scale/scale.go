// Package scale measures pulls in large farms of complete nodes that run in virtual time. Links are simulated, and
// computation takes no time, so the results show how the protocols scale but not what they cost in CPU time.
//
// Virtual time is available only in tests, so the measurement is a test, TestMeasure. For each [Case], the scale
// benchmarks in scripts/bench run that test in a new process and read back a [Result]. Run them with make bench
// ONLY=scale,scale-waves,scale-power.
package scale

// A Scenario specifies which hosts pull the image, and when.
type Scenario string

const (
	// Concurrent makes all hosts pull a new image at the same time.
	Concurrent Scenario = "concurrent"
	// Waves makes the hosts pull a new image in ten waves of equal size. Each wave starts ten seconds after the
	// previous wave has finished.
	Waves Scenario = "waves"
	// PowerLoss is like Concurrent, but 5% of the hosts lose power when the upstream has sent half of the largest
	// layer. These hosts include that layer's owner, and are excluded from the Result.
	PowerLoss Scenario = "power-loss"
	// Cached makes all hosts except one pull an image that the remaining host has cached.
	Cached Scenario = "cached"
)

// A Case describes one measurement.
type Case struct {
	Scenario   Scenario
	Hosts      int
	ImageBytes int64 // total size of the image's three layers
	LinkGbit   int64 // speed of every link, including the upstream's, in Gbit/s
}

// A Result is the outcome of a Case. Host traffic includes all protocols, but not TCP/IP headers. If a pull fails,
// the measurement fails and has no Result.
type Result struct {
	Seconds        float64 // virtual time until the last pull finished, excluding the pauses between waves
	MedianSeconds  float64 // duration of the median host's pull
	LimitSeconds   float64 // time to transfer the image over one link, multiplied by the number of waves
	UpstreamCopies float64 // layer bytes that the upstream sent, in copies of the image
	ReceivedCopies float64 // mean traffic that the pulling hosts received, in copies of the image
	MaxSentCopies  float64 // traffic that the busiest host sent, in copies of the image
}
