package netfarm

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/pullonce/pullonce/test/process"
)

// StartCRI starts containerd 2 with the CRI plugin enabled. See Containerd.Pull for the meaning of hosts. Pods require
// the sandbox image docker.io/library/pause:1.
func (h *Host) StartCRI(ctx context.Context, hosts map[string]string) (*Containerd, error) {
	return h.startCRI(ctx, hosts, "", nil)
}

// withoutDestinationPolicy lets containerd 2 follow the node's challenge to the mock Docker Hub's token service. Unlike
// the real service, it has a private address, and the node never relays requests for Docker Hub.
const withoutDestinationPolicy = `[plugins."io.containerd.transfer.v1.local"]
  enforce_destination_policy = false
[plugins."io.containerd.cri.v1.images"]
  enforce_local_pull_destination_policy = false
`

// StartCRIForMockHub is like StartCRI, but the daemon can pull the mock Docker Hub's private images through a node.
func (h *Host) StartCRIForMockHub(ctx context.Context, hosts map[string]string) (*Containerd, error) {
	return h.startCRI(ctx, hosts, withoutDestinationPolicy, nil)
}

// startCRI is like StartCRI but appends settings to config.toml and prefixes the command line with wrapper.
func (h *Host) startCRI(
	ctx context.Context, hosts map[string]string, settings string, wrapper []string,
) (*Containerd, error) {
	c := &Containerd{host: h, wrapper: wrapper}
	hostsDir, err := c.hostsDir("cri", hosts)
	if err != nil {
		return nil, err
	}

	run := filepath.Join(h.dir, "run") // mounted at /run, where the CRI plugin creates sockets
	if err := os.MkdirAll(run, 0o755); err != nil {
		return nil, err
	}

	config := fmt.Sprintf(`imports = []
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/pause:1"
  restrict_oom_score_adj = true # the test may lack CAP_SYS_RESOURCE
[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = %q
[plugins."io.containerd.grpc.v1.cri".cni]
  conf_dir = "/run/cni"
`, hostsDir)
	if err := c.start(ctx, config+settings, map[string]string{"/run": run}); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return c, process.Poll(ctx, func(ctx context.Context) error {
		return withCRI(c.address, func(client criClient) error {
			_, err := client.ListImages(ctx, &cri.ListImagesRequest{})
			return err
		})
	})
}

// HostsDir returns the directory from which a daemon started by StartCRI reads hosts.toml files.
func (c *Containerd) HostsDir() string { return filepath.Join(c.host.dir, "ctd", "hosts-cri") }

// PullByCRI pulls an image through the CRI API, as the kubelet does, and returns the image ID. If creds is the zero
// value, the pull is anonymous. A password without a user is an identity token.
func (c *Containerd) PullByCRI(ctx context.Context, creds Credentials, image string) (string, error) {
	return PullByCRI(ctx, c.address, creds, image)
}

// PullByCRI is like Containerd.PullByCRI but uses the engine at the given unix socket.
func PullByCRI(ctx context.Context, socket string, creds Credentials, image string) (id string, err error) {
	request := &cri.PullImageRequest{Image: &cri.ImageSpec{Image: image}}
	switch {
	case creds.User != "":
		request.Auth = &cri.AuthConfig{Username: creds.User, Password: creds.Password}
	case creds.Password != "":
		request.Auth = &cri.AuthConfig{IdentityToken: creds.Password}
	}

	err = withCRI(socket, func(client criClient) error {
		pulled, err := client.PullImage(ctx, request)
		id = pulled.GetImageRef()
		return err
	})
	return id, err
}

// RunPod starts a single-container pod on the host network and returns the container's image ID. The image must already
// have been pulled.
func (c *Containerd) RunPod(ctx context.Context, image, cgroup string) (id string, err error) {
	onHost := &cri.NamespaceOption{Network: cri.NamespaceMode_NODE}
	pod := &cri.PodSandboxConfig{
		Metadata: &cri.PodSandboxMetadata{Name: "pod", Namespace: "default", Uid: rand.Text()},
		Linux: &cri.LinuxPodSandboxConfig{
			CgroupParent:    cgroup,
			SecurityContext: &cri.LinuxSandboxSecurityContext{NamespaceOptions: onHost},
		},
	}

	err = withCRI(c.address, func(client criClient) error {
		sandbox, err := client.RunPodSandbox(ctx, &cri.RunPodSandboxRequest{Config: pod})
		if err != nil {
			return err
		}

		created, err := client.CreateContainer(ctx, &cri.CreateContainerRequest{
			PodSandboxId:  sandbox.GetPodSandboxId(),
			SandboxConfig: pod,
			Config: &cri.ContainerConfig{
				Metadata: &cri.ContainerMetadata{Name: "main"},
				Image:    &cri.ImageSpec{Image: image},
			},
		})
		if err != nil {
			return err
		}

		_, err = client.StartContainer(ctx, &cri.StartContainerRequest{ContainerId: created.GetContainerId()})
		if err != nil {
			return err
		}

		status, err := client.ContainerStatus(ctx, &cri.ContainerStatusRequest{ContainerId: created.GetContainerId()})
		_, digest, _ := strings.Cut(status.GetStatus().GetImageRef(), "@")
		id = cmp.Or(status.GetStatus().GetImageId(), digest) // containerd 1.7 leaves ImageId empty
		return err
	})
	return id, err
}

// Exec runs a command in a container and returns its stdout. Exactly one container must be running.
func (c *Containerd) Exec(ctx context.Context, command ...string) (stdout string, err error) {
	running := &cri.ContainerFilter{State: &cri.ContainerStateValue{State: cri.ContainerState_CONTAINER_RUNNING}}
	err = withCRI(c.address, func(client criClient) error {
		list, err := client.ListContainers(ctx, &cri.ListContainersRequest{Filter: running})
		if err != nil {
			return err
		}
		if n := len(list.GetContainers()); n != 1 {
			return fmt.Errorf("%d containers are running on %s; want 1", n, c.host.name)
		}

		result, err := client.ExecSync(ctx,
			&cri.ExecSyncRequest{ContainerId: list.GetContainers()[0].GetId(), Cmd: command})
		if result.GetExitCode() != 0 {
			return fmt.Errorf("%v on %s: exit status %d: %s",
				command, c.host.name, result.GetExitCode(), result.GetStderr())
		}
		stdout = strings.TrimSpace(string(result.GetStdout()))
		return err
	})
	return stdout, err
}

// RemovePods kills and removes all pods.
func (c *Containerd) RemovePods(ctx context.Context) error {
	return withCRI(c.address, func(client criClient) error {
		pods, err := client.ListPodSandbox(ctx, &cri.ListPodSandboxRequest{})
		for _, pod := range pods.GetItems() {
			_, removeErr := client.RemovePodSandbox(ctx, &cri.RemovePodSandboxRequest{PodSandboxId: pod.GetId()})
			err = errors.Join(err, removeErr)
		}
		return err
	})
}

// RemoveImage removes an image with all its names, as the kubelet does.
func (c *Containerd) RemoveImage(ctx context.Context, image string) error {
	return withCRI(c.address, func(client criClient) error {
		_, err := client.RemoveImage(ctx, &cri.RemoveImageRequest{Image: &cri.ImageSpec{Image: image}})
		return err
	})
}

// ImageFS returns the file system that the kubelet monitors for image garbage collection, and the number of bytes that
// images occupy on it.
func (c *Containerd) ImageFS(ctx context.Context) (dir string, usedBytes uint64, err error) {
	err = withCRI(c.address, func(client criClient) error {
		info, err := client.ImageFsInfo(ctx, &cri.ImageFsInfoRequest{})
		if all := info.GetImageFilesystems(); len(all) > 0 {
			dir = all[0].GetFsId().GetMountpoint()
			usedBytes = all[0].GetUsedBytes().GetValue()
		}
		return err
	})
	return dir, usedBytes, err
}

type criClient struct {
	cri.ImageServiceClient
	cri.RuntimeServiceClient
}

func withCRI(socket string, call func(criClient) error) error {
	conn, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return call(criClient{cri.NewImageServiceClient(conn), cri.NewRuntimeServiceClient(conn)})
}
