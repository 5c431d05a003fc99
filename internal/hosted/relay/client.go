// Package relay forwards push requests from agents to servers, and between servers.
//
// Each gRPC stream carries one HTTP request, including the client's credentials, and its response. The server
// authenticates the request as if the client had sent it directly. Package pushapi decides which requests to relay.
//
// Start with Client.Pass for the sender and Register for the receiver. A Client is safe for concurrent use.
package relay

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	relaypb "github.com/pullonce/pullonce/proto/relay"
)

// partBytes is the maximum number of body bytes per message.
const partBytes = 256 << 10

// maxRetryBodyBytes limits the size of request bodies that are buffered for a retry on another server. Nearly all
// manifests fit within this limit.
const maxRetryBodyBytes = 64 << 10

var (
	// ErrNoServer means that no server responded. The request may still have taken effect.
	ErrNoServer = errors.New("no server is responding")
	// ErrServerGone means that the requested server is no longer a live member of the farm.
	ErrServerGone = errors.New("the server is no longer available")
)

// Network probes other nodes; see package peers.
type Network interface {
	Reachable(ctx context.Context, m member.Member) bool
	// Watch runs call, and cancels it when the node stops responding.
	Watch(ctx context.Context, m member.Member, call func(context.Context) error) error
}

// Deps holds the dependencies of a Client. All are required.
type Deps struct {
	// Zone is this node's zone. Servers in the same zone are preferred.
	Zone string
	// Members returns the live members. Their advertised roles are used only to find candidates; the connection
	// verifies that the peer really is a server.
	Members func() []member.Member
	// Conn returns a connection to the peer address of a node. Both ends must use the bulk codec.
	Conn    func(address string) (grpc.ClientConnInterface, error)
	Network Network
}

// A Client forwards requests to servers.
type Client struct {
	deps    Deps
	buffers bulk.Pool
	last    atomic.Value // string: ID of the last server that responded
	full    atomic.Value // string: ID of the last server that was out of space
}

// NewClient returns a Client. It starts no goroutines.
func NewClient(deps Deps) *Client { return &Client{deps: deps} }

// A Response is a server's HTTP response.
type Response struct {
	Server string // the server's node ID
	Status int
	Header http.Header
	Body   []byte
}

// Pass sends r to the server with the given ID, or to any server if the ID is empty. Errors from r.Body are returned
// unchanged.
//
// Once it has begun to send the request, Pass fails over to another server only if the request is safe to repeat,
// because the first server may have executed it. For example, repeating a manifest PUT could undo a later push.
func (c *Client) Pass(r *http.Request, server string) (*Response, error) {
	servers := c.candidates(server)
	if server != "" && len(servers) == 0 {
		return nil, ErrServerGone
	}

	isRetrySafe := r.Method == http.MethodPost || r.Method == http.MethodHead
	hasBodyCopy := server == "" && r.ContentLength >= 0 && r.ContentLength <= maxRetryBodyBytes
	var body []byte
	if hasBodyCopy && r.ContentLength > 0 {
		var err error
		if body, err = io.ReadAll(r.Body); err != nil {
			return nil, err
		}
	}

	var response *Response
	err := ErrNoServer
	for _, m := range servers {
		if !c.deps.Network.Reachable(r.Context(), m) {
			continue
		}

		if hasBodyCopy {
			r = r.WithContext(r.Context())
			r.Body = io.NopCloser(bytes.NewReader(body))
		}

		response, err = c.passTo(r, m)
		isFull := err == nil && response.Status == http.StatusInsufficientStorage // nothing stored; safe to retry
		if err == nil && !isFull && response.Status != http.StatusServiceUnavailable {
			c.last.Store(m.ID)
			break
		}

		c.last.CompareAndSwap(m.ID, "")
		if isFull {
			c.full.Store(m.ID)
		}

		mayRepeat := hasBodyCopy && (isRetrySafe || isFull)
		if _, isUnsent := errors.AsType[unsentError](err); !isUnsent && !mayRepeat {
			break
		}
	}

	return response, err
}

// candidates returns the live servers in order of preference. If a server ID is given, it returns at most that server.
func (c *Client) candidates(only string) []member.Member {
	var servers []member.Member
	for _, m := range c.deps.Members() {
		isWanted := only == "" || m.ID == only
		if m.Server && isWanted {
			servers = append(servers, m)
		}
	}

	last, _ := c.last.Load().(string)
	full, _ := c.full.Load().(string)
	rank := func(m member.Member) int {
		switch {
		case m.State != member.Active || m.Impaired:
			return 3
		case m.ID == last:
			return 0
		case m.ID == full:
			return 3
		case m.Zone == c.deps.Zone:
			return 1
		}
		return 2
	}

	rand.Shuffle(len(servers), func(i, j int) { servers[i], servers[j] = servers[j], servers[i] })
	slices.SortStableFunc(servers, func(a, b member.Member) int { return cmp.Compare(rank(a), rank(b)) })
	return servers
}

// A bodyError distinguishes a failure to read the client's body from a server failure.
type bodyError struct{ error }

// An unsentError reports a failure that occurred before any part of the request was sent or its body was read.
type unsentError struct{ error }

func (e unsentError) Unwrap() error { return e.error }

func (c *Client) passTo(r *http.Request, to member.Member) (*Response, error) {
	var reply *relaypb.PassReply
	err := c.deps.Network.Watch(r.Context(), to, func(ctx context.Context) (err error) {
		reply, err = c.exchange(ctx, r, to)
		return err
	})
	if body, ok := errors.AsType[bodyError](err); ok {
		return nil, body.error
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrNoServer, cmp.Or(to.Name, to.ID), err)
	}

	if reply.GetStatus() < 200 || reply.GetStatus() > 599 {
		return nil, fmt.Errorf("%w: %s returned invalid status %d",
			ErrNoServer, cmp.Or(to.Name, to.ID), reply.GetStatus())
	}

	return &Response{
		Server: to.ID,
		Status: int(reply.GetStatus()),
		Header: decodeHeader(reply.GetHeaders()),
		Body:   reply.GetBody(),
	}, nil
}

func (c *Client) exchange(ctx context.Context, r *http.Request, to member.Member) (*relaypb.PassReply, error) {
	conn, err := c.deps.Conn(to.PeerAddr)
	if err != nil {
		return nil, unsentError{err}
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // aborts the stream if the body was not sent in full

	stream, err := relaypb.NewRelayClient(peerid.Bind(conn, to.ID)).Pass(ctx)
	if err != nil {
		return nil, unsentError{err}
	}

	err = stream.Send(&relaypb.PassRequest{Head: &relaypb.PassRequest_Head{
		Method:        r.Method,
		Host:          r.Host,
		Uri:           []byte(r.URL.RequestURI()),
		Headers:       encodeHeader(r.Header),
		ContentLength: r.ContentLength,
	}})
	if err == nil && r.ContentLength != 0 {
		err = c.sendBody(stream, r.Body)
	}
	if err != nil && !errors.Is(err, io.EOF) { // io.EOF means that the server responded early
		return nil, err
	}

	return stream.CloseAndRecv()
}

// sendBody streams body to the server. It sends data as soon as it arrives, because the server enforces a minimum
// upload rate.
func (c *Client) sendBody(stream grpc.ClientStream, body io.Reader) error {
	for {
		buf := c.buffers.Get(partBytes)
		n, readErr := body.Read(*buf)
		*buf = (*buf)[:n]

		err := stream.SendMsg(&bulk.Message{
			Head: &relaypb.PassRequest{},
			Data: mem.BufferSlice{mem.NewBuffer(buf, &c.buffers)},
		})
		if err != nil {
			return err
		}

		if readErr == io.EOF {
			return nil
		}
		if readErr != nil {
			return bodyError{readErr}
		}
	}
}

func encodeHeader(header http.Header) []*relaypb.Header {
	var out []*relaypb.Header
	for name, values := range header {
		for _, value := range values {
			out = append(out, &relaypb.Header{Name: name, Value: []byte(value)})
		}
	}
	return out
}

func decodeHeader(lines []*relaypb.Header) http.Header {
	header := make(http.Header)
	for _, line := range lines {
		header.Add(line.GetName(), string(line.GetValue()))
	}
	return header
}
