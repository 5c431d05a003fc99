package engineconfig

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// serveSocket starts a gRPC server that handles every call with handle, and returns the path of its socket.
func serveSocket(t *testing.T, handle func(*grpc.Server, grpc.ServerStream) error) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "cri") // the path of t.TempDir is too long for a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	socket := filepath.Join(dir, "no#url%.sock")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	var server *grpc.Server
	server = grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		return handle(server, stream)
	}))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return socket
}

func TestOnlyAnEngineThatRespondsIsRunning(t *testing.T) {
	for name, c := range map[string]struct {
		handle    func(*grpc.Server, grpc.ServerStream) error
		isRunning bool
	}{
		"it responds": {func(_ *grpc.Server, stream grpc.ServerStream) error {
			return stream.SendMsg(&cri.StatusResponse{})
		}, true},
		"it rejects the call": {func(*grpc.Server, grpc.ServerStream) error {
			return status.Error(codes.Unavailable, "not now")
		}, true},
		"it notices the deadline first": {func(*grpc.Server, grpc.ServerStream) error {
			return context.DeadlineExceeded
		}, false},
		"it dies during the call": {func(server *grpc.Server, stream grpc.ServerStream) error {
			go server.Stop()
			<-stream.Context().Done()
			return nil
		}, false},
		"its response is too large": {func(_ *grpc.Server, stream grpc.ServerStream) error {
			info := map[string]string{"config": strings.Repeat(" ", maxCRIResponse)}
			return stream.SendMsg(&cri.StatusResponse{Info: info})
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := criStatus(t.Context(), serveSocket(t, c.handle))
			if (err == nil) != c.isRunning {
				t.Errorf("criStatus = %v; want success: %v", err, c.isRunning)
			}
		})
	}
}

// p2pctl looks at the cause to advise "run the command as root".
func TestAnErrorOfTheSocketKeepsItsCause(t *testing.T) {
	_, err := criStatus(t.Context(), "/no/such.sock")
	if !errors.Is(err, fs.ErrNotExist) || strings.Contains(err.Error(), "rpc error") {
		t.Errorf("criStatus = %v; want the plain error of the missing socket", err)
	}
}
