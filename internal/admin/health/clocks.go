package health

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// maxClockOffset is the largest accepted difference between a member's clock and the median.
const maxClockOffset = 5 * time.Minute

// checkClocks warns about each member whose clock differs from the median by more than maxClockOffset. Using the median
// identifies the skewed clock even if it belongs to the node that collected the status.
func (s *assessment) checkClocks() {
	var offsets []float64
	for n := range s.statuses() {
		offsets = append(offsets, n.ClockOffset)
	}
	if len(offsets) < 2 {
		return
	}

	slices.Sort(offsets)
	median := offsets[len(offsets)/2]
	if other := offsets[(len(offsets)-1)/2]; math.Abs(other) < math.Abs(median) {
		median = other // break ties in favour of the node that collected the status
	}

	for n := range s.statuses() {
		offset := time.Duration((n.ClockOffset - median) * float64(time.Second))
		if offset.Abs() <= maxClockOffset {
			continue
		}

		direction := "ahead of"
		if offset < 0 {
			direction = "behind"
		}
		s.warn(adminapi.WarnClock, n.ID,
			fmt.Sprintf("the clock is %v %s most other members: check the host's time synchronisation",
				offset.Abs().Round(time.Second), direction))
	}
}
