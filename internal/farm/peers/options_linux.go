package peers

import "golang.org/x/sys/unix"

// useBBR selects the TCP congestion control BBR, if the kernel has it. Pieces leave over many connections at once.
// Cubic fills the network link's queue until packets are lost, which delays the acknowledgements to the upstream.
func useBBR(fd int) { _ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "bbr") }
