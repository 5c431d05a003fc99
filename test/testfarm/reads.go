package testfarm

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
)

// WantManifest fails the test unless the node serves the image's manifest by digest.
func WantManifest(t *testing.T, n *Node, repo string, i *images.Image) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, repo+"/manifests/"+i.Digest.String(), AcceptAll...)
	if r.Status != http.StatusOK || !bytes.Equal(r.Body, i.Raw) || r.Header.Get("Content-Type") != i.MediaType {
		t.Errorf("GET manifest %s on %s = %d %s %.200s, %v; want 200 with the original media type and body",
			i.Digest, n.ID(), r.Status, r.Header.Get("Content-Type"), r.Body, r.Err)
	}
}

func GetBytes(n *Node, d oci.Digest, want []byte, header ...string) error {
	r, body, err := n.Get(AppRepo+"/blobs/"+d.String(), header...)
	switch {
	case err != nil:
		return err
	case r.StatusCode != http.StatusOK && r.StatusCode != http.StatusPartialContent:
		return fmt.Errorf("status %d: %s", r.StatusCode, body)
	case !bytes.Equal(body, want):
		return ErrCorruptData
	}
	return nil
}

var ErrCorruptData = errors.New("response completed with corrupt data")

func GetManifest(t *testing.T, n *Node, path string) {
	t.Helper()
	if r := n.Request(t.Context(), http.MethodGet, path, AcceptAll...); r.Status != http.StatusOK {
		t.Fatalf("GET %s = %d, %v: %s; want 200", path, r.Status, r.Err, r.Body)
	}
}

func StatusOf(t *testing.T, n *Node, method, path string, header ...string) int {
	t.Helper()
	r := n.Request(t.Context(), method, path, header...)
	if r.Err != nil {
		t.Errorf("%s %s failed: %v", method, path, r.Err)
	}
	return r.Status
}

const ColdRangeBytes = "p2pd_uncached_range_bytes_total"

// GetRange requests n bytes of a blob in AppRepo, starting at offset off. data must hold the blob's full content.
// GetRange returns ErrCorruptData if the response differs from the expected bytes.
func GetRange(at *Node, data []byte, off, n int64) error {
	return GetBytes(at, oci.FromBytes(oci.SHA256, data), data[off:off+n], "Range",
		fmt.Sprintf("bytes=%d-%d", off, off+n-1))
}

// TagTTL returns an Options.Change function that sets the cache TTL for Docker Hub tags.
func TagTTL(d time.Duration) func(int, *node.Config) {
	return func(_ int, c *node.Config) {
		u := c.Mirror.Upstreams[oci.DockerHub]
		u.TagTTL = d
		c.Mirror.Upstreams[oci.DockerHub] = u
	}
}

// WantStale requests a tag and fails the test unless the node returns the expected image's manifest with a Warning
// header.
func WantStale(t *testing.T, n *Node, path string, want *images.Image) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, path, AcceptAll...)
	if r.Status != http.StatusOK || !bytes.Equal(r.Body, want.Raw) || r.Header.Get("Warning") == "" {
		t.Errorf("GET %s on %s = %d %.200s, Warning %q, %v; want the cached manifest with a Warning header",
			path, n.ID(), r.Status, r.Body, r.Header.Get("Warning"), r.Err)
	}
}
