package peers

import "golang.org/x/sys/unix"

// useBBR selects BBR congestion control if it is available. Pieces are sent over many concurrent connections. With
// CUBIC, these would fill the link's queue until packets drop, which delays the ACKs for upstream downloads.
func useBBR(fd int) { _ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "bbr") }
