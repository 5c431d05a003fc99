//go:build !linux

package peers

// useBBR does nothing: only Linux has BBR.
func useBBR(int) {}
