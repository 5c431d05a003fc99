package netfarm

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/pullonce/pullonce/test/process"
)

// StartCRI starts containerd 2 with its CRI plugin, which the kubelet talks to. hosts is as for Containerd.Pull.
func (h *Host) StartCRI(ctx context.Context, hosts map[string]string) (*Containerd, error) {
	c := &Containerd{host: h}
	hostsDir, err := c.hostsDir("cri", hosts)
	if err != nil {
		return nil, err
	}
	run := filepath.Join(h.dir, "run") // the plugin has sockets in /run
	if err := os.MkdirAll(run, 0o755); err != nil {
		return nil, err
	}
	config := fmt.Sprintf(`imports = []
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = %q
[plugins."io.containerd.grpc.v1.cri".cni]
  conf_dir = "/run/cni"
`, hostsDir)
	if err := c.start(ctx, config, map[string]string{"/run": run}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, readyLimit)
	defer cancel()
	return c, process.Poll(ctx, func(ctx context.Context) error {
		return callCRI(ctx, c.address, "ListImages", nil, new(wrapperspb.StringValue))
	})
}

// PullByCRI pulls an image as the kubelet does, and returns its id. who may be the zero Login.
func (c *Containerd) PullByCRI(ctx context.Context, who Login, image string) (string, error) {
	return PullByCRI(ctx, c.address, who, image)
}

// PullByCRI is like Containerd.PullByCRI, for the engine at a unix socket.
func PullByCRI(ctx context.Context, socket string, who Login, image string) (string, error) {
	request := field(1, field(1, []byte(image))) // PullImageRequest.image.image
	if who != (Login{}) {
		request = append(request, field(2, append(field(1, []byte(who.User)), field(2, []byte(who.Password))...))...) // auth
	}
	var id wrapperspb.StringValue // has the encoding of PullImageResponse
	err := callCRI(ctx, socket, "PullImage", request, &id)
	return id.GetValue(), err
}

// field encodes one field of a protobuf message. That spares this module the packages of Kubernetes.
func field(number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
}

func callCRI(ctx context.Context, socket, method string, request []byte, response *wrapperspb.StringValue) error {
	conn, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	message := new(emptypb.Empty)
	message.ProtoReflect().SetUnknown(request)
	return conn.Invoke(ctx, "/runtime.v1.ImageService/"+method, message, response)
}
