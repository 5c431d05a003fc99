//go:build system

package kube_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"oras.land/oras-go/v2"
	"oras.land/oras-go/v2/content/oci"
	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

func build(t *testing.T, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("command %v failed: %v\n%s", args, err, out)
	}
}

// newWorkloads returns a function that builds images whose containers sleep until they are killed. All images share
// their first layer, which contains the pause binary.
func newWorkloads(t *testing.T) func(seed uint64, sizes ...int64) *images.Image {
	t.Helper()
	dir := t.TempDir()
	program := systemtest.Program(t, "./test/kube/testdata/pause")
	return func(seed uint64, sizes ...int64) *images.Image {
		layers := append([]images.Layer{{Files: []string{program}}}, images.RandomLayers(seed, sizes...)...)
		image, err := images.Build(t.Context(), dir, images.Spec{Layers: layers, Cmd: []string{program}})
		must(t, err)
		return image
	}
}

// publishPullonce builds the Pullonce image and pushes it to the mock registry with its default tag and the tag "next".
func (c *cluster) publishPullonce(t *testing.T) {
	t.Helper()
	dir := t.TempDir()
	build(t, "make", "-C", "../..", "image", "BIN="+dir)

	layout, err := oci.NewFromTar(t.Context(), filepath.Join(dir, "pullonce-image.tar"))
	must(t, err)
	var tag string
	must(t, layout.Tags(t.Context(), "", func(tags []string) error {
		tag = tags[0]
		return nil
	}))

	caPEM, err := os.ReadFile(c.farm.CAFile())
	must(t, err)
	repo := repository(t, "registry-1.docker.io/pullonce/pullonce",
		clientAt(t, c.hubHost, c.hubHost.Addr().String(), caPEM), hubUser)
	for _, to := range []string{tag, "next"} {
		_, err = oras.Copy(t.Context(), layout, tag, repo, to, oras.DefaultCopyOptions)
		must(t, err)
	}
}

func repository(t *testing.T, name string, client *http.Client, creds auth.Credential) *remote.Repository {
	t.Helper()
	repo, err := remote.NewRepository(name)
	must(t, err)
	repo.Client = &auth.Client{
		Client:     client,
		Cache:      auth.NewCache(),
		Credential: auth.StaticCredential(repo.Reference.Host(), creds),
	}
	return repo
}

func push(ctx context.Context, repo *remote.Repository, image *images.Image, tag string) error {
	for _, blob := range image.Blobs() {
		raw, err := os.ReadFile(blob.Path)
		if err != nil {
			return err
		}
		if err := repo.Push(ctx, blob.Descriptor, bytes.NewReader(raw)); err != nil {
			return err
		}
	}

	manifest := v1.Descriptor{MediaType: image.MediaType, Digest: image.Digest, Size: image.Size}
	return repo.PushReference(ctx, manifest, bytes.NewReader(image.Raw), tag)
}

// clientAt returns an HTTP client that dials ip from host, regardless of the URL's host name. It trusts only caPEM.
func clientAt(t *testing.T, host *netfarm.Host, ip string, caPEM []byte) *http.Client {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(caPEM)
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots},
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			_, port, _ := net.SplitHostPort(address)
			return host.Dial(ctx, network, net.JoinHostPort(ip, port))
		},
	}}
	t.Cleanup(client.CloseIdleConnections)
	return client
}
