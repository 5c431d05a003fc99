package lane

import (
	"context"
	"errors"
	"io"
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

const contentType = "application/grpc"

// A Server serves lanes. Serve may be called concurrently.
type Server struct {
	Methods     map[string]grpc.MethodHandler // by full name, such as "/package.Service/Method"
	Buffers     *bulk.Pool                    // for large requests
	IdleTimeout time.Duration                 // how long to wait for the next call
}

// Serve handles calls on socket until an error or idle timeout occurs, and returns the cause. Handlers receive ctx;
// client cancellation is not propagated. The caller must close socket.
func (s *Server) Serve(ctx context.Context, socket net.Conn) error {
	c := newConn(socket)
	preface := make([]byte, len(http2.ClientPreface))
	_ = socket.SetDeadline(time.Now().Add(CallTimeout)) // if this fails, so does the next read
	if _, err := io.ReadFull(c.in, preface); err != nil || string(preface) != http2.ClientPreface {
		return errors.Join(errors.New("missing HTTP/2 connection preface"), err)
	}

	err := c.sendSettings()
	for err == nil {
		err = s.serveCall(ctx, c)
	}
	return err
}

func (s *Server) serveCall(ctx context.Context, c *conn) error {
	_ = c.socket.SetDeadline(time.Now().Add(s.IdleTimeout))
	for c.call = (stream{}); c.call.id == 0; {
		if err := c.readFrame(); err != nil {
			return err
		}
	}

	_ = c.socket.SetDeadline(time.Now().Add(CallTimeout))
	request, err := c.readMessage(s.Buffers)
	if err != nil {
		return err
	}

	var reply any
	if handle := s.Methods[c.call.path]; handle == nil {
		err = status.Error(codes.Unimplemented, "this method is not supported on a data connection")
	} else {
		reply, err = handle(nil, ctx, func(into any) error { return bulk.NewCodec().Unmarshal(request, into) }, nil)
	}
	request.Free()

	if err != nil {
		failure := status.Convert(err)
		err = c.writeHeaders(true, ":status", "200", "content-type", contentType,
			"grpc-status", strconv.Itoa(int(failure.Code())), "grpc-message", url.PathEscape(failure.Message()))
		return errors.Join(err, c.flush())
	}

	err = c.writeHeaders(false, ":status", "200", "content-type", contentType)
	if err := errors.Join(err, c.writeMessage(reply, false)); err != nil {
		return err
	}
	return errors.Join(c.writeHeaders(true, "grpc-status", "0"), c.flush())
}
