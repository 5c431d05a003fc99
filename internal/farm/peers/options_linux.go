package peers

import "golang.org/x/sys/unix"

// useBBR selects BBR congestion control if it is available. With CUBIC, sending pieces to peers would fill the link's
// queue. That would delay the ACKs that this node sends while downloading from an upstream.
func useBBR(fd int) { _ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "bbr") }
