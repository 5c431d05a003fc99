package trust

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Limits of a join server, to which anybody can connect.
const (
	joinQueue   = 64              // connections that wait for a goroutine
	joinAtOnce  = 512             // connections that are served at the same time
	joinTimeout = 5 * time.Second // for the handshake and the request together, and then for the answer
)

// A joinServer answers nodes that join the farm, renew an expired certificate, or ask for this node's State. They connect to
// the gossip port, and send one request.
type joinServer struct {
	transport *transport
	issuer    *issuer
	log       *slog.Logger
	arrived   chan net.Conn

	mu      sync.Mutex
	running bool
}

func newJoinServer(transport *transport, issuer *issuer, log *slog.Logger) *joinServer {
	return &joinServer{transport: transport, issuer: issuer, log: log, arrived: make(chan net.Conn, joinQueue)}
}

// add queues a new connection for run. It does not block: when run is not active or the queue is full, it closes the
// connection.
func (s *joinServer) add(c net.Conn) {
	s.mu.Lock()
	queued := false
	if s.running {
		select {
		case s.arrived <- c:
			queued = true
		default:
		}
	}
	s.mu.Unlock()
	if !queued {
		_ = c.Close()
	}
}

// setRunning makes add accept or refuse connections.
func (s *joinServer) setRunning(running bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running = running
}

// run serves the connections that add queues, at most joinAtOnce at the same time; it closes further ones. When ctx
// ends, it closes the queued connections, waits for those in progress, and returns the error of ctx.
func (s *joinServer) run(ctx context.Context) error {
	s.setRunning(true)
	var g errgroup.Group
	g.SetLimit(joinAtOnce)
	for {
		select {
		case c := <-s.arrived:
			if !g.TryGo(func() error { s.serve(ctx, c); return nil }) {
				_ = c.Close()
			}
		case <-ctx.Done():
			s.setRunning(false)
			for len(s.arrived) > 0 {
				_ = (<-s.arrived).Close()
			}
			_ = g.Wait()
			return ctx.Err()
		}
	}
}

// serve does the TLS handshake on one connection, reads one request, sends the reply, and closes the connection. Errors
// are counted in the metrics and not returned.
func (s *joinServer) serve(ctx context.Context, raw net.Conn) {
	c, req, err := s.receive(ctx, raw)
	if err != nil {
		return // already counted
	}
	defer func() { _ = c.Close() }()
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	defer stop()
	var reply *trustpb.Reply
	if q := req.GetState(); q != nil {
		reply, err = s.issuer.replica.answerState(q.GetCertificate())
	} else {
		reply, err = s.issuer.forward(ctx, req, "")
	}
	if err != nil {
		s.count(ctx, raw.RemoteAddr(), err)
	}
	_ = writeMessage(c, reply) // a node that has gone will ask again
}

// receive does the TLS handshake on raw and reads the client's request. It fails when there are too many connections,
// the handshake fails, or no valid request arrives within joinTimeout. It has then counted the refusal and closed the
// connection. A client that leaves without a request, as OtherFarmAt does, is not counted.
func (s *joinServer) receive(ctx context.Context, raw net.Conn) (*tls.Conn, *trustpb.Request, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	ctx, slot, err := s.transport.acquire(ctx, s.transport.joinSlots, raw)
	if err != nil {
		return nil, nil, err
	}
	defer slot.Release()
	c, err := s.transport.acceptJoin(ctx, raw, slot)
	if err != nil {
		return nil, nil, err
	}
	slot.SetActive(false)
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	defer stop()
	req := new(trustpb.Request)
	err = readMessage(c, req)
	if err == nil {
		err = checkRequest(req)
	}
	if err == nil && req.GetRegistry() != nil { // a voter would take the forwarded request for this node's own
		err = errors.New("members ask for a registry's certificate by Certify")
	}
	if err != nil {
		if !errors.Is(err, io.EOF) {
			s.transport.handshaker.Refusals.Add(raw.RemoteAddr(), handshake.Refuse(handshake.BadRequest, err))
		}
		_ = raw.Close()
		return nil, nil, err
	}
	return c, req, nil
}

// count adds a request that the farm has refused to the metrics. It only logs a request that no voter has decided.
func (s *joinServer) count(ctx context.Context, from net.Addr, err error) {
	for _, known := range statuses {
		if errors.Is(err, known.err) && known.reason != "" {
			s.transport.handshaker.Refusals.Add(from, handshake.Refuse(known.reason, err))
			return
		}
	}
	s.issuer.logUndecided(ctx, err)
}
