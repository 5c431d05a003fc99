package transfer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/transfer/search"
)

// A host with an overloaded CPU or disk must not switch to the upstream just because a peer seems slow, since the host
// itself may be the bottleneck (P1). It may still try the upstream if the peer's download has stalled completely. This
// is a unit test because the farm tests use virtual time, in which CPU overload cannot occur.
func TestOverloadedHostDoesNotBlamePeerForSlowDownload(t *testing.T) {
	for name, c := range map[string]struct {
		pause    time.Duration // simulated scheduling delay of the local process
		diskRate int64
		rootRate int64
		want     bool
	}{
		"idle host":                         {rootRate: 1000, want: true},
		"CPU overload":                      {rootRate: 1000, pause: 200 * time.Millisecond},
		"slow disk":                         {rootRate: 1000, diskRate: slowRateThreshold / 2},
		"CPU overload and stalled download": {pause: 200 * time.Millisecond, want: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				disk := &baddisk.Disk{}
				mgr, _ := newManager(t, 2, disk)
				s := newBlobSwarm(t.Context(), mgr.resources, oci.FromBytes(oci.SHA256, nil))
				s.rootPath.add(&parent{id: "n1", pace: pace{slowDownload: true, downloadRate: c.rootRate}})
				mgr.peers.RecordPause(c.pause)
				disk.Limit(c.diskRate)

				delay := search.Delay{Node: "n1", Rate: float64(c.rootRate), InDownload: true}
				if got := s.confirmDelay(t.Context(), delay); got != c.want {
					t.Errorf("host attributed the slow download to its peer: got %v; want %v", got, c.want)
				}
			})
		})
	}
}
