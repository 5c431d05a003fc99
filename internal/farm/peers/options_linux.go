package peers

import "golang.org/x/sys/unix"

// useBBR selects BBR congestion control if available. Pieces are sent over many concurrent connections, and CUBIC would
// fill the link's queue until packets drop, delaying acknowledgements to the upstream.
func useBBR(fd int) { _ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "bbr") }
