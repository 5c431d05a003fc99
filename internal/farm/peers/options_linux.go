package peers

import "golang.org/x/sys/unix"

// useBBR selects BBR congestion control if it is available. With CUBIC, concurrent piece transfers would fill the
// link's queue and delay the ACKs for upstream downloads.
func useBBR(fd int) { _ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "bbr") }
