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

// MaxMessage is the maximum size of a message between peers, in bytes.
const MaxMessage = bulk.MaxMessage

const (
	// window is the HTTP/2 flow control window for both streams and connections. Both must be set, because setting
	// either one disables gRPC's dynamic window sizing and leaves the other at 64 KiB.
	window = 16 << 20
	// writeBuffer is the maximum size of a gRPC socket write.
	writeBuffer = 512 << 10
	// readBuffer disables gRPC's read buffer. tlsConn already buffers reads, so a second buffer would only add a copy.
	readBuffer  = 0
	idleTimeout = 2 * time.Minute
	// maxStreams limits concurrent calls per peer: a few per swarm, plus piece requests.
	maxStreams = 1024
	// maxSwarmStreams is the share of maxStreams available to swarm streams. See Conn.NewStream.
	maxSwarmStreams = maxStreams * 3 / 4
	// maxHeader limits the size of call headers, which are typically a few hundred bytes.
	maxHeader = 16 << 10
	// serverIdleTimeout is longer than idleTimeout, so that the side that opened a connection closes it.
	serverIdleTimeout = idleTimeout + time.Minute
	// keepaliveTime is how long a connection with open calls may receive nothing before gRPC sends a keepalive. It is
	// the minimum that gRPC allows.
	keepaliveTime = 10 * time.Second
	// maxUnsent limits the unsent bytes in a socket's kernel buffer, so that small messages do not queue behind
	// megabytes of piece data on a slow link.
	maxUnsent = 256 << 10
)

// reconnect is the backoff for redialing a failed connection in the background. A new call redials immediately.
var reconnect = backoff.Config{BaseDelay: timing.Tick, Multiplier: 2, Jitter: 0.2, MaxDelay: timing.IdleTimeout}

// ServerOptions returns the options for the peer listener's gRPC server. They configure TLS, role checks, the codec and
// resource limits. The server's listener must be wrapped with [Listener].
func (n *Network) ServerOptions() []grpc.ServerOption {
	return append(n.checkCallers(),
		grpc.Creds(serverCredentials{insecure.NewCredentials(), n}),
		grpc.ConnectionTimeout(timing.IdleTimeout),
		grpc.ForceServerCodecV2(bulk.NewCodec()),
		experimental.BufferPool(&n.frames),
		grpc.MaxRecvMsgSize(MaxMessage), grpc.MaxHeaderListSize(maxHeader), grpc.MaxConcurrentStreams(maxStreams),
		grpc.InitialWindowSize(window), grpc.InitialConnWindowSize(window),
		grpc.ReadBufferSize(readBuffer), grpc.WriteBufferSize(writeBuffer),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionIdle: serverIdleTimeout,
			Time:              2 * timing.IdleTimeout,
			Timeout:           timing.IdleTimeout,
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime:             keepaliveTime / 2,
			PermitWithoutStream: true,
		}),
	)
}

// SocketOptions sets TCP options for peer connections. Use it as net.Dialer.Control and as the peer listener's
// net.ListenConfig.Control. Unsupported options are ignored, since they affect only performance.
func SocketOptions(_, _ string, raw syscall.RawConn) error {
	return raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsent)
		useBBR(int(fd))
	})
}
