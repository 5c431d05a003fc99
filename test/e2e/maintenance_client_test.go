//go:build system

package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// A strictClient sends the same requests as containerd, but never retries and does not store images. It uses little
// CPU, so it sends requests often enough to detect failures that last only milliseconds.
type strictClient struct {
	client   *http.Client
	imported *images.Image
}

// strictEngine returns an engine backed by a strictClient that connects to the node on h.
func strictEngine(h *netfarm.Host) (e engine) {
	c := &strictClient{client: h.Client()}
	e.prefix = "farm.internal"
	e.pull = c.pull
	e.push = c.push
	e.importImage = func(_ context.Context, _ string, image *images.Image) error {
		c.imported = image
		return nil
	}
	return e
}

// pull resolves a tag, then downloads and verifies the image.
func (c *strictClient) pull(ctx context.Context, name, configHex string) error {
	repo, tag, _ := strings.Cut("/v2/"+name, ":")
	header, _, err := c.do(ctx, http.MethodHead, repo+"/manifests/"+tag, nil, http.StatusOK)
	if err != nil {
		return err
	}

	_, raw, err := c.do(ctx, http.MethodGet, repo+"/manifests/"+header.Get("Docker-Content-Digest"), nil, http.StatusOK)
	if err != nil {
		return err
	}
	var manifest v1.Manifest
	if err := json.Unmarshal(raw, &manifest); err != nil {
		return err
	}

	for _, blob := range append(manifest.Layers, manifest.Config) {
		_, raw, err := c.do(ctx, http.MethodGet, repo+"/blobs/"+blob.Digest.String(), nil, http.StatusOK)
		if err != nil {
			return err
		}
		if digest.FromBytes(raw) != blob.Digest {
			return fmt.Errorf("content of blob %s does not match its digest", blob.Digest)
		}
	}

	return wantImageID(configHex)(manifest.Config.Digest.String(), nil)
}

// push uploads the most recently imported image.
func (c *strictClient) push(ctx context.Context, name string) error {
	repo, tag, _ := strings.Cut("/v2/"+name, ":")
	for _, blob := range c.imported.Blobs() {
		raw, err := os.ReadFile(blob.Path)
		if err != nil {
			return err
		}
		_, _, err = c.do(ctx, http.MethodHead, repo+"/blobs/"+blob.Digest.String(), nil, http.StatusNotFound)
		if err != nil {
			return err
		}

		header, _, err := c.do(ctx, http.MethodPost, repo+"/blobs/uploads/", nil, http.StatusAccepted)
		if err != nil {
			return err
		}
		_, _, err = c.do(ctx, http.MethodPut, header.Get("Location")+"?digest="+blob.Digest.String(), raw,
			http.StatusCreated)
		if err != nil {
			return err
		}
	}

	_, _, err := c.do(ctx, http.MethodPut, repo+"/manifests/"+tag, c.imported.Raw, http.StatusCreated)
	return err
}

// do sends one request to the node and returns the response header and body. It returns an error if the status code is
// not want.
func (c *strictClient) do(
	ctx context.Context, method, path string, body []byte, want int,
) (http.Header, []byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://127.0.0.1:5000"+path, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	req.Header.Set("Accept", images.DockerManifest)
	req.Header.Set("Content-Type", images.DockerManifest) // the node ignores this header for blobs

	resp, err := c.client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()

	raw, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, nil, fmt.Errorf("%s %s: read response body: %w", method, path, err)
	}
	if resp.StatusCode != want {
		return nil, nil, fmt.Errorf("%s %s = %s: %s; want status %d",
			method, path, resp.Status, bytes.TrimSpace(raw), want)
	}
	return resp.Header, raw, nil
}
