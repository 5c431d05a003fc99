package peers

import (
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/timing"
)

// MaxMessage is bulk.MaxMessage.
const MaxMessage = bulk.MaxMessage

const (
	// window is the HTTP/2 flow control window of a stream and of a connection. Setting only one of them would turn off
	// gRPC's estimator and leave the other at 64 KiB.
	window = 16 << 20
	// writeBuffer is the most that gRPC writes to a socket at once.
	writeBuffer = 512 << 10
	// readBuffer turns off gRPC's read buffer, which would only add a copy: a tlsConn reads many records at once.
	readBuffer = 0
	// idleTimeout is how long an unused connection stays open.
	idleTimeout = 2 * time.Minute
	// maxStreams limits the calls that one peer may have open at once: a few for each swarm, and its piece requests.
	maxStreams = 1024
	// maxSwarmStreams is how many of these calls this node uses for the streams of swarms, see Conn.NewStream.
	maxSwarmStreams = maxStreams * 3 / 4
	// maxHeader is the largest header of a call in bytes. Headers of this protocol have some hundred bytes.
	maxHeader = 16 << 10
	// serverIdleTimeout is longer than idleTimeout, so that the side that opened a connection closes it.
	serverIdleTimeout = idleTimeout + time.Minute
	// pingAfter is how long a connection with open calls is silent before gRPC sends a keepalive. It allows no less.
	pingAfter = 10 * time.Second
	// maxUnsent is how many bytes may wait in the kernel unsent, so that a small message does not queue behind
	// megabytes of pieces on a slow network link.
	maxUnsent = 256 << 10
)

// reconnect paces the redials of a failed connection that nobody calls.
var reconnect = backoff.Config{BaseDelay: timing.Tick, Multiplier: 2, Jitter: 0.2, MaxDelay: timing.Silence}

// ServerOptions returns the options for the gRPC server on the peer listener: the handshake, the check of roles, the
// codec, and limits for messages, streams and idle connections. The server must serve Listener(l).
func (n *Network) ServerOptions() []grpc.ServerOption {
	return append(n.checkCallers(),
		grpc.Creds(serverCredentials{insecure.NewCredentials(), n}),
		grpc.ConnectionTimeout(timing.Silence),
		grpc.ForceServerCodecV2(bulk.NewCodec()),
		experimental.BufferPool(&n.frames),
		grpc.MaxRecvMsgSize(MaxMessage), grpc.MaxHeaderListSize(maxHeader), grpc.MaxConcurrentStreams(maxStreams),
		grpc.InitialWindowSize(window), grpc.InitialConnWindowSize(window),
		grpc.ReadBufferSize(readBuffer), grpc.WriteBufferSize(writeBuffer),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionIdle: serverIdleTimeout, Time: 2 * timing.Silence, Timeout: timing.Silence,
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingAfter / 2, PermitWithoutStream: true}),
	)
}

// SocketOptions sets the TCP options for connections between peers. Use it as net.Dialer.Control and as
// net.ListenConfig.Control of the peer listener. Options that the kernel refuses are skipped: they only cost speed.
func SocketOptions(_, _ string, raw syscall.RawConn) error {
	return raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent)
		useBBR(int(fd))
	})
}
