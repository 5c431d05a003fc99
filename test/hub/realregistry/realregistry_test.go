//go:build system

package realregistry_test

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"go.uber.org/goleak"
	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/hub/realregistry"
	"github.com/pullonce/pullonce/test/images"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func startRegistry(t *testing.T, cfg realregistry.Config) *realregistry.Process {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	p, err := realregistry.Start(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)
	return p
}

// get sends a GET request, with a token if the registry requires one.
func get(t *testing.T, target string, header ...string) (*http.Response, []byte) {
	t.Helper()
	tr := &http.Transport{}
	defer tr.CloseIdleConnections()
	client := &auth.Client{Client: &http.Client{Transport: tr, Timeout: 20 * time.Second}, Cache: auth.NewCache()}

	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, target, nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	resp, err := client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp, body
}

// The Hub can use a real registry as its backend. Docker images, OCI images, indexes and artifacts that are pushed
// through the Hub can be pulled unchanged, and fault injection still works.
func TestSystemHubProxiesRealRegistry(t *testing.T) {
	dir := t.TempDir()
	program, err := realregistry.Build(t.Context(), dir)
	if err != nil {
		t.Fatal(err)
	}
	store := startRegistry(t, realregistry.Config{Program: program, Dir: dir + "/store"})

	h, err := hub.Start(hub.Config{
		Backend:    store.URL(),
		AuthListen: hub.Same,
		Users:      map[string]string{"library": "secret"},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })

	byTag := make(map[string]*images.Image)
	build := func(name string, spec images.Spec) *images.Image {
		image, err := images.Build(t.Context(), dir, spec)
		if err != nil {
			t.Fatal(err)
		}
		byTag[name] = image
		return image
	}

	arm := v1.Platform{OS: "linux", Architecture: "arm64"}
	x86 := v1.Platform{OS: "linux", Architecture: "amd64"}
	x86Image := build("schema2",
		images.Spec{
			Layers:      images.RandomLayers(1, 3<<20, 50_000),
			Docker:      true,
			Compression: images.Gzip,
			Platform:    x86,
		})
	armImage := build("schema2-arm",
		images.Spec{Layers: images.RandomLayers(2, 60_000), Docker: true, Compression: images.Gzip, Platform: arm})
	oci := build("oci-zstd", images.Spec{Layers: images.RandomLayers(3, 70_000), Compression: images.Zstd})

	if byTag["list"], err = images.Index(x86Image, armImage); err != nil {
		t.Fatal(err)
	}
	artifact, err := images.Artifact(dir, oci, "application/vnd.test.sbom", "text/plain", []byte("contents"))
	if err != nil {
		t.Fatal(err)
	}
	byTag["artifact"] = artifact

	for name, image := range byTag {
		err := images.Push(t.Context(), image, h.URL(), "library/app", name,
			images.Auth{User: "library", Password: "secret"})
		if err != nil {
			t.Fatal(err)
		}
	}

	base := h.URL()
	for name, image := range byTag {
		resp, body := get(t, base+"/v2/library/app/manifests/"+name, "Accept", image.MediaType)
		if !bytes.Equal(body, image.Raw) || resp.Header.Get("Content-Type") != image.MediaType {
			t.Errorf("registry %s returned manifest %s with type %s, body %.200q; want the pushed body and type %s",
				base, name, resp.Header.Get("Content-Type"), body, image.MediaType)
		}

		for _, b := range image.Blobs() {
			_, body := get(t, base+"/v2/library/app/blobs/"+b.Digest.String())
			if want, err := os.ReadFile(b.Path); err != nil || !bytes.Equal(body, want) {
				t.Errorf("registry %s served blob %s of image %s as %d bytes that differ from the file (error: %v)",
					base, b.Digest, name, len(body), err)
			}
		}
	}

	_, body := get(t, h.URL()+"/v2/library/app/referrers/"+oci.Digest.String())
	if !strings.Contains(string(body), artifact.Digest.String()) {
		t.Errorf("GET referrers = %s; want the list to include %s", body, artifact.Digest)
	}

	layer := x86Image.Layers[0]
	h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.FlipAt, At: 2_000_000})
	resp, body := get(t, h.URL()+"/v2/library/app/blobs/"+layer.Digest.String(), "Range", "bytes=1999999-2000000")
	want, err := os.ReadFile(layer.Path)
	if err != nil {
		t.Fatal(err)
	}
	if resp.StatusCode != http.StatusPartialContent ||
		len(body) != 2 || body[0] != want[1_999_999] || body[1] != want[2_000_000]^0xff {
		t.Errorf("range GET with a FlipAt fault = %s, body %x; want 206 and %x with the second byte inverted",
			resp.Status, body, want[1_999_999:2_000_001])
	}

	if s := h.Stats(); s.Blobs[layer.Digest.String()].Bytes < layer.Size || s.Redirects == 0 {
		t.Errorf("layer stats = %+v with %d redirects; want at least %d bytes and 1 redirect",
			s.Blobs[layer.Digest.String()], s.Redirects, layer.Size)
	}
}

func TestSystemStartFailsIfRegistryExitsEarly(t *testing.T) {
	_, err := realregistry.Start(t.Context(), realregistry.Config{Program: "/bin/true", Dir: t.TempDir()})
	if err == nil || !strings.Contains(err.Error(), "exited before") {
		t.Errorf("Start(/bin/true) = %v; want an error reporting that the registry exited before listening", err)
	}
}
