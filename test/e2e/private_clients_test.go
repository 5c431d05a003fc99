//go:build system

package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"oras.land/oras-go/v2"
	"oras.land/oras-go/v2/content/memory"
	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/test/netfarm"
)

// The following list describes how clients authenticate to a mirror, based on these tests and the clients' source code.
// Clients fetch tokens from the service specified in the node's challenge.
//
//   - ctr --user (containerd 1.6) does not request /v2/. It sends HEAD manifests/TAG?ns= without credentials, gets 401,
//     fetches a token with the password, and retries. It uses the same credentials for every host, including mirrors.
//     If the token is rejected five times, it moves on to the next host.
//   - podman 4.3 and skopeo 1.9 with --authfile request /v2/ first. After the node's 200 response, they never
//     authenticate to it, so they pull private images directly from docker.io.
//   - skopeo --src-creds sends the credentials only to the registry in the image name, never to a mirror.
//   - crane 0.22 requests /v2/ first. After the node's 200 response, it sends the password that is stored for
//     127.0.0.1:5000 with each request, over loopback.
//   - oras-go 2.6 does not request /v2/. After a 401 response, it fetches a token with the credentials stored for
//     127.0.0.1:5000 and retries.
//
// Therefore, ctr, crane and oras pull private images through the farm, while podman, skopeo and dockerd pull them from
// Docker Hub.

// A privateClient pulls images with a user's credentials.
type privateClient struct {
	name string
	// pull pulls a Docker Hub image and returns its image ID or manifest digest.
	pull func(ctx context.Context, who netfarm.Credentials, image string) (string, error)
	// usesFarm indicates that the client pulls private images through the farm instead of directly from Docker Hub.
	usesFarm bool
	// sendsPassword indicates that the client sends the user's password to the node.
	sendsPassword bool
}

// privateClients returns the clients on h.
func (f *privateFarm) privateClients(t *testing.T, h *netfarm.Host) []privateClient {
	t.Helper()
	daemon, err := h.StartContainerd(f.ctx)
	if err != nil {
		t.Fatal(err)
	}
	podman, err := h.NewPodman(mirrors)
	if err != nil {
		t.Fatal(err)
	}

	return []privateClient{
		{
			name:     "ctr",
			usesFarm: true,
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				return ctrPull(ctx, daemon, who, image)
			},
		},
		{
			name: "podman",
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				return podmanPull(ctx, h, podman, who, image, "127.0.0.1:5000", "docker.io")
			},
		},
		{
			name: "podman-hub-login",
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				return podmanPull(ctx, h, podman, who, image, "docker.io")
			},
		},
		{
			name: "skopeo",
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				logins, err := loginFlags(h, who, "127.0.0.1:5000", "docker.io")
				if err != nil {
					return "", err
				}
				return skopeoCopy(ctx, h, podman, image, logins...)
			},
		},
		{
			name: "skopeo-src-creds",
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				if who == noAuth {
					return skopeoCopy(ctx, h, podman, image)
				}
				return skopeoCopy(ctx, h, podman, image, "--src-creds", who.User+":"+who.Password)
			},
		},
		{
			name:          "crane",
			usesFarm:      true,
			sendsPassword: true,
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				return f.cranePull(ctx, h, who, image)
			},
		},
		{
			name:     "oras",
			usesFarm: true,
			pull: func(ctx context.Context, who netfarm.Credentials, image string) (string, error) {
				return f.orasCopy(ctx, h, who, image)
			},
		},
	}
}

// ctrPull pulls an image with ctr, using a separate containerd namespace for each user.
func ctrPull(ctx context.Context, daemon *netfarm.Containerd, who netfarm.Credentials, image string) (string, error) {
	hosts := map[string]string{"docker.io": hubToml}
	if who == noAuth {
		if err := daemon.Pull(ctx, "nobody", hosts, image); err != nil {
			return "", err
		}
		return daemon.Digest(ctx, "nobody", image)
	}

	if err := daemon.PullAs(ctx, who.User, hosts, who, image); err != nil {
		return "", err
	}
	return daemon.Digest(ctx, who.User, image)
}

// loginFlags returns the podman and skopeo flags that supply the user's credentials for the given registries.
func loginFlags(h *netfarm.Host, who netfarm.Credentials, registries ...string) ([]string, error) {
	if who == noAuth {
		return nil, nil
	}

	logins := map[string]netfarm.Credentials{}
	for _, registry := range registries {
		logins[registry] = who
	}
	file, err := h.CredentialsFile(strings.ReplaceAll(strings.Join(append(registries, who.User), "-"), ":", "-"),
		logins)
	return []string{"--authfile", file}, err
}

func podmanPull(
	ctx context.Context, h *netfarm.Host, podman *netfarm.Podman, who netfarm.Credentials, image string,
	registries ...string,
) (string, error) {
	logins, err := loginFlags(h, who, registries...)
	if err != nil {
		return "", err
	}

	if _, err := podman.CLI(ctx, append(append([]string{"pull"}, logins...), image)...); err != nil {
		return "", err
	}
	return podman.ImageID(ctx, image)
}

func skopeoCopy(
	ctx context.Context, h *netfarm.Host, podman *netfarm.Podman, image string, flags ...string,
) (string, error) {
	to, err := os.MkdirTemp(h.Dir(), "skopeo")
	if err != nil {
		return "", err
	}

	args := append([]string{"skopeo", "--registries-conf", podman.RegistriesFile(), "copy"}, flags...)
	if _, err := h.Run(ctx, netfarm.Spec{Args: append(args, "docker://"+image, "dir:"+to)}); err != nil {
		return "", err
	}
	return h.Run(ctx, netfarm.Spec{Args: []string{"skopeo", "manifest-digest", filepath.Join(to, "manifest.json")}})
}

// nameViaNode rewrites a Docker Hub image name to use the node's address, for clients that do not support mirrors.
func nameViaNode(image string) string {
	return "127.0.0.1:5000/" + strings.TrimPrefix(image, "docker.io/")
}

func (f *privateFarm) cranePull(
	ctx context.Context, h *netfarm.Host, who netfarm.Credentials, image string,
) (string, error) {
	var env []string
	if who != noAuth {
		file, err := h.CredentialsFile("crane-"+who.User, map[string]netfarm.Credentials{"127.0.0.1:5000": who})
		if err != nil {
			return "", err
		}
		env = []string{"DOCKER_CONFIG=" + filepath.Dir(file)}
	}

	crane := func(args ...string) (string, error) {
		return h.Run(ctx, netfarm.Spec{Args: append([]string{f.programs.crane}, args...), Env: env})
	}
	if _, err := crane("pull", nameViaNode(image), filepath.Join(h.Dir(), "crane.tar")); err != nil {
		return "", err
	}
	return crane("digest", nameViaNode(image))
}

// orasCopy pulls an image from within the test process, using the oras-go library.
func (f *privateFarm) orasCopy(
	ctx context.Context, h *netfarm.Host, who netfarm.Credentials, image string,
) (string, error) {
	ca, err := os.ReadFile(f.farm.CAFile())
	if err != nil {
		return "", err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)

	transport := &http.Transport{
		TLSClientConfig:   &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12},
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			name, port, err := net.SplitHostPort(address)
			if err != nil {
				return nil, err
			}
			if addr, ok := f.names[name]; ok {
				address = net.JoinHostPort(addr.String(), port)
			}
			return h.Dial(ctx, network, address)
		},
	}

	name, tag, _ := strings.Cut(strings.TrimPrefix(image, "docker.io/"), ":")
	repo, err := remote.NewRepository("127.0.0.1:5000/" + name)
	if err != nil {
		return "", err
	}
	repo.PlainHTTP = true

	client := &auth.Client{Client: &http.Client{Transport: transport}, Cache: auth.NewCache()}
	if who != noAuth {
		client.Credential = auth.StaticCredential("127.0.0.1:5000",
			auth.Credential{Username: who.User, Password: who.Password})
	}
	repo.Client = client

	d, err := oras.Copy(ctx, repo, tag, memory.New(), tag, oras.DefaultCopyOptions)
	return d.Digest.String(), err
}
