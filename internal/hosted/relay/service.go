package relay

import (
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	relaypb "github.com/pullonce/pullonce/proto/relay"
)

// Register registers a service on s that passes relayed requests to handler. The gRPC server must use the bulk codec.
//
// Agents can send arbitrary requests, and responses are buffered in memory, so handler must reject any request that is
// not part of a push.
func Register(s grpc.ServiceRegistrar, handler http.Handler) {
	relaypb.RegisterRelayServer(s, &service{handler: handler})
}

type service struct {
	relaypb.UnimplementedRelayServer
	handler http.Handler
}

// Pass serves one relayed request with the handler. The request's remote address is the agent's.
func (s *service) Pass(stream grpc.ClientStreamingServer[relaypb.PassRequest, relaypb.PassReply]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	head := first.GetHead()
	target, err := url.ParseRequestURI(string(head.GetUri()))
	if err != nil {
		return status.Error(codes.InvalidArgument, "the forwarded request has an invalid URL path")
	}

	b := newBody(stream)
	defer func() { _ = b.Close() }()

	r := &http.Request{
		Method:        head.GetMethod(),
		Host:          head.GetHost(),
		URL:           target,
		Header:        decodeHeader(head.GetHeaders()),
		ContentLength: head.GetContentLength(),
		Body:          b,
	}
	if agent, ok := peer.FromContext(stream.Context()); ok {
		r.RemoteAddr = agent.Addr.String()
	}

	w := &responseWriter{header: make(http.Header), status: http.StatusOK, request: b}
	s.handler.ServeHTTP(w, r.WithContext(stream.Context()))

	w.header.Del("Connection") // hop-by-hop header; do not forward it to the client
	return stream.SendAndClose(&relaypb.PassReply{
		Status:  int32(w.status),
		Headers: encodeHeader(w.header),
		Body:    w.body.Bytes(),
	})
}

// A body reads a request body from a gRPC stream. It uses a pipe because handlers need read deadlines, which streams do
// not support.
type body struct {
	net.Conn
	isComplete atomic.Bool
}

// newBody starts a goroutine that copies stream into the returned body. The RPC handler must close the body before
// returning, or the goroutine may leak.
func newBody(stream grpc.ServerStream) *body {
	reader, writer := net.Pipe()
	b := &body{Conn: reader}
	go func() {
		b.isComplete.Store(copyParts(writer, stream) == nil)
		_ = writer.Close()
	}()
	return b
}

// copyParts copies the payload of each message in stream to w until the stream ends.
func copyParts(w io.Writer, stream grpc.ServerStream) error {
	for {
		m := &bulk.Message{Head: &relaypb.PassRequest{}}
		err := stream.RecvMsg(m)
		if errors.Is(err, io.EOF) {
			return nil
		}

		for _, part := range m.Data {
			if err == nil {
				_, err = w.Write(part.ReadOnlyData())
			}
		}
		m.Free()
		if err != nil {
			return err
		}
	}
}

// Read implements io.Reader. It returns io.ErrUnexpectedEOF if the stream fails, so that a truncated body is never
// mistaken for a complete one.
func (b *body) Read(p []byte) (int, error) {
	n, err := b.Conn.Read(p)
	if err == io.EOF && !b.isComplete.Load() {
		err = io.ErrUnexpectedEOF
	}
	return n, err
}

// A responseWriter keeps a response in memory.
type responseWriter struct {
	header  http.Header
	status  int
	body    bytes.Buffer
	request *body
}

// Header implements http.ResponseWriter.
func (w *responseWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *responseWriter) WriteHeader(status int) { w.status = status }

// Write implements http.ResponseWriter.
func (w *responseWriter) Write(p []byte) (int, error) { return w.body.Write(p) }

// SetReadDeadline supports http.ResponseController.
func (w *responseWriter) SetReadDeadline(t time.Time) error { return w.request.SetReadDeadline(t) }
