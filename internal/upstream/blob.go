package upstream

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// StatBlob returns the size of a blob as the upstream announces it, or -1 when the upstream does not. It sends a HEAD
// request. When the upstream refuses that, or the response has no size, it requests the first byte of the blob.
func (c *Client) StatBlob(ctx context.Context, path string, d oci.Digest) (int64, error) {
	get, refused := c.blobRequest(kindBlobSize, path, d), false
	if !c.unsupported.Has(featureBlobHead) {
		head := get // with the same budget
		head.method, head.blob, head.operation = http.MethodHead, oci.Digest{}, "stat blob "+d.String()+" of "+path
		a, err := c.open(ctx, head)
		if err == nil {
			_ = a.Close()
			if a.status == http.StatusOK && a.length > 0 && !a.mayBePage() { // some proxies say 0 for every HEAD
				return a.length, nil
			}
		} else if !mayAllowGet(err) {
			return 0, err
		}
		refused = err != nil
	}
	s, err := c.stream(ctx, get, 0, 1)
	needsWhole := errors.Is(err, ErrNoRange) // the blob is empty, or the upstream rejects every range
	if err == nil {
		_ = s.Close()
		first := s.body.Load()
		needsWhole = first.status == http.StatusPartialContent && first.mayBePage()
	}
	if needsWhole {
		s, err = c.stream(ctx, c.blobRequest(kindBlobSize, path, d), 0, -1)
	}
	if err != nil {
		return 0, err
	}
	if refused {
		c.unsupported.Add(featureBlobHead)
	}
	return s.Size(), s.Close()
}

// MeasureBlob downloads a blob and returns its true size, proven by the digest, or else an *oci.MismatchError. The
// upstream may announce another size, or none, and may send more bytes. manifestSize is the size according to a
// manifest, or 0.
func (c *Client) MeasureBlob(ctx context.Context, path string, d oci.Digest, manifestSize int64) (int64, error) {
	s, err := c.Stream(ctx, path, d, 0, -1)
	if err != nil {
		return 0, err
	}
	defer func() { _ = s.Close() }()
	size, err := d.Measure(s, manifestSize)
	if _, isMismatch := errors.AsType[*oci.MismatchError](err); isMismatch {
		return 0, s.wrapError(err)
	}
	return size, err
}

// Location returns the URL to which the registry redirects a request for a blob, without following it. The URL carries
// the rights of c's identity. method is GET or HEAD, because a URL may be signed for only one.
func (c *Client) Location(ctx context.Context, method, path string, d oci.Digest) (string, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, c.cfg.AuthTimeout, errNoFirstByte)
	defer cancel()
	r := c.blobRequest(kindBlob, path, d)
	r.method, r.authorizer = method, c.authorizer(path)
	resp, err := c.sendToRegistry(ctx, r)
	if err != nil {
		return "", err
	}
	defer discard(resp)
	if !isRedirect(resp) {
		return "", cmp.Or(statusError(resp), oci.ErrUnavailable)
	}
	target, err := redirectTarget(c.registryURL(r), resp)
	if err != nil {
		return "", err
	}
	return target.String(), nil
}

// mayBePage reports whether the headers of a response to a request for a blob lack all signs of one.
func (a *response) mayBePage() bool {
	t := mediaType(a.header.Get("Content-Type"))
	isBinary := strings.HasSuffix(t, "octet-stream") || strings.HasPrefix(t, "application/vnd.")
	return !isBinary && a.header.Get("Docker-Content-Digest") == ""
}

// maxPageBytes is how much text isPage reads to compare it with a digest.
const maxPageBytes = 256 << 10

// isPage reports whether the response to a request for the blob d is a web page. Some registries send blobs with the
// headers of one, so the content decides. Short text is a page unless it matches d; longer text is one if it begins
// like HTML. isPage blocks until these bytes have arrived, for at most Config.Timeout.
func (a *response) isPage(d oci.Digest) bool {
	if !a.mayBePage() || a.status != http.StatusOK {
		return false
	}
	stalled := time.AfterFunc(a.client.cfg.Timeout, func() { a.cancel(errStalled) })
	defer stalled.Stop()
	const enough = 512 // for http.DetectContentType
	buffered := bufio.NewReaderSize(a.src, maxPageBytes)
	first, _ := buffered.Peek(enough) // Read returns the error again
	a.src = buffered
	detected := mediaType(http.DetectContentType(first))
	if !strings.HasPrefix(detected, "text/") {
		return false
	}
	if whole, err := buffered.Peek(maxPageBytes); errors.Is(err, io.EOF) {
		return oci.FromBytes(d.Algorithm(), whole) != d
	}
	return detected == "text/html"
}

// A feature is a part of HTTP that some upstreams lack.
type feature int

const (
	featureRanges   feature = iota
	featureParallel         // many downloads at once
	featureBlobHead
)

// unsupportedFor is the time after which a missing feature is tried again.
const unsupportedFor = 5 * time.Minute

// LimitsDownloads reports whether the upstream has recently rejected a blob request with status 429.
func (c *Client) LimitsDownloads() bool { return c.unsupported.Has(featureParallel) }

// Ranges reports whether the upstream supports Range requests. It returns false for some minutes after the upstream has
// ignored one.
func (c *Client) Ranges() bool { return !c.unsupported.Has(featureRanges) }
