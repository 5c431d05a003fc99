package lane_test

import (
	"bytes"
	"context"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/lane"
)

const (
	echoCall     = "/test.Lane/Echo"
	errorMessage = "100% refusé"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newMessage(head string, data []byte) *bulk.Message {
	return &bulk.Message{Head: wrapperspb.String(head), Data: mem.BufferSlice{mem.SliceBuffer(data)}}
}

// echo returns the request unchanged. The header "fail" makes it return an error, and "hang" makes it block until the
// call is cancelled.
func echo(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) { //nolint:revive // gRPC's signature
	head := &wrapperspb.StringValue{}
	request := &bulk.Message{Head: head}
	if err := decode(request); err != nil {
		return nil, err
	}

	switch head.GetValue() {
	case "fail":
		return nil, status.Error(codes.DataLoss, errorMessage)
	case "hang":
		<-ctx.Done()
	}
	return request, nil
}

func newServer() *lane.Server {
	methods := map[string]grpc.MethodHandler{echoCall: echo}
	return &lane.Server{Methods: methods, Buffers: new(bulk.Pool), IdleTimeout: time.Minute}
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// serveLane starts a lane server that accepts one connection, and returns its address.
func serveLane(t *testing.T) string {
	t.Helper()
	address, _ := serveLaneWith(t, newServer())
	return address
}

// serveLaneWith is like serveLane, but runs s. The channel receives the result of Serve.
func serveLaneWith(t *testing.T, s *lane.Server) (string, <-chan error) {
	t.Helper()
	served := make(chan error, 1)
	var serving sync.WaitGroup
	t.Cleanup(serving.Wait)
	l := listen(t)
	serving.Go(func() {
		if c, err := l.Accept(); err == nil {
			served <- s.Serve(t.Context(), c)
			_ = c.Close()
		}
	})
	return l.Addr().String(), served
}

// serveGRPC starts a standard grpc-go server with the default window and frame sizes, and returns its address.
func serveGRPC(t *testing.T) string {
	t.Helper()
	l := listen(t)
	s := grpc.NewServer(grpc.ForceServerCodecV2(bulk.NewCodec()), grpc.MaxRecvMsgSize(bulk.MaxMessage))
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: "test.Lane",
		Methods:     []grpc.MethodDesc{{MethodName: "Echo", Handler: echo}},
	}, nil)

	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

type invoker interface {
	Invoke(ctx context.Context, method string, request, reply any, opts ...grpc.CallOption) error
}

func dialLane(t *testing.T, address string) *lane.Client {
	t.Helper()
	c := must(net.Dial("tcp", address))
	t.Cleanup(func() { _ = c.Close() })
	return must(lane.NewClient(c, new(bulk.Pool)))
}

func dialGRPC(t *testing.T, address string) invoker {
	t.Helper()
	c := must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bulk.NewCodec()), grpc.MaxCallRecvMsgSize(bulk.MaxMessage))))
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func randomBytes(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

func wantEcho(t *testing.T, c invoker, request *bulk.Message, want []byte) {
	t.Helper()
	reply := newMessage("", nil)
	defer reply.Free()
	err := c.Invoke(t.Context(), echoCall, request, reply)
	if err != nil || !bytes.Equal(reply.Data.Materialize(), want) {
		t.Fatalf("Echo(%d bytes) = %d bytes, %v; want the request data unchanged", len(want), reply.Data.Len(), err)
	}
}

func TestLaneInteroperatesWithGRPC(t *testing.T) {
	for name, connect := range map[string]func(*testing.T) invoker{
		"lane to lane": func(t *testing.T) invoker { return dialLane(t, serveLane(t)) },
		"lane to gRPC": func(t *testing.T) invoker { return dialLane(t, serveGRPC(t)) },
		"gRPC to lane": func(t *testing.T) invoker { return dialGRPC(t, serveLane(t)) },
	} {
		t.Run(name, func(t *testing.T) {
			c := connect(t)
			for _, size := range []int{0, 1, 4090, 16 << 10, 65_535, 1 << 20, 4 << 20, 7} {
				data := randomBytes(size)
				wantEcho(t, c, newMessage("head", data), data)

				err := c.Invoke(t.Context(), echoCall, newMessage("fail", data), newMessage("", nil))
				if s := status.Convert(err); s.Code() != codes.DataLoss || s.Message() != errorMessage {
					t.Fatalf("Invoke with a failing handler = %v; want DataLoss with message %q", err, errorMessage)
				}
			}

			err := c.Invoke(t.Context(), "/test.Lane/Other", newMessage("", nil), newMessage("", nil))
			if status.Code(err) != codes.Unimplemented {
				t.Errorf("Invoke with an unknown method = %v; want Unimplemented", err)
			}
		})
	}
}

func TestLaneReplenishesFlowControlWindow(t *testing.T) {
	c := dialLane(t, serveLane(t))
	data := make([]byte, 4<<20)

	for i := range 270 {
		reply := newMessage("", nil)
		if err := c.Invoke(t.Context(), echoCall, newMessage("", data), reply); err != nil {
			t.Fatalf("Invoke #%d failed: %v", i, err)
		}
		reply.Free()
	}
}

// An oversized message must cause a connection error (P4). Without a size limit, a peer or an on-path attacker could
// make the node allocate 4 GiB by sending a five-byte header.
func TestLaneFailsOnOversizedMessage(t *testing.T) {
	address, served := serveLaneWith(t, newServer())
	c := dialLane(t, address)

	err := c.Invoke(t.Context(), echoCall, newMessage("fail", make([]byte, bulk.MaxMessage)), newMessage("", nil))
	if c.Err() == nil {
		t.Fatalf("Invoke with more than %d bytes = %v, but Err() = nil; want a connection error", bulk.MaxMessage, err)
	}
	if err := <-served; err == nil || !strings.Contains(err.Error(), "message is too large") {
		t.Errorf(`Serve() = %v; want an error containing "message is too large"`, err)
	}
}

// A file is sent from its current offset. If the file is shorter than the declared size, the connection fails. The file
// must be closed in both cases.
func TestLaneSendsFileSection(t *testing.T) {
	data := randomBytes(1 << 20)
	path := filepath.Join(t.TempDir(), "blob")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}

	for _, serve := range []func(*testing.T) string{serveLane, serveGRPC} {
		c := dialLane(t, serve(t))
		open := 0
		section := func(off, size int64) *bulk.Message {
			f := must(os.Open(path))
			must(f.Seek(off, io.SeekStart))
			open++
			done := func() {
				open--
				_ = f.Close()
			}
			return &bulk.Message{Head: wrapperspb.String(""), File: &bulk.Section{File: f, Size: size, Close: done}}
		}

		wantEcho(t, c, section(1000, 500_000), data[1000:501_000])

		err := c.Invoke(t.Context(), echoCall, section(1000, 1<<20), newMessage("", nil))
		if c.Err() == nil || open > 0 {
			t.Errorf("sending a truncated file returned %v with %d open files; want a connection error, no open files",
				err, open)
		}
	}
}

func TestLaneFailsIfHungCallIsCancelled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	s := newServer()
	s.Methods[echoCall] = func(_ any, call context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (
		any, error,
	) {
		cancel() // the client is now waiting for the response
		return echo(nil, call, decode, nil)
	}
	address, _ := serveLaneWith(t, s)
	c := dialLane(t, address)

	start := time.Now()
	err := c.Invoke(ctx, echoCall, newMessage("hang", nil), newMessage("", nil))
	if c.Err() == nil || time.Since(start) >= lane.CallTimeout {
		t.Errorf("cancelled Invoke = %v after %v; want a connection error within %v",
			err, time.Since(start), lane.CallTimeout)
	}
}

// A scriptedConn is a fake connection that returns predefined input and records all writes.
type scriptedConn struct {
	net.Conn
	in  io.Reader
	out bytes.Buffer
}

func (s *scriptedConn) Read(p []byte) (int, error)  { return s.in.Read(p) }
func (s *scriptedConn) Write(p []byte) (int, error) { return s.out.Write(p) }
func (*scriptedConn) SetDeadline(time.Time) error   { return nil }

// runClient makes up to two calls, using fromServer as the server's output. It returns the bytes that the client sent
// and the size of the largest reply.
func runClient(ctx context.Context, fromServer []byte) (sent []byte, replyBytes int) {
	socket := &scriptedConn{in: bytes.NewReader(fromServer)}
	c, err := lane.NewClient(socket, new(bulk.Pool))
	for _, head := range []string{"head", "fail"} {
		if err == nil && c.Err() == nil {
			reply := newMessage("", nil)
			_ = c.Invoke(ctx, echoCall, newMessage(head, []byte("data")), reply)
			replyBytes = max(replyBytes, reply.Data.Len())
		}
	}
	return socket.out.Bytes(), replyBytes
}

func runServer(ctx context.Context, fromClient []byte) []byte {
	socket := &scriptedConn{in: bytes.NewReader(fromClient)}
	_ = newServer().Serve(ctx, socket)
	return socket.out.Bytes()
}

// FuzzFrames feeds arbitrary bytes to the client and the server. Both must terminate, and the client must not return
// more data than it received.
func FuzzFrames(f *testing.F) {
	cancelled, cancel := context.WithCancel(f.Context())
	cancel()

	var fromClient, fromServer []byte
	for range 4 { // Each iteration records one more round trip for the seed corpus.
		fromClient, _ = runClient(f.Context(), fromServer)
		fromServer = runServer(cancelled, fromClient)
	}
	if _, replyBytes := runClient(f.Context(), fromServer); replyBytes == 0 {
		f.Fatal("seed corpus does not contain a complete call")
	}

	f.Add(fromClient)
	f.Add(fromServer)
	f.Fuzz(func(t *testing.T, input []byte) {
		runServer(cancelled, input)
		if _, replyBytes := runClient(t.Context(), input); replyBytes > len(input) {
			t.Errorf("reply size = %d bytes; want at most the input size, %d", replyBytes, len(input))
		}
	})
}
