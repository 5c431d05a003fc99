package transfer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/transfer/search"
)

// A farm in virtual time cannot show this, because its timers are never late (P1).
func TestABusyHostStartsNoTrialBecauseOfARate(t *testing.T) {
	for name, c := range map[string]struct {
		pause    time.Duration // of this process
		diskRate int64
		rootRate int64
		want     bool
	}{
		"a quiet host":                       {rootRate: 1000, want: true},
		"short of CPU":                       {rootRate: 1000, pause: 200 * time.Millisecond},
		"a slow disk":                        {rootRate: 1000, diskRate: slowRateThreshold / 2},
		"short of CPU, beside a silent root": {pause: 200 * time.Millisecond, want: true},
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
					t.Errorf("confirmDelay = %v; want %v", got, c.want)
				}
			})
		})
	}
}
