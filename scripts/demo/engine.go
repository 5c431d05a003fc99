package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"sync/atomic"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
)

// concurrentBlobs is how many blobs dockerd and containerd download concurrently by default.
const concurrentBlobs = 3

// An engine simulates a container engine. It resolves the tag with a HEAD request, fetches the manifest by digest, and
// then downloads three blobs at a time. It verifies all digests but stores nothing.
type engine struct {
	base  string // URL of the registry
	image image

	received atomic.Int64 // bytes of manifests and blobs
	total    atomic.Int64 // image size; 0 until the manifest is received
	took     time.Duration
	blobs    []oci.Descriptor
	http     *http.Client
}

func newEngine(registry string, i image) *engine {
	return &engine{base: registry, image: i, http: &http.Client{Transport: &http.Transport{
		DisableCompression:  true,
		MaxIdleConnsPerHost: concurrentBlobs,
		ReadBufferSize:      64 << 10,
	}}}
}

func (e *engine) pull(ctx context.Context) error {
	start := time.Now()
	defer func() { e.took = time.Since(start) }()
	defer e.http.CloseIdleConnections()

	var err error
	if e.blobs, err = e.resolve(ctx); err != nil {
		return err
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(concurrentBlobs)
	for _, b := range e.blobs {
		group.Go(func() error { return e.blob(ctx, b) })
	}
	return group.Wait()
}

// blobBytes returns the size of the image's blobs, without the manifests.
func (e *engine) blobBytes() int64 {
	var n int64
	for _, b := range e.blobs {
		n += b.Size
	}
	return n
}

// resolve fetches the image's manifest and returns the descriptors of its distinct blobs. It also sets e.total.
func (e *engine) resolve(ctx context.Context) ([]oci.Descriptor, error) {
	ping, err := e.request(ctx, http.MethodGet, "", nil)
	if err != nil {
		return nil, err
	}
	_ = ping.Body.Close()

	named, err := e.head(ctx)
	if err != nil {
		return nil, err
	}
	mediaType, raw, err := e.manifest(ctx, named)
	if err != nil {
		return nil, err
	}

	if mediaType == oci.MediaTypeOCIIndex || mediaType == oci.MediaTypeDockerList {
		child, err := platform(raw)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", e.image, err)
		}
		if mediaType, raw, err = e.manifest(ctx, child); err != nil {
			return nil, err
		}
	}

	m, err := oci.ParseManifest(mediaType, raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", e.image, err)
	}

	var blobs []oci.Descriptor
	sum := e.received.Load()
	for _, b := range m.Blobs() {
		if !slices.ContainsFunc(blobs, func(o oci.Descriptor) bool { return o.Digest == b.Digest }) {
			blobs = append(blobs, b)
			sum += b.Size
		}
	}
	e.total.Store(sum)
	return blobs, nil
}

// head resolves the image reference to a digest.
func (e *engine) head(ctx context.Context) (oci.Digest, error) {
	if d, err := oci.ParseDigest(e.image.reference); err == nil {
		return d, nil
	}

	r, err := e.request(ctx, http.MethodHead, e.image.repository+"/manifests/"+e.image.reference, oci.ManifestTypes())
	if err != nil {
		return oci.Digest{}, err
	}
	_ = r.Body.Close()

	d, err := oci.ParseDigest(r.Header.Get("Docker-Content-Digest"))
	if err != nil {
		return oci.Digest{}, fmt.Errorf("parse the digest of %s: %w", e.image, err)
	}
	return d, nil
}

func (e *engine) manifest(ctx context.Context, d oci.Digest) (mediaType string, raw []byte, err error) {
	r, err := e.request(ctx, http.MethodGet, e.image.repository+"/manifests/"+d.String(), oci.ManifestTypes())
	if err != nil {
		return "", nil, err
	}
	defer func() { _ = r.Body.Close() }()

	raw, err = io.ReadAll(io.LimitReader(r.Body, oci.MaxManifestBytes))
	if err != nil {
		return "", nil, fmt.Errorf("read manifest %s: %w", d, err)
	}
	if got := oci.FromBytes(d.Algorithm(), raw); got != d {
		return "", nil, fmt.Errorf("manifest %s is corrupt: its content has digest %s", d, got)
	}

	e.received.Add(int64(len(raw)))
	return r.Header.Get("Content-Type"), raw, nil
}

// platform parses an image index and returns the digest of the Linux manifest for this machine's architecture.
func platform(raw []byte) (oci.Digest, error) {
	var index v1.Index
	if err := json.Unmarshal(raw, &index); err != nil {
		return oci.Digest{}, err
	}

	for _, m := range index.Manifests {
		if m.Platform != nil && m.Platform.OS == "linux" && m.Platform.Architecture == runtime.GOARCH {
			return oci.ParseDigest(m.Digest.String())
		}
	}
	return oci.Digest{}, fmt.Errorf("the image is not available for linux/%s", runtime.GOARCH)
}

func (e *engine) blob(ctx context.Context, want oci.Descriptor) error {
	r, err := e.request(ctx, http.MethodGet, e.image.repository+"/blobs/"+want.Digest.String(), nil)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()

	hash := want.Digest.New()
	buf := make([]byte, 256<<10)
	n, err := io.CopyBuffer(io.MultiWriter(hash, counter{&e.received}), onlyReader{r.Body}, buf)
	if err != nil {
		return fmt.Errorf("read blob %s at byte %d of %d: %w", want.Digest, n, want.Size, err)
	}

	if sum := fmt.Sprintf("%x", hash.Sum(nil)); sum != want.Digest.Hex() || n != want.Size {
		return fmt.Errorf("blob %s is corrupt: received %d bytes with hash %s (expected size: %d)",
			want.Digest, n, sum, want.Size)
	}
	return nil
}

// onlyReader hides all methods except Read, so that io.CopyBuffer uses the supplied buffer.
type onlyReader struct{ io.Reader }

type counter struct{ n *atomic.Int64 }

func (c counter) Write(p []byte) (int, error) {
	c.n.Add(int64(len(p)))
	return len(p), nil
}

// request sends a request for a path under /v2/ and returns an error unless the status is 200. The caller must close
// the response body.
func (e *engine) request(ctx context.Context, method, path string, accept []string) (*http.Response, error) {
	q, err := http.NewRequestWithContext(ctx, method, e.base+"/v2/"+path, nil)
	if err != nil {
		return nil, err
	}
	q.Header["Accept"] = accept

	r, err := e.http.Do(q)
	if err != nil {
		return nil, err
	}

	if r.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(r.Body, 512))
		_ = r.Body.Close()
		return nil, fmt.Errorf("%s %s: %s %s", method, q.URL, r.Status, text)
	}
	return r, nil
}
