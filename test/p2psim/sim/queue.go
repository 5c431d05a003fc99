package sim

import (
	"time"
)

type eventKind uint8

const (
	evUplink   eventKind = iota // host a's uplink can send
	evWake                      // host a's scheduler is due to run
	evMessage                   // message b arrives
	evPiece                     // the last packet of flow b arrives
	evRelease                   // the messages in s.delayed[b] arrive
	evStart                     // host a starts
	evPeerLost                  // other hosts detect that host a is dead
	evTakeover                  // a new owner takes over
)

type event struct {
	at   time.Duration
	seq  uint32
	b    int32
	a    int32
	kind eventKind
}

// queue is a priority queue of events ordered by time, and then by insertion order. It uses a 4-ary heap, which is
// faster than a binary heap for this workload.
type queue struct {
	events []event
	seq    uint32
}

func before(x, y *event) bool {
	if x.at != y.at {
		return x.at < y.at
	}
	return int32(x.seq-y.seq) < 0
}

func (q *queue) push(e event) {
	q.seq++
	e.seq = q.seq
	q.events = append(q.events, e)

	i := len(q.events) - 1
	for i > 0 {
		up := (i - 1) / 4
		if !before(&e, &q.events[up]) {
			break
		}
		q.events[i] = q.events[up]
		i = up
	}
	q.events[i] = e
}

// pop removes and returns the earliest event. The queue must not be empty.
func (q *queue) pop() event {
	top := q.events[0]
	n := len(q.events) - 1
	e := q.events[n]
	q.events = q.events[:n]
	if n == 0 {
		return top
	}

	i := 0
	for {
		least := 4*i + 1
		if least >= n {
			break
		}
		for c := least + 1; c < min(4*i+5, n); c++ {
			if before(&q.events[c], &q.events[least]) {
				least = c
			}
		}

		if !before(&q.events[least], &e) {
			break
		}
		q.events[i] = q.events[least]
		i = least
	}

	q.events[i] = e
	return top
}
