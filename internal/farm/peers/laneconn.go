package peers

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/pullonce/pullonce/internal/farm/lane"
)

// maxIncomingLanes limits the total number of incoming lanes. Above the limit, peers fall back to ordinary connections.
const maxIncomingLanes = 512

// A laneConn is a lane's connection after the TLS handshake. Revoking the peer closes it, even if it has switched to
// unencrypted mode.
type laneConn struct {
	net.Conn      // the TLS connection, or the raw socket if unencrypted
	secured       *tlsConn
	isUnencrypted bool
}

// negotiateUnencrypted switches the lane to unencrypted mode if the server allows it. The server sends its decision as
// a single byte over TLS, so the server passes c.Write as transfer and the client passes c.Read.
//
// After that byte, the server sends nothing until it hears from the client. Otherwise the client's TLS layer could
// buffer unencrypted data, which would be lost in the switch.
func (c *laneConn) negotiateUnencrypted(transfer func([]byte) (int, error), allows bool) error {
	verdict := []byte{0}
	if allows {
		verdict[0] = 1
	}

	_ = c.SetDeadline(time.Now().Add(lane.CallTimeout)) // if c is closed, transfer fails too
	if _, err := transfer(verdict); err != nil {
		return err
	}

	if verdict[0] == 1 {
		c.Conn = c.secured.records.Conn
		c.isUnencrypted = true
	}
	return nil
}

// Read implements net.Conn.
func (c *laneConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.isUnencrypted {
		c.secured.records.activity.record(n)
	}
	return n, err
}

// ReadFrom implements io.ReaderFrom, so that unencrypted lanes can use sendfile.
func (c *laneConn) ReadFrom(r io.Reader) (int64, error) { return io.Copy(c.Conn, r) }

// Close implements net.Conn. It closes the socket first, so that TLS sends no alert and cannot block.
func (c *laneConn) Close() error {
	defer func() { _ = c.secured.Close() }()
	return c.secured.records.Close()
}

var errUnencryptedLane = errors.New("handshake failed while switching to an unencrypted data connection")

func (n *Network) dialLane(
	ctx context.Context, address string, unencrypted bool, a *readActivity,
) (*outgoingLane, error) {
	protocol := ProtocolLane
	if unencrypted {
		protocol = ProtocolUnencryptedLane
	}

	raw, err := n.cfg.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	secured, err := n.dialer.client(ctx, raw, address, protocol, a)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()

	l := &outgoingLane{network: n, socket: &laneConn{Conn: secured, secured: secured}}
	if unencrypted {
		err = l.socket.negotiateUnencrypted(secured.Read, false)
	}
	if err == nil {
		l.client, err = lane.NewClient(l.socket, n.lanes.Buffers)
	}
	if err == nil {
		return l, nil
	}

	_ = l.socket.Close()
	if l.socket.isUnencrypted {
		return nil, errUnencryptedLane
	}
	return nil, err
}

// A laneServer serves the lanes that other nodes have opened.
type laneServer struct {
	lane.Server
	serving sync.WaitGroup

	mu       sync.Mutex
	open     map[*laneConn]bool
	isClosed bool
}

// HandleOnLanes registers a unary method that any member may call on a lane. Call it before accepting connections.
func (n *Network) HandleOnLanes(method string, handler grpc.MethodHandler) {
	n.lanes.Methods[method] = handler
}

// OnUnencryptedLane reports whether the call in ctx arrived on an unencrypted lane. On such a lane, the request could
// be forged, and the handler may reply with bulk.Message.File.
func OnUnencryptedLane(ctx context.Context) bool {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok {
		return false
	}
	info, _ := p.AuthInfo.(connInfo)
	return info.isUnencrypted
}

func (n *Network) serveLane(secured *tlsConn, protocol string) {
	s := &n.lanes
	c := &laneConn{Conn: secured, secured: secured}

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.isClosed || len(s.open) >= maxIncomingLanes {
		_ = c.Close()
		return
	}

	s.open[c] = true
	s.serving.Go(func() {
		defer s.remove(c)
		if protocol == ProtocolUnencryptedLane && c.negotiateUnencrypted(secured.Write, !n.cfg.EncryptLayers) != nil {
			return
		}
		info := connInfo{open: secured.open, peer: secured.peer, isUnencrypted: c.isUnencrypted}
		_ = s.Serve(grpcpeer.NewContext(secured.open, &grpcpeer.Peer{AuthInfo: info}), c) // always returns an error
	})
}

func (s *laneServer) remove(c *laneConn) {
	_ = c.Close()
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, c)
}

func (s *laneServer) close() {
	defer s.serving.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isClosed = true
	for c := range s.open {
		_ = c.Close()
	}
}
