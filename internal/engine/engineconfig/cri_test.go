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
	dir, err := os.MkdirTemp("", "cri") // t.TempDir could exceed the length limit for socket paths.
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

func TestCRIStatusDetectsRunningEngine(t *testing.T) {
	for name, c := range map[string]struct {
		handle    func(*grpc.Server, grpc.ServerStream) error
		isRunning bool
	}{
		"successful response": {func(_ *grpc.Server, stream grpc.ServerStream) error {
			return stream.SendMsg(&cri.StatusResponse{})
		}, true},
		"error response": {func(*grpc.Server, grpc.ServerStream) error {
			return status.Error(codes.Unavailable, "not now")
		}, true},
		"server-side timeout": {func(*grpc.Server, grpc.ServerStream) error {
			return context.DeadlineExceeded
		}, false},
		"server stops during call": {func(server *grpc.Server, stream grpc.ServerStream) error {
			go server.Stop()
			<-stream.Context().Done()
			return nil
		}, false},
		"oversized response": {func(_ *grpc.Server, stream grpc.ServerStream) error {
			info := map[string]string{"config": strings.Repeat(" ", maxCRIResponse)}
			return stream.SendMsg(&cri.StatusResponse{Info: info})
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := criStatus(t.Context(), serveSocket(t, c.handle))
			if (err == nil) != c.isRunning {
				t.Errorf("CRI status query returned error %v; want success: %v", err, c.isRunning)
			}
		})
	}
}

// The dial error must be preserved, because p2pctl inspects it to decide whether to suggest running as root.
func TestCRIStatusPreservesDialError(t *testing.T) {
	_, err := criStatus(t.Context(), "/no/such.sock")
	if !errors.Is(err, fs.ErrNotExist) || strings.Contains(err.Error(), "rpc error") {
		t.Errorf("criStatus on a missing socket = %v; want fs.ErrNotExist rather than a gRPC error", err)
	}
}
