package swarm

import "time"

// An estimate tracks a duration's moving mean and deviation, like TCP's round-trip time estimator.
type estimate struct {
	mean, dev time.Duration
	n         int
}

func (e *estimate) add(d time.Duration) {
	e.n++
	if e.n == 1 {
		e.mean = d
		e.dev = d / 2
		return
	}
	diff := d - e.mean
	e.mean += diff / 8
	e.dev += (diff.Abs() - e.dev) / 4
}

// limit returns the threshold for a late response: twice the mean, or more if the deviation is high.
func (e *estimate) limit() time.Duration {
	return max(2*e.mean, e.mean+4*e.dev)
}
