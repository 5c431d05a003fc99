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

// How clients use a login at a mirror, as observed here and in their sources. N is 127.0.0.1:5000. The realm is the
// token service in the node's challenge.
//
//   - ctr --user (containerd 1.6) does not request /v2/. It sends HEAD manifests/TAG?ns= without credentials, gets 401,
//     fetches a token with the password, and repeats the request. It uses the login for every host, mirror or not. When
//     a token is refused, it tries five times and then uses the next host.
//   - podman 4.3 and skopeo 1.9 with --authfile request /v2/ first. After 200 they never send credentials, so private
//     images come from docker.io with the login for docker.io. After 401 they fetch a token with the login for N, and
//     use it for all requests. Users must log in at both registries. podman tries four times within 3 s.
//   - skopeo --src-creds sends the login only to the registry in the image's name, never to a mirror.
//   - crane 0.22 requests /v2/ first. After 200 it sends the password with each request, over loopback. After 401 it
//     fetches a token and sends that. It uses the login for N.
//   - oras-go 2.6 does not request /v2/. After 401 it fetches a token with the login for N, and repeats the request.
//
// So by default, private images come through the farm for ctr, crane and oras, and from Docker Hub for
// podman, skopeo and dockerd. With mirror_auth bearer they come through the farm for all clients.

// A privateClient pulls images with a user's login.
type privateClient struct {
	name string // also the last element of its image's name
	// pull pulls an image of Docker Hub, and returns the image id or the digest.
	pull func(
		ctx context.Context, who netfarm.Credentials, image string,
	) (string, error)
	// byFarm says that private images come through the farm. Otherwise the client gets them from Docker Hub.
	byFarm bool
	// password says that the client sends the user's password to the node.
	password bool
}

// privateClients returns the clients of a host. bearer says that the node asks for a login on /v2/, which changes what
// some clients do.
func (f *privateFarm) privateClients(t *testing.T, h *netfarm.Host, bearer bool) []privateClient {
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
		{name: "ctr", byFarm: true, pull: func(
			ctx context.Context, who netfarm.Credentials, image string,
		) (string, error) {
			return ctrPull(ctx, daemon, who, image)
		}},
		{
			name:   "podman",
			byFarm: bearer,
			pull: func(
				ctx context.Context, who netfarm.Credentials, image string,
			) (string, error) {
				return podmanPull(ctx, h, podman, who, image, "127.0.0.1:5000", "docker.io")
			},
		},
		{name: "podman-hub-login", pull: func(
			ctx context.Context, who netfarm.Credentials, image string,
		) (string, error) {
			return podmanPull(ctx, h, podman, who, image, "docker.io")
		}},
		{
			name:   "skopeo",
			byFarm: bearer,
			pull: func(
				ctx context.Context, who netfarm.Credentials, image string,
			) (string, error) {
				logins, err := loginFlags(h, who, "127.0.0.1:5000", "docker.io")
				if err != nil {
					return "", err
				}
				return skopeoCopy(ctx, h, podman, image, logins...)
			},
		},
		{name: "skopeo-src-creds", pull: func(
			ctx context.Context, who netfarm.Credentials, image string,
		) (string, error) {
			if who == nobody {
				return skopeoCopy(ctx, h, podman, image)
			}
			return skopeoCopy(ctx, h, podman, image, "--src-creds", who.User+":"+who.Password)
		}},
		{
			name:     "crane",
			byFarm:   true,
			password: !bearer,
			pull: func(
				ctx context.Context, who netfarm.Credentials, image string,
			) (string, error) {
				return f.cranePull(ctx, h, who, image)
			},
		},
		{name: "oras", byFarm: true, pull: func(
			ctx context.Context, who netfarm.Credentials, image string,
		) (string, error) {
			return f.orasCopy(ctx, h, who, image)
		}},
	}
}

// ctrPull pulls into a namespace for the user.
func ctrPull(ctx context.Context, daemon *netfarm.Containerd, who netfarm.Credentials, image string) (string, error) {
	hosts := map[string]string{"docker.io": hubToml}
	if who == nobody {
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

// loginFlags returns the flags of podman and skopeo for a user who has logged in at the given registries.
func loginFlags(h *netfarm.Host, who netfarm.Credentials, registries ...string) ([]string, error) {
	if who == nobody {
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

// atNodeByPort returns the name of an image of Docker Hub for clients without mirrors.
func atNodeByPort(image string) string {
	return "127.0.0.1:5000/" + strings.TrimPrefix(image, "docker.io/")
}

func (f *privateFarm) cranePull(
	ctx context.Context, h *netfarm.Host, who netfarm.Credentials, image string,
) (string, error) {
	var env []string
	if who != nobody {
		file, err := h.CredentialsFile("crane-"+who.User, map[string]netfarm.Credentials{"127.0.0.1:5000": who})
		if err != nil {
			return "", err
		}
		env = []string{"DOCKER_CONFIG=" + filepath.Dir(file)}
	}
	crane := func(args ...string) (string, error) {
		return h.Run(ctx, netfarm.Spec{Args: append([]string{f.programs.crane}, args...), Env: env})
	}
	if _, err := crane("pull", atNodeByPort(image), filepath.Join(h.Dir(), "crane.tar")); err != nil {
		return "", err
	}
	return crane("digest", atNodeByPort(image))
}

// orasCopy pulls an image with the library of the oras command, in this process.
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
	if who != nobody {
		client.Credential = auth.StaticCredential("127.0.0.1:5000",
			auth.Credential{Username: who.User, Password: who.Password})
	}
	repo.Client = client
	d, err := oras.Copy(ctx, repo, tag, memory.New(), tag, oras.DefaultCopyOptions)
	return d.Digest.String(), err
}
