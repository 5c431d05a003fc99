package piece

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"math/big"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// partnerWait is how long a piece waits for a second one.
	partnerWait = 2 * time.Millisecond
	// busyGap is the longest time between two pieces at which waiting pays. On a slower link, hashing costs little.
	busyGap = 20 * time.Millisecond
	// minPieces is the size of the smallest blob for which the saved work outweighs the wait.
	minPieces = 16
	// maxRun limits the bytes of one call to blocksOfTwo, which the Go scheduler cannot interrupt.
	maxRun = 64 << 10
)

// A Checker checks pieces, two at once when they arrive together. Each SHA instruction of x86 waits for the result of the one before,
// so a second piece fills the gaps at nearly no cost. A Checker may be shared by goroutines.
type Checker struct {
	offers   chan *check
	previous atomic.Int64 // when the last piece came, in nanoseconds of Unix time
}

// NewChecker returns a Checker.
func NewChecker() *Checker { return &Checker{offers: make(chan *check)} }

// A check is a piece that waits for its result.
type check struct {
	lane
	want    []byte // the midstate after the piece
	matches chan bool
}

// Check is List.Check. While pieces arrive fast, it waits up to 2 ms for another piece, which may be of any blob.
func (c *Checker) Check(l *List, i int, parts ...[]byte) error {
	now := time.Now().UnixNano()
	isBusy := time.Duration(now-c.previous.Swap(now)) < busyGap
	if !isBusy || !isPairable(l, i, parts) {
		return l.Check(i, parts...)
	}
	start, end := l.ends(i)
	mine := &check{lane: newLane(start, parts), want: end, matches: make(chan bool, 1)}
	timeout := time.NewTimer(partnerWait)
	defer timeout.Stop()
	select {
	case c.offers <- mine:
	case other := <-c.offers:
		hashTwo(&mine.lane, &other.lane)
		other.matches <- bytes.Equal(other.midstate(), other.want)
		mine.matches <- bytes.Equal(mine.midstate(), mine.want)
	case <-timeout.C:
		return l.Check(i, parts...)
	}
	if !<-mine.matches {
		return &oci.MismatchError{Digest: l.Digest(), Piece: i}
	}
	return nil
}

// isPairable reports whether the parts are a full piece between two SHA-256 midstates. A client waits for the first piece, and the
// last one needs padding.
func isPairable(l *List, i int, parts [][]byte) bool {
	if !canPair || l.alg.stateSize != sha256.Size || l.Count() < minPieces {
		return false
	}
	if i == 0 || i == l.Count()-1 {
		return false
	}
	var n int64
	for _, part := range parts {
		n += int64(len(part))
	}
	return n == l.PieceSize() && n%sha256.BlockSize == 0
}

// A laneState is a SHA-256 chaining value, with its words in laneOrder.
type laneState [8]uint32

// laneOrder is the order in which the SHA instructions keep the words A to H: F, E, B, A, H, G, D, C.
var laneOrder = [8]int{5, 4, 1, 0, 7, 6, 3, 2}

// A lane is one of two hashes that run together. Its input is a whole number of blocks, cut at any places.
type lane struct {
	state  laneState
	run    []byte   // whole blocks that are hashed next
	rest   []byte   // of the current part, behind run
	parts  [][]byte // behind rest
	joined [sha256.BlockSize]byte
}

func newLane(midstate []byte, parts [][]byte) lane {
	l := lane{parts: parts}
	for i, word := range laneOrder {
		l.state[i] = binary.BigEndian.Uint32(midstate[4*word:])
	}
	return l
}

func (l *lane) midstate() []byte {
	midstate := make([]byte, sha256.Size)
	for i, word := range laneOrder {
		binary.BigEndian.PutUint32(midstate[4*word:], l.state[i])
	}
	return midstate
}

// refill reports whether input is left, and sees to it that run is not empty then. It copies only a block that spans parts.
func (l *lane) refill() bool {
	if len(l.run) > 0 {
		return true
	}
	if whole := len(l.rest) - len(l.rest)%sha256.BlockSize; whole > 0 {
		l.run, l.rest = l.rest[:whole], l.rest[whole:]
		return true
	}
	for filled := 0; ; {
		n := copy(l.joined[filled:], l.rest)
		filled, l.rest = filled+n, l.rest[n:]
		if filled == sha256.BlockSize {
			l.run = l.joined[:]
			return true
		}
		if len(l.parts) == 0 {
			return false
		}
		l.rest, l.parts = l.parts[0], l.parts[1:]
	}
}

// hashTwo hashes all input of both lanes.
func hashTwo(a, b *lane) {
	for a.refill() && b.refill() {
		advance(a, b)
	}
	for _, longer := range []*lane{a, b} {
		for longer.refill() {
			advance(longer, &lane{run: longer.run})
		}
	}
}

// advance hashes as much as both runs have.
func advance(a, b *lane) {
	n := min(len(a.run), len(b.run), maxRun)
	blocksOfTwo(&a.state, &b.state, &a.run[0], &b.run[0], n/sha256.BlockSize, &roundConstants)
	a.run, b.run = a.run[n:], b.run[n:]
}

// roundConstants are the first 32 bits of the fractions of the cube roots of the first 64 primes (FIPS 180-4, 4.2.2).
var roundConstants = func() (k [64]uint32) {
	for n, i := int64(2), 0; i < len(k); n++ {
		if big.NewInt(n).ProbablyPrime(0) { // exact for small numbers
			_, fraction := math.Modf(math.Cbrt(float64(n)))
			k[i] = uint32(fraction * (1 << 32))
			i++
		}
	}
	return k
}()
