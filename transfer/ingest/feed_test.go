package ingest

import (
	"testing"
	"time"
)

// tunedConns simulates a download and returns the number of connections that the tuner chooses. Each connection is
// limited to perConnection bytes per second, and their total rate is limited to link.
func tunedConns(maxConns int, perConnection, link float64) int {
	tuner := newConnTuner(maxConns, 0)
	now := time.Unix(0, 0)

	for i := range int64(100_000) {
		rate := min(float64(tuner.conns)*perConnection, link)
		const n = 1 << 20
		now = now.Add(time.Duration(float64(n) / rate * float64(time.Second)))
		tuner.recordTotal(i*n, now)
		if tuner.settled {
			break
		}
	}
	return tuner.conns
}

func TestConnTunerAddsConnectionsUntilLinkIsSaturated(t *testing.T) {
	for _, c := range []struct {
		name                string
		maxConns            int
		perConnection, link float64
		want                int
	}{
		{"one connection saturates link", 4, 50e6, 50e6, 1},
		{"low per-connection rate", 4, 10e6, 1e9, 4},
		{"two connections saturate link", 4, 10e6, 20e6, 2},
		{"limited to one connection", 1, 10e6, 1e9, 1},
		{"limited to three connections", 3, 10e6, 1e9, 3},
	} {
		if got := tunedConns(c.maxConns, c.perConnection, c.link); got != c.want {
			t.Errorf("%s: tuner chose %d connections; want %d", c.name, got, c.want)
		}
	}
}
