package peers

import (
	"context"
	"fmt"
	"hash/maphash"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/lane"
	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/lru"
)

// ErrClosed is returned by Network.Conn after Close.
var ErrClosed = fmt.Errorf("this node has closed its peer connections: %w", oci.ErrUnavailable)

// A Network holds this node's connections to its peers.
type Network struct {
	cfg    Config
	opts   Options
	log    *slog.Logger
	dialer *tlsDialer
	frames bulk.FramePool
	lanes  laneServer

	// Upload and Download limit the bandwidth for large transfers, such as pieces. The Network does not enforce these
	// limits, so the code that transfers the data must call the Limiter.
	Upload, Download Limiter
	// Latency is shared with other packages, which use it to extend short timeouts on busy hosts.
	Latency latency.Meter

	forwarderSeed maphash.Seed // randomizes the choice of forwarders

	statuses    *lru.Cache[string, Status] // by node ID; omits responsive peers
	responses   latency.Meter              // median ping round-trip times
	pauses      latency.Meter              // local scheduling delays
	idle        idleConns
	lostCount   atomic.Int64
	received    atomic.Int64 // bytes
	rejections  rejectionLog // rejected incoming connections
	tlsFailures rejectionLog // outgoing connections whose handshake failed

	measuringSince atomic.Pointer[time.Time] // nil unless measureLoad is running

	mu     sync.Mutex
	conns  map[string]*Conn  // by address
	probes map[string]*probe // by node id
	closed bool
}

// New returns a Network that uses secure for all incoming and outgoing handshakes.
func New(cfg Config, secure Secure, opts Options, log *slog.Logger) (*Network, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Dial == nil {
		cfg.Dial = Dialer(hostnet.OS{})
	}

	n := &Network{
		idle:          idleConns{limit: maxIdleConns},
		cfg:           cfg,
		opts:          opts,
		log:           log,
		Upload:        NewLimiter(cfg.Upload),
		Download:      NewLimiter(cfg.Download),
		forwarderSeed: maphash.MakeSeed(),
		conns:         make(map[string]*Conn),
		probes:        make(map[string]*probe),
		statuses:      lru.New[string, Status](maxStatuses, timing.HintTTL),
		responses:     latency.Meter{Max: timing.MaxHedgeDelay / 4},
		pauses:        latency.Meter{Max: timing.MaxHedgeDelay / 4},
	}

	n.lanes.open = map[*laneConn]bool{}
	n.lanes.Server = lane.Server{
		Methods:     map[string]grpc.MethodHandler{},
		Buffers:     new(bulk.Pool),
		IdleTimeout: 3 * laneIdleTimeout,
	}

	n.dialer = &tlsDialer{secure: secure, buffers: newIOBuffers(), onRejected: n.logHandshakeFailure}
	return n, nil
}

// Dialer returns a Config.Dial that connects over TCP, with SocketOptions.
func Dialer(host hostnet.Network) func(ctx context.Context, address string) (net.Conn, error) {
	return func(ctx context.Context, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, timing.Connect)
		defer cancel()
		return host.Dial(ctx, "tcp", address, SocketOptions)
	}
}

// A Conn is the gRPC connection to one peer. It is dialed on first use and closed by its Network.
type Conn struct {
	lanes        lanePool
	activity     readActivity
	swarmStreams chan struct{} // semaphore for bidirectional streams
	open         func() (*grpc.ClientConn, error)

	mu       sync.Mutex
	main     *grpc.ClientConn
	isClosed bool
}

// client returns the gRPC connection to use for the next call. It replaces a failed connection, because gRPC would
// otherwise fail all calls until its redial backoff expires, even if the peer is running again.
func (c *Conn) client() *grpc.ClientConn {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.isClosed || c.main.GetState() != connectivity.TransientFailure {
		return c.main
	}

	if fresh, err := c.open(); err == nil {
		_ = c.main.Close()
		c.main = fresh
	}
	return c.main
}

// Close closes all connections to the peer.
func (c *Conn) Close() error {
	c.mu.Lock()
	main := c.main
	c.isClosed = true
	c.mu.Unlock()
	c.lanes.close()
	return main.Close()
}

// Invoke implements grpc.ClientConnInterface.
func (c *Conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	return c.client().Invoke(ctx, method, args, reply, opts...)
}

// NewStream opens a stream. If the stream is bidirectional, NewStream waits until fewer than maxSwarmStreams such
// streams are open. Without this limit, long-lived swarm streams could fill the connection and block the piece requests
// that the swarms need to finish.
func (c *Conn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if !desc.ClientStreams || !desc.ServerStreams {
		return c.client().NewStream(ctx, desc, method, opts...)
	}

	select {
	case c.swarmStreams <- struct{}{}:
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}

	leave := sync.OnceFunc(func() { <-c.swarmStreams })
	stream, err := c.client().NewStream(ctx, desc, method,
		append(slices.Clip(opts), grpc.OnFinish(func(error) { leave() }))...)
	if err != nil {
		leave()
	}
	return stream, err
}

// IdleTime returns the time since data was last received, or a very large duration if none has been.
func (c *Conn) IdleTime() time.Duration { return time.Since(time.Unix(0, c.activity.lastByte.Load())) }

// LastData returns when the connection last received bulk data, ignoring small messages such as heartbeats. Callers use
// it to detect progress while a piece is still arriving.
func (c *Conn) LastData() time.Time { return time.Unix(0, c.activity.lastData.Load()) }

// Received returns the number of bytes that the connection and its lanes have received.
func (c *Conn) Received() int64 { return c.activity.bytes.Load() }

// minData is the smallest read that updates Conn.LastData. It is less than a full TCP segment.
const minData = 1 << 10

// readActivity records when a connection last received data, in Unix nanoseconds. A nil *readActivity records nothing.
type readActivity struct {
	lastByte, lastData atomic.Int64
	bytes              atomic.Int64  // bytes received from this peer
	total              *atomic.Int64 // bytes received across all connections
}

func (a *readActivity) record(n int) {
	if a == nil || n <= 0 {
		return
	}
	a.bytes.Add(int64(n))
	a.total.Add(int64(n))
	now := time.Now().UnixNano()
	a.lastByte.Store(now)
	if n >= minData {
		a.lastData.Store(now)
	}
}

// Conn returns the connection to the peer listener at address. It does not block, because the connection is dialed on
// first use. After Close, it returns ErrClosed.
func (n *Network) Conn(address string) (*Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if c := n.conns[address]; c != nil {
		return c, nil
	}
	if n.closed {
		return nil, ErrClosed
	}

	c := &Conn{activity: readActivity{total: &n.received}, swarmStreams: make(chan struct{}, maxSwarmStreams)}
	c.open = func() (*grpc.ClientConn, error) { return n.newClient(address, c) }
	var err error
	if c.main, err = c.open(); err != nil {
		return nil, err
	}

	c.lanes.cost = n.cfg.LaneCost
	c.lanes.dial = func(ctx context.Context, unencrypted bool) (*outgoingLane, error) {
		return n.dialLane(ctx, address, unencrypted && !n.cfg.EncryptLayers, &c.activity)
	}

	n.conns[address] = c
	return c, nil
}

func (n *Network) newClient(address string, c *Conn) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(clientCredentials{n.dialer, address, &c.activity}),
		grpc.WithPerRPCCredentials(checkCallee{}),
		grpc.WithContextDialer(n.cfg.Dial),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bulk.NewCodec()), grpc.MaxCallRecvMsgSize(MaxMessage)),
		grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window),
		grpc.WithReadBufferSize(readBuffer), grpc.WithWriteBufferSize(writeBuffer),
		experimental.WithBufferPool(&n.frames),
		grpc.WithIdleTimeout(idleTimeout),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: timing.IdleTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time:    keepaliveTime,
			Timeout: timing.IdleTimeout - keepaliveTime,
		}),
		grpc.WithDisableServiceConfig(),
	)
}

// Connected reports whether the Network has a Conn for address. The peer may still be unreachable.
func (n *Network) Connected(address string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.conns[address] != nil
}

// CloseUnused closes each connection for which keep returns false. keep runs under a lock and must not call Network
// methods.
func (n *Network) CloseUnused(keep func(address string) bool) {
	var unused []*Conn
	n.mu.Lock()
	for address, c := range n.conns {
		if !keep(address) {
			unused = append(unused, c)
			delete(n.conns, address)
		}
	}
	n.mu.Unlock()

	var closing sync.WaitGroup
	for _, c := range unused {
		closing.Go(func() { _ = c.Close() }) // can take seconds if the peer is not reading
	}
	closing.Wait()
}

// Close closes all outgoing connections and all lanes, so calls in progress fail. It is idempotent.
func (n *Network) Close() {
	n.mu.Lock()
	n.closed = true
	n.mu.Unlock()
	n.CloseUnused(func(string) bool { return false })
	n.lanes.close()
}

// Received returns the total bytes received on all connections, including partial messages.
func (n *Network) Received() int64 { return n.received.Load() }

// Stats holds counters accumulated since the node started.
type Stats struct {
	Lost     int64 // times that a node was found unreachable
	Rejected int64 // rejected incoming connections
}

// Stats returns the current counters.
func (n *Network) Stats() Stats {
	return Stats{Lost: n.lostCount.Load(), Rejected: n.rejections.count.Load()}
}
