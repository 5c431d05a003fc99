package piece

import (
	"bytes"
	"crypto/sha256"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

func needPairs(tb testing.TB) {
	tb.Helper()
	if !canPair {
		tb.Skip("this processor has no SHA extensions of x86")
	}
}

func noise(seed byte, n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(data)
	return data
}

// cut returns data in parts of the given lengths, and the rest.
func cut(data, lengths []byte) (parts [][]byte) {
	for _, length := range lengths {
		n := min(int(length), len(data))
		parts, data = append(parts, data[:n]), data[n:]
	}
	return append(parts, data)
}

func FuzzTwoLanesHashAsTheStandardLibraryDoes(f *testing.F) {
	needPairs(f)
	f.Add(noise(1, 96), noise(2, 96), []byte{}, []byte{})
	f.Add(noise(3, 1000), noise(4, 3000), []byte{1, 0, 63, 64, 65, 200}, []byte{128, 7})
	f.Add(noise(5, 2*maxRun+999), noise(6, 32), []byte{5}, []byte{0, 0})
	f.Fuzz(func(t *testing.T, a, b, cutsA, cutsB []byte) {
		if len(a) < sha256.Size || len(b) < sha256.Size {
			return
		}
		alg := algorithmNamed(oci.SHA256)
		prepare := func(input, cuts []byte) (lane, []byte) {
			start, data := input[:sha256.Size], input[sha256.Size:]
			data = data[:len(data)-len(data)%sha256.BlockSize]
			h := alg.resume(start, 0)
			_, _ = h.Write(data)
			return newLane(start, cut(data, cuts)), alg.state(h)
		}
		laneA, wantA := prepare(a, cutsA)
		laneB, wantB := prepare(b, cutsB)
		hashTwo(&laneA, &laneB)
		if !bytes.Equal(laneA.midstate(), wantA) || !bytes.Equal(laneB.midstate(), wantB) {
			t.Errorf("midstates %x and %x; want %x and %x", laneA.midstate(), laneB.midstate(), wantA, wantB)
		}
	})
}

func BenchmarkHashTwo(b *testing.B) {
	needPairs(b)
	parts := slices.Collect(slices.Chunk(noise(1, 1<<20), 16<<10-5))
	b.SetBytes(2 << 20)
	for b.Loop() {
		hashTwo(&lane{parts: parts}, &lane{parts: parts})
	}
}
