package engineconfig

import (
	"context"
	"fmt"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// maxCRIResponse is the maximum response size in bytes. It matches the kubelet's limit.
const maxCRIResponse = 16 << 20

// criStatus returns the runtime's status, including its active configuration. The response is nil if the engine rejects
// the call.
func criStatus(ctx context.Context, socket string) (response *cri.StatusResponse, _ error) {
	err := callSocket(ctx, socket, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		response, err = cri.NewRuntimeServiceClient(conn).Status(ctx, &cri.StatusRequest{Verbose: true})
		return err
	})
	return response, err
}

// criPull pulls an image as the kubelet does. It returns nil even if the engine rejects the pull, because callers only
// test where the request goes.
func criPull(ctx context.Context, socket, image string) error {
	return callSocket(ctx, socket, func(ctx context.Context, conn *grpc.ClientConn) error {
		request := &cri.PullImageRequest{Image: &cri.ImageSpec{Image: image}}
		_, err := cri.NewImageServiceClient(conn).PullImage(ctx, request)
		return err
	})
}

// probeCRI makes a test pull from registry through CRI. It returns ErrInactive if the pull does not reach the node.
func (e Engine) probeCRI(ctx context.Context, m Mirror, registry string) error {
	return probe(ctx, m, registry, func(ctx context.Context, image string, begin func()) error {
		begin()
		return criPull(ctx, e.Socket, image)
	})
}

func criImages(ctx context.Context, e Engine) (names []string, _ error) {
	err := callSocket(ctx, e.Socket, func(ctx context.Context, conn *grpc.ClientConn) error {
		list, err := cri.NewImageServiceClient(conn).ListImages(ctx, &cri.ListImagesRequest{})
		for _, image := range list.GetImages() {
			names = append(append(names, image.GetRepoTags()...), image.GetRepoDigests()...)
		}
		return err
	})
	return names, err
}

func criImageDirs(ctx context.Context, socket string) (dirs []string, _ error) {
	err := callSocket(ctx, socket, func(ctx context.Context, conn *grpc.ClientConn) error {
		info, err := cri.NewImageServiceClient(conn).ImageFsInfo(ctx, &cri.ImageFsInfoRequest{})
		for _, usage := range info.GetImageFilesystems() {
			dirs = append(dirs, usage.GetFsId().GetMountpoint())
		}
		return err
	})
	return dirs, err
}

// callSocket makes one gRPC call on a Unix socket. It returns an error only if the call times out or no complete
// response arrives. Error responses are ignored, because some callers only check that the server is running.
func callSocket(ctx context.Context, socket string, call func(context.Context, *grpc.ClientConn) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	// Dial the socket directly to preserve the error's type. gRPC would convert a dial error to a string.
	raw, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if err != nil {
		return err
	}
	defer func() { _ = raw.Close() }()

	var trailer metadata.MD
	conn, err := grpc.NewClient("passthrough:///localhost",
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return raw, nil }),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: callTimeout}),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxCRIResponse), grpc.Trailer(&trailer)))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	err = call(ctx, conn)
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case status.Code(err) == codes.DeadlineExceeded: // the server detected the timeout first
		return context.DeadlineExceeded
	case len(trailer) > 0: // the error came from the server
		return nil
	}
	return fmt.Errorf("call %s: %s", socket, status.Convert(err).Message())
}
