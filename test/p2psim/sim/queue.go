package sim

import (
	"time"
)

type eventKind uint8

const (
	evUplink   eventKind = iota // a: host whose uplink can send
	evWake                      // a: host whose scheduler has something to do
	evMessage                   // b: message that arrives
	evPiece                     // b: flow whose last packet arrives
	evRelease                   // b: delayed messages that arrive
	evStart                     // a: host that starts
	evPeerLost                  // a: dead host whose connections time out
	evTakeover                  // a new owner takes over
)

type event struct {
	at   time.Duration
	seq  uint32
	b    int32
	a    int32
	kind eventKind
}

// queue is a priority queue of events by time: a heap with four children per node, which is faster here than a binary
// one. Simultaneous events stay in insertion order.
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
