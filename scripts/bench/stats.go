//go:build linux

package main

import (
	"math"
	"slices"
	"time"
)

// median returns the median of the values, or NaN when there are none.
func median(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(values))
	middle := len(sorted) / 2
	if len(sorted)%2 == 1 {
		return sorted[middle]
	}
	return (sorted[middle-1] + sorted[middle]) / 2
}

// percentile returns the smallest of the sorted values that at least the share q (0 to 1) of them do not exceed. It returns 0
// when there are none.
func percentile(sorted []time.Duration, q float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	rank := int(math.Ceil(q * float64(len(sorted))))
	return sorted[min(max(rank, 1), len(sorted))-1]
}

func mean(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += v
	}
	return sum / float64(len(values))
}

// A pullBound is the theoretical minimum for the time in which hosts with equal full-duplex links can all get the same bytes
// from one upstream (Kumar and Ross, 2006).
type pullBound struct {
	bytes    float64 // of the image
	upstream float64 // bytes a second that the upstream sends
	link     float64 // bytes a second that a host's link carries, each way
	hosts    int
}

// together returns the bound in seconds for hosts that start at the same time.
func (p pullBound) together() float64 {
	n := float64(p.hosts)
	return max(p.bytes/p.upstream, p.bytes/p.link, n*p.bytes/(p.upstream+n*p.link))
}

// after returns the bound in seconds for a host that starts that many seconds after the first one, counted from its own start.
func (p pullBound) after(seconds float64) float64 {
	return max(p.bytes/p.link, p.bytes/p.upstream-seconds)
}
