package main

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/wrapperspb"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// containerd is the driver for containerd. It uses the CRI API for most operations, and containerd's native API for
// tagging, which CRI does not support.
type containerd struct {
	config  engineconfig.Engine // for checking whether containerd uses the node
	conn    *grpc.ClientConn
	images  cri.ImageServiceClient
	runtime cri.RuntimeServiceClient
}

// connectContainerd connects to the CRI socket and returns the driver, or an error if the runtime is not containerd.
// hostsDir, if set, overrides containerd's config_path.
func connectContainerd(ctx context.Context, socket, hostsDir string) (driver, error) {
	const maxResponseBytes = 16 << 20 // same limit as the kubelet
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)))
	if err != nil {
		return nil, err
	}

	c := containerd{conn: conn, images: cri.NewImageServiceClient(conn), runtime: cri.NewRuntimeServiceClient(conn)}
	c.config = knownEngine(c.name())
	c.config.Socket = socket
	if hostsDir != "" {
		c.config = engineconfig.HostsDir(hostsDir, "")
	}

	version, err := c.runtime.Version(ctx, &cri.VersionRequest{})
	if err == nil && version.GetRuntimeName() != c.name() {
		err = fmt.Errorf("the engine %s is not supported", version.GetRuntimeName())
	}
	if err != nil {
		_ = conn.Close()
		return nil, err
	}

	return c, nil
}

func (containerd) name() string { return "containerd" }

func (c containerd) describe(ctx context.Context, m engineconfig.Mirror) (setup, error) {
	info, err := c.images.ImageFsInfo(ctx, &cri.ImageFsInfoRequest{})
	if err != nil {
		return setup{}, err
	}

	s := setup{noMirror: isInactive(c.config.Check(ctx, m))}
	if all := info.GetImageFilesystems(); len(all) > 0 {
		s.storageDir = all[0].GetFsId().GetMountpoint()
		s.otherSnapshotter = engineconfig.IsOtherSnapshotter(s.storageDir)
	}
	return s, nil
}

func (containerd) names(_ setup, repo oci.Repository) []string { return []string{repo.String()} }

func (c containerd) inspect(ctx context.Context, name string) (image, error) {
	response, err := c.images.ImageStatus(ctx, &cri.ImageStatusRequest{Image: &cri.ImageSpec{Image: name}})
	return image{id: response.GetImage().GetId(), name: name, repoDigests: response.GetImage().GetRepoDigests()}, err
}

func (c containerd) listTags(ctx context.Context, _ []oci.Image) ([]string, error) {
	response, err := c.images.ListImages(ctx, &cri.ListImagesRequest{})

	var tags []string
	for _, one := range response.GetImages() {
		tags = append(tags, one.GetRepoTags()...)
	}
	return tags, err
}

func (c containerd) containers(ctx context.Context) ([]container, error) {
	filter := &cri.ContainerFilter{State: &cri.ContainerStateValue{State: cri.ContainerState_CONTAINER_RUNNING}}
	response, err := c.runtime.ListContainers(ctx, &cri.ListContainersRequest{Filter: filter})

	var running []container
	for _, one := range response.GetContainers() {
		running = append(running, container{
			imageID:   cmp.Or(one.GetImageId(), one.GetImageRef()),
			imageName: cmp.Or(one.GetImage().GetUserSpecifiedImage(), one.GetImage().GetImage()),
		})
	}
	return running, err
}

// pull pulls the image under a temporary alias (see grantName), then renames it to its canonical name.
func (c containerd) pull(ctx context.Context, s setup, wanted oci.Image, grant string) error {
	name := s.grantName(wanted)
	pulled, err := c.images.PullImage(ctx, &cri.PullImageRequest{
		Image: &cri.ImageSpec{Image: name},
		Auth:  &cri.AuthConfig{Username: "p2pengine", Password: grant},
	})
	if err != nil {
		return err
	}

	if err := c.addName(ctx, image{id: pulled.GetImageRef(), name: name}, wanted.String()); err != nil {
		return err
	}
	_, err = c.callImages(ctx, "Delete", []byte(name))
	return err
}

// findPulled finds nothing. It is not needed, because CRI shows only the images for the host's platform.
func (containerd) findPulled(context.Context, setup, oci.Image) (image, error) { return image{}, nil }

func (c containerd) tag(ctx context.Context, i image, name, tag string) error {
	return c.addName(ctx, i, name+":"+tag)
}

// wasPulled assumes a pull, because containerd keeps no event log, and builders do not use CRI's namespace by default.
func (containerd) wasPulled(context.Context, image) bool { return true }

// addName gives an image an additional name by copying its containerd image record. The CRI plugin picks up the change
// asynchronously, so addName waits until the new name is visible through CRI.
func (c containerd) addName(ctx context.Context, i image, name string) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	record, err := c.callImages(ctx, "Get", []byte(i.name))
	if err != nil {
		return err
	}

	// Rename the record by appending a second name field. Protobuf decoders use the last occurrence of a field.
	record = protowire.AppendString(protowire.AppendTag(record, 1, protowire.BytesType), name)
	_, err = c.callImages(ctx, "Update", record)
	if status.Code(err) == codes.NotFound {
		_, err = c.callImages(ctx, "Create", record)
	}
	if err != nil {
		return err
	}

	for {
		now, err := c.inspect(ctx, name)
		if err != nil || now.id == i.id {
			return err
		}
		if err := sleep.For(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("the image %s did not appear in containerd's CRI image list: %w", name, err)
		}
	}
}

// callImages calls a method of containerd's Images service in the CRI namespace. It sends value as protobuf field 1 of
// the request, and returns field 1 of the response. Handling only this field avoids a dependency on containerd's client
// library.
//
// Depending on the method, the field holds an image name or an encoded image record. A record stores the image name in
// its own field 1.
func (c containerd) callImages(ctx context.Context, method string, value []byte) ([]byte, error) {
	ctx = metadata.AppendToOutgoingContext(ctx, "containerd-namespace", "k8s.io")
	var response wrapperspb.BytesValue // decodes only field 1
	err := c.conn.Invoke(ctx, "/containerd.services.images.v1.Images/"+method, wrapperspb.Bytes(value), &response)
	return response.GetValue(), err
}
