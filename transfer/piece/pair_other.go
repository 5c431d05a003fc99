//go:build !amd64 || purego

package piece

const canPair = false

func blocksOfTwo(_, _ *laneState, _, _ *byte, _ int, _ *[64]uint32) {
	panic("piece: this processor cannot hash two pieces at once")
}
