package lane_test

import (
	"bytes"
	"context"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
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
	echoCall = "/test.Lane/Echo"
	refusal  = "100% refusé"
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

// echo returns its request, unless the head of that says to fail or to hang.
func echo(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) { //nolint:revive // gRPC's signature
	head := &wrapperspb.StringValue{}
	request := &bulk.Message{Head: head}
	if err := decode(request); err != nil {
		return nil, err
	}
	switch head.GetValue() {
	case "fail":
		return nil, status.Error(codes.DataLoss, refusal)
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

// serveLane serves one connection, and returns the address.
func serveLane(t *testing.T) string {
	t.Helper()
	var serving sync.WaitGroup
	t.Cleanup(serving.Wait)
	l := listen(t)
	serving.Go(func() {
		if c, err := l.Accept(); err == nil {
			_ = newServer().Serve(t.Context(), c)
			_ = c.Close()
		}
	})
	return l.Addr().String()
}

// serveGRPC starts grpc-go's server, with its small default windows and frames.
func serveGRPC(t *testing.T) string {
	t.Helper()
	l, s := listen(t), grpc.NewServer(grpc.ForceServerCodecV2(bulk.NewCodec()), grpc.MaxRecvMsgSize(bulk.MaxMessage))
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
		t.Fatalf("echo of %d bytes = %d bytes, %v; want the same ones", len(want), reply.Data.Len(), err)
	}
}

func TestEachEndWorksWithGRPCAtTheOther(t *testing.T) {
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
				if s := status.Convert(err); s.Code() != codes.DataLoss || s.Message() != refusal {
					t.Fatalf("a call that fails = %v; want its code and message", err)
				}
			}
			err := c.Invoke(t.Context(), "/test.Lane/Other", newMessage("", nil), newMessage("", nil))
			if status.Code(err) != codes.Unimplemented {
				t.Errorf("an unknown call = %v; want Unimplemented", err)
			}
		})
	}
}

func TestALaneCarriesMoreThanItsWindow(t *testing.T) {
	c, data := dialLane(t, serveLane(t)), make([]byte, 4<<20)
	for i := range 270 {
		reply := newMessage("", nil)
		if err := c.Invoke(t.Context(), echoCall, newMessage("", data), reply); err != nil {
			t.Fatalf("call %d: %v", i, err)
		}
		reply.Free()
	}
}

// Otherwise five bytes from a peer, or from anybody on the path of a clear lane, could allocate 4 GiB (P4).
func TestAMessageAboveTheLimitBreaksTheLane(t *testing.T) {
	c := dialLane(t, serveLane(t))
	err := c.Invoke(t.Context(), echoCall, newMessage("fail", make([]byte, bulk.MaxMessage)), newMessage("", nil))
	if c.Err() == nil {
		t.Errorf("a call with more than %d bytes = %v; want a broken lane", bulk.MaxMessage, err)
	}
}

func TestAFileIsSentFromItsOffsetAndAShortOneBreaksTheLane(t *testing.T) {
	data, path := randomBytes(1<<20), filepath.Join(t.TempDir(), "blob")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, serve := range []func(*testing.T) string{serveLane, serveGRPC} {
		c, open := dialLane(t, serve(t)), 0
		section := func(off, size int64) *bulk.Message {
			f := must(os.Open(path))
			must(f.Seek(off, io.SeekStart))
			open++
			done := func() { open, _ = open-1, f.Close() }
			return &bulk.Message{Head: wrapperspb.String(""), File: &bulk.Section{File: f, Size: size, Close: done}}
		}
		wantEcho(t, c, section(1000, 500_000), data[1000:501_000])
		err := c.Invoke(t.Context(), echoCall, section(1000, 1<<20), newMessage("", nil))
		if c.Err() == nil || open > 0 {
			t.Errorf("call with a short file = %v, with %d open files; want a broken lane and none", err, open)
		}
	}
}

func TestCancellingACallThatHangsBreaksTheLane(t *testing.T) {
	c := dialLane(t, serveLane(t))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	began := time.Now()
	err := c.Invoke(ctx, echoCall, newMessage("hang", nil), newMessage("", nil))
	if c.Err() == nil || time.Since(began) >= lane.CallTimeout {
		t.Errorf("Invoke = %v after %v; want a broken lane before the timeout", err, time.Since(began))
	}
}

// A script is a connection that returns fixed bytes, and records what is written.
type script struct {
	net.Conn
	in  io.Reader
	out bytes.Buffer
}

func (s *script) Read(p []byte) (int, error)  { return s.in.Read(p) }
func (s *script) Write(p []byte) (int, error) { return s.out.Write(p) }
func (*script) SetDeadline(time.Time) error   { return nil }

// call makes two calls to a server that sends these bytes. It returns the client's bytes, and the largest reply.
func call(ctx context.Context, fromServer []byte) (sent []byte, replyBytes int) {
	socket := &script{in: bytes.NewReader(fromServer)}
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

func serve(ctx context.Context, fromClient []byte) []byte {
	socket := &script{in: bytes.NewReader(fromClient)}
	_ = newServer().Serve(ctx, socket)
	return socket.out.Bytes()
}

// FuzzFrames gives both ends any bytes. Each must end, and must not make up data.
func FuzzFrames(f *testing.F) {
	ended, cancel := context.WithCancel(f.Context())
	cancel()
	var fromClient, fromServer []byte
	for range 4 { // each round gets one step further
		fromClient, _ = call(f.Context(), fromServer)
		fromServer = serve(ended, fromClient)
	}
	if _, replyBytes := call(f.Context(), fromServer); replyBytes == 0 {
		f.Fatal("the seeds have no complete call")
	}
	f.Add(fromClient)
	f.Add(fromServer)
	f.Fuzz(func(t *testing.T, input []byte) {
		serve(ended, input)
		if _, replyBytes := call(t.Context(), input); replyBytes > len(input) {
			t.Errorf("a reply of %d bytes from %d bytes of input", replyBytes, len(input))
		}
	})
}
