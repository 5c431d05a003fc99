package lane

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
)

// cancelGrace is how long a cancelled call may keep running before it is interrupted. Interrupting a call requires
// closing the lane, and reconnecting costs more than finishing a message.
const cancelGrace = 100 * time.Millisecond

// A Client makes calls on a lane.
type Client struct {
	conn    *conn
	buffers *bulk.Pool
	calls   uint32
	broken  error
}

// NewClient starts HTTP/2 on socket and waits for the server's settings. Large replies are allocated from the given
// pool. The caller must close socket.
func NewClient(socket net.Conn, buffers *bulk.Pool) (*Client, error) {
	c := newConn(socket)
	c.out.WriteString(http2.ClientPreface)

	err := errors.Join(socket.SetDeadline(time.Now().Add(CallTimeout)), c.sendSettings())
	if err == nil {
		err = c.readFrame()
	}
	if err != nil {
		return nil, fmt.Errorf("open a data connection: %w", err)
	}

	return &Client{conn: c, buffers: buffers}, nil
}

// Err returns the error that made the lane unusable, or nil. An error status from the server leaves the lane usable.
func (c *Client) Err() error { return c.broken }

// Invoke is like grpc.ClientConn.Invoke, but always uses bulk.Codec and ignores call options.
func (c *Client) Invoke(ctx context.Context, method string, request, reply any, _ ...grpc.CallOption) error {
	socket := c.conn.socket
	_ = socket.SetDeadline(time.Now().Add(CallTimeout)) // if this fails, so does the call

	cancelled := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = socket.SetDeadline(time.Now().Add(cancelGrace))
		close(cancelled)
	})

	result, err := c.call(method, request, reply)
	if !stop() {
		<-cancelled // keep the callback from overwriting the next call's deadline
	}

	if err != nil {
		c.broken = err
		return status.Errorf(codes.Unavailable, "lane: %v", err)
	}
	return result.Err()
}

// call returns the status of the call, or an error if the lane has failed.
func (c *Client) call(method string, request, reply any) (*status.Status, error) {
	conn := c.conn
	conn.call = stream{id: 2*c.calls + 1, sendWindow: conn.peerWindow}
	c.calls++
	err := errors.Join(
		conn.writeHeaders(false, ":method", "POST", ":scheme", "https", ":path", method, ":authority", "lane",
			"content-type", contentType, "te", "trailers"),
		conn.writeMessage(request, true),
	)
	if err != nil {
		return nil, err
	}

	message, err := conn.readMessage(c.buffers)
	if err != nil {
		return nil, err
	}
	defer message.Free()

	code, err := strconv.ParseUint(conn.call.code, 10, 32)
	switch {
	case err != nil:
		return nil, errors.New("response has no gRPC status")
	case codes.Code(code) != codes.OK:
		text, _ := url.PathUnescape(conn.call.message)
		return status.New(codes.Code(code), text), nil
	case message == nil:
		return nil, errors.New("response contains no message")
	}
	return nil, bulk.NewCodec().Unmarshal(message, reply)
}
