package catalog

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/peerid"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

const (
	streamProtocol  = 1
	maxPrefaceBytes = 4096
)

// replicaAddress returns a replica's raft address, in the form "name@node". The result contains no IP address, so a
// node's IP address can change without reconfiguring raft.
func replicaAddress(name, node string) raft.ServerAddress {
	return raft.ServerAddress(name + "@" + node)
}

// parseReplicaAddress is the inverse of replicaAddress. It returns empty strings for an empty address.
func parseReplicaAddress(a raft.ServerAddress) (name, node string) {
	name, node, _ = strings.Cut(string(a), "@")
	return name, node
}

// A streamLayer implements raft.StreamLayer for one replica. Every stream begins with a handshake that identifies the
// catalog and both replicas, so that replicas of different catalogs never communicate.
type streamLayer struct {
	catalog, name, node string
	farm                Farm
	disk                Disk
	dial                func(ctx context.Context, address string) (net.Conn, error)
	arrived             chan net.Conn
	closed              chan struct{}
	once                sync.Once

	mu    sync.Mutex
	conns map[*trackedConn]struct{}
}

func newStreamLayer(catalog, name string, cfg Config, deps Deps) *streamLayer {
	return &streamLayer{
		catalog: catalog,
		name:    name,
		node:    cfg.Node,
		farm:    deps.Farm,
		disk:    deps.Disk,
		dial:    deps.Dial,
		arrived: make(chan net.Conn),
		closed:  make(chan struct{}),
		conns:   map[*trackedConn]struct{}{},
	}
}

// A trackedConn is a connection that is closed together with its streamLayer.
type trackedConn struct {
	net.Conn
	layer *streamLayer
}

var errDiskHung = errors.New("this server's disk is unresponsive")

// Write fails while the local disk is unresponsive, which forces a leader with a hung disk to step down. Heartbeats
// need no disk I/O, so the leader would otherwise keep its role.
func (t *trackedConn) Write(b []byte) (int, error) {
	if t.layer.disk.IsHung() {
		return 0, errDiskHung
	}
	return t.Conn.Write(b)
}

// Close closes the stream and removes it from its layer.
func (t *trackedConn) Close() error {
	t.layer.mu.Lock()
	delete(t.layer.conns, t)
	t.layer.mu.Unlock()
	return t.Conn.Close()
}

// track registers c to be closed with the layer. If the layer is already closed, it closes c and returns net.ErrClosed.
func (l *streamLayer) track(c net.Conn) (net.Conn, error) {
	t := &trackedConn{Conn: c, layer: l}
	l.mu.Lock()
	alive := l.conns != nil
	if alive {
		l.conns[t] = struct{}{}
	}
	l.mu.Unlock()

	if !alive {
		_ = c.Close()
		return nil, net.ErrClosed
	}
	return t, nil
}

// Accept waits for the next raft stream from another replica. It returns net.ErrClosed once the layer is closed.
func (l *streamLayer) Accept() (net.Conn, error) {
	select {
	case c := <-l.arrived:
		return l.track(c)
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener. It closes all streams, incoming and outgoing.
func (l *streamLayer) Close() error {
	l.once.Do(func() { close(l.closed) })
	l.mu.Lock()
	conns := l.conns
	l.conns = nil
	l.mu.Unlock()
	for t := range conns {
		_ = t.Conn.Close()
	}
	return nil
}

// Addr implements net.Listener. It returns the replica's address in raft's configuration.
func (l *streamLayer) Addr() net.Addr { return netAddress(replicaAddress(l.name, l.node)) }

type netAddress raft.ServerAddress

func (netAddress) Network() string  { return "catalog" }
func (a netAddress) String() string { return string(a) }

// Dial opens a raft stream to the replica with the given address.
func (l *streamLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	name, node := parseReplicaAddress(address)
	m, ok := l.farm.Member(node)
	if !ok || m.PeerAddr == "" {
		return nil, fmt.Errorf("cannot connect to node %s: it is not a farm member with a known address", node)
	}

	ctx, cancel := context.WithTimeout(doneContext{l.closed}, timeout)
	defer cancel()

	c, err := l.dial(ctx, m.PeerAddr)
	if err != nil {
		return nil, fmt.Errorf("open stream to %s: %w", m.Label(), err)
	}

	if there, ok := c.(peerid.Identifier); ok && there.PeerID() != node {
		_ = c.Close()
		return nil, fmt.Errorf("cannot connect to node %s: its address is now used by a different node", m.Label())
	}

	if err := l.handshake(c, name, node, timeout); err != nil {
		_ = c.Close()
		return nil, fmt.Errorf("open stream to %s: %w", m.Label(), err)
	}

	return l.track(c)
}

// doneContext is a context that is canceled when its channel is closed.
type doneContext struct{ done <-chan struct{} }

func (doneContext) Deadline() (time.Time, bool) { return time.Time{}, false }
func (c doneContext) Done() <-chan struct{}     { return c.done }
func (doneContext) Value(any) any               { return nil }
func (c doneContext) Err() error {
	select {
	case <-c.done:
		return context.Canceled
	default:
		return nil
	}
}

// handshake tells the other node which replica the stream is for, and waits until that node accepts or rejects it.
func (l *streamLayer) handshake(c net.Conn, name, node string, timeout time.Duration) error {
	if err := c.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	preface := &catalogpb.Preface{
		Protocol: streamProtocol,
		Catalog:  l.catalog,
		FromNode: l.node,
		FromRaft: l.name,
		ToNode:   node,
		ToRaft:   name,
	}
	if err := writeFrame(c, preface); err != nil {
		return err
	}

	reply := &catalogpb.PrefaceReply{}
	if err := readFrame(c, reply); err != nil {
		return err
	}
	if reply.GetRefusal() != "" {
		return fmt.Errorf("the peer rejected the stream: %.200s", reply.GetRefusal())
	}

	return c.SetDeadline(time.Time{})
}

// rejectionReason returns the reason to reject an incoming stream that starts with p, or "" to accept the stream. l is
// nil if the node has no replica.
func (l *streamLayer) rejectionReason(p *catalogpb.Preface) string {
	switch {
	case p.GetProtocol() != streamProtocol:
		return fmt.Sprintf("protocol %d is not supported", p.GetProtocol())
	case l == nil:
		return "this node has no replica"
	case p.GetCatalog() != l.catalog:
		return "this node's replica belongs to another catalog"
	case p.GetToNode() != l.node || p.GetToRaft() != l.name:
		return "the requested replica has been replaced"
	}
	return ""
}

// receive performs the handshake for an incoming raft stream and passes the stream to the layer returned by find. It
// blocks until raft accepts the stream. On error, the caller must close c.
func receive(ctx context.Context, c net.Conn, timeout time.Duration, find func() *streamLayer) error {
	if err := c.SetDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	preface := &catalogpb.Preface{}
	if err := readFrame(c, preface); err != nil {
		return err
	}

	l := find()
	rejection := l.rejectionReason(preface)
	if caller, ok := c.(peerid.Identifier); ok && caller.PeerID() != preface.GetFromNode() {
		rejection = fmt.Sprintf("node ID %.64q does not match the caller's identity", preface.GetFromNode())
	}

	if err := writeFrame(c, &catalogpb.PrefaceReply{Refusal: rejection}); err != nil {
		return err
	}
	if rejection != "" {
		return fmt.Errorf("stream from %.64s: %s", preface.GetFromNode(), rejection)
	}

	if err := c.SetDeadline(time.Time{}); err != nil {
		return err
	}

	select {
	case l.arrived <- c:
		return nil
	case <-l.closed:
		return net.ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

// serveStreams accepts raft streams from other nodes and passes them to the local replica. It blocks until ctx is done,
// even if the stream listener is closed first.
func (c *Catalog) serveStreams(ctx context.Context) error {
	var handshakes sync.WaitGroup
	defer handshakes.Wait()
	stop := context.AfterFunc(ctx, func() { _ = c.deps.Streams.Close() })
	defer stop()

	for {
		conn, err := c.deps.Streams.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, net.ErrClosed) {
			<-ctx.Done()
			return nil
		}
		if err != nil {
			return fmt.Errorf("accept raft stream: %w", err)
		}

		handshakes.Go(func() {
			if err := receive(ctx, conn, c.cfg.RPC, c.local.layer); err != nil {
				c.log.LogAttrs(ctx, slog.LevelDebug, "raft stream rejected", slog.Any("error", err))
				_ = conn.Close()
			}
		})
	}
}

// writeFrame writes m with a two-byte length prefix.
func writeFrame(w io.Writer, m proto.Message) error {
	raw, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	if len(raw) > maxPrefaceBytes {
		return fmt.Errorf("stream handshake message is too large (%d bytes)", len(raw))
	}
	_, err = w.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(raw))), raw...))
	return err
}

// readFrame decodes a frame written by writeFrame into m.
func readFrame(r io.Reader, m proto.Message) error {
	var size [2]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return err
	}

	n := binary.BigEndian.Uint16(size[:])
	if n > maxPrefaceBytes {
		return fmt.Errorf("stream handshake message is too large (%d bytes)", n)
	}

	raw := make([]byte, n)
	if _, err := io.ReadFull(r, raw); err != nil {
		return err
	}
	return proto.Unmarshal(raw, m)
}
