package transfer

import (
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/transfer/piece"
)

const (
	// partnerWait is how long a piece waits for a second one.
	partnerWait = 2 * time.Millisecond
	// busyGap is the longest time between two pieces at which waiting pays. On a slower link, hashing costs little.
	busyGap = 20 * time.Millisecond
	// minPairedPieces is the size of the smallest blob for which the saved work outweighs the wait.
	minPairedPieces = 16
)

// A checker checks pieces, two at once when they arrive together (ADR 31). It may be shared by goroutines.
type checker struct {
	offers   chan offer
	previous atomic.Int64 // when the last piece came, in nanoseconds of Unix time
}

// An offer is a piece that another goroutine checks together with its own.
type offer struct {
	piece.Unchecked
	result chan error
}

func newChecker() *checker { return &checker{offers: make(chan offer)} }

// check is List.Check. While pieces arrive fast, it waits up to partnerWait for another piece, which may be of any blob.
func (c *checker) check(list *piece.List, i int, parts ...[]byte) error {
	now := time.Now().UnixNano()
	isBusy := time.Duration(now-c.previous.Swap(now)) < busyGap
	mine := piece.Unchecked{List: list, Index: i, Parts: parts}
	if !isBusy || list.Count() < minPairedPieces || !mine.CanPair() {
		return list.Check(i, parts...)
	}
	timeout := time.NewTimer(partnerWait)
	defer timeout.Stop()
	result := make(chan error, 1)
	select {
	case c.offers <- offer{mine, result}:
		return <-result
	case other := <-c.offers:
		err, otherErr := piece.CheckTwo(mine, other.Unchecked)
		other.result <- otherErr
		return err
	case <-timeout.C:
		return list.Check(i, parts...)
	}
}
