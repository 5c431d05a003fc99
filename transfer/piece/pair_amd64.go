//go:build !purego

package piece

import (
	"crypto/fips140"

	"golang.org/x/sys/cpu"
)

// canPair reports whether blocksOfTwo may be called. AVX2 proves that the processor has leaf 7 of CPUID, and SSE4.1. In FIPS mode
// only the validated module may hash.
var canPair = cpu.X86.HasAVX2 && extendedFeatures()&shaExtensions != 0 && !fips140.Enabled()

const shaExtensions = 1 << 29

// extendedFeatures returns register EBX of CPUID leaf 7.
func extendedFeatures() uint32

// blocksOfTwo advances two SHA-256 states by the same number of blocks, at least one. k holds the round constants.
//
//go:noescape
func blocksOfTwo(a, b *laneState, dataA, dataB *byte, blocks int, k *[64]uint32)
