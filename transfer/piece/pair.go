package piece

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"math/big"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxRun limits the bytes of one call to blocksOfTwo, which the Go scheduler cannot interrupt.
const maxRun = 64 << 10

// An Unchecked holds the arguments of List.Check.
type Unchecked struct {
	List  *List
	Index int
	Parts [][]byte
}

// CanPair reports whether CheckTwo takes u. That needs the SHA extensions of x86, and a full piece between two SHA-256 midstates.
func (u Unchecked) CanPair() bool {
	if !canPair || u.List.alg.stateSize != sha256.Size {
		return false
	}
	if u.Index == 0 || u.Index == u.List.Count()-1 {
		return false
	}
	var n int64
	for _, part := range u.Parts {
		n += int64(len(part))
	}
	return n == u.List.PieceSize() && n%sha256.BlockSize == 0
}

// CheckTwo is List.Check for two pieces, in little more than the time of one. Each SHA instruction waits for the result of the one
// before, and the second piece fills the gaps. It panics unless CanPair is true for both.
func CheckTwo(a, b Unchecked) (errA, errB error) {
	if !a.CanPair() || !b.CanPair() {
		panic("piece: these pieces cannot be paired")
	}
	startA, endA := a.List.ends(a.Index)
	startB, endB := b.List.ends(b.Index)
	laneA, laneB := newLane(startA, a.Parts), newLane(startB, b.Parts)
	hashTwo(&laneA, &laneB)
	return a.compare(laneA.midstate(), endA), b.compare(laneB.midstate(), endB)
}

func (u Unchecked) compare(got, want []byte) error {
	if !bytes.Equal(got, want) {
		return &oci.MismatchError{Digest: u.List.Digest(), Piece: u.Index}
	}
	return nil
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
