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

// StatBlob returns a blob's size in bytes as reported by the upstream, or -1 if it reports none. It tries HEAD first,
// and falls back to requesting the blob's first byte if HEAD is rejected or yields no size.
func (c *Client) StatBlob(ctx context.Context, path string, d oci.Digest) (int64, error) {
	get := c.blobRequest(kindBlobSize, path, d)
	rejected := false
	if !c.unsupported.Has(featureBlobHead) {
		head := get // shares the retry budget
		head.method = http.MethodHead
		head.blob = oci.Digest{}
		head.operation = "stat blob " + d.String() + " of " + path

		a, err := c.open(ctx, head)
		if err == nil {
			_ = a.Close()
			if a.status == http.StatusOK && a.length > 0 && !a.mayBeWebPage() { // some proxies always report 0 for HEAD
				return a.length, nil
			}
		} else if !mayAllowGet(err) {
			return 0, err
		}
		rejected = err != nil
		get.headDenied = errors.Is(err, oci.ErrDenied)
	}

	s, err := c.stream(ctx, get, 0, 1)
	needsWhole := errors.Is(err, ErrNoRange) // the blob is empty, or the upstream rejects every range
	if err == nil {
		_ = s.Close()
		first := s.body.Load()
		needsWhole = first.status == http.StatusPartialContent && first.mayBeWebPage()
	}

	if needsWhole {
		s, err = c.stream(ctx, c.blobRequest(kindBlobSize, path, d), 0, -1)
	}
	if err != nil {
		return 0, err
	}

	if rejected {
		c.unsupported.Add(featureBlobHead)
	}
	return s.Size(), s.Close()
}

// MeasureBlob downloads a blob and returns its actual size in bytes, or an *oci.MismatchError if the content does not
// match d. It tolerates a wrong or missing Content-Length and trailing data. manifestSize is the size listed in a
// manifest, or 0 if unknown.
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

// Location returns the URL to which the upstream redirects requests for a blob. The URL grants access with the
// permissions of c's identity. A signed URL may be valid only for the given method, which is GET or HEAD.
func (c *Client) Location(ctx context.Context, method, path string, d oci.Digest) (string, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, c.cfg.AuthTimeout, errNoFirstByte)
	defer cancel()

	r := c.blobRequest(kindBlob, path, d)
	r.method = method
	r.authorizer = c.authorizer(path)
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

// mayBeWebPage reports whether the response lacks headers that identify it as a blob, and so could be a web page.
func (a *response) mayBeWebPage() bool {
	t := mediaType(a.header.Get("Content-Type"))
	isBinary := strings.HasSuffix(t, "octet-stream") || strings.HasPrefix(t, "application/vnd.")
	return !isBinary && a.header.Get("Docker-Content-Digest") == ""
}

// maxWebPageBytes limits how much of a response isWebPage buffers for digest verification.
const maxWebPageBytes = 256 << 10

// isWebPage reports whether the response is a web page rather than the requested blob. Headers alone are unreliable, so
// it inspects the body, waiting up to Config.Timeout. A short text body is a web page unless it matches the digest d. A
// longer body is a web page if it looks like HTML.
func (a *response) isWebPage(d oci.Digest) bool {
	if !a.mayBeWebPage() || a.status != http.StatusOK {
		return false
	}

	stalled := time.AfterFunc(a.client.cfg.Timeout, func() { a.cancel(errStalled) })
	defer stalled.Stop()

	const enough = 512 // for http.DetectContentType
	buffered := bufio.NewReaderSize(a.src, maxWebPageBytes)
	first, _ := buffered.Peek(enough) // any error recurs on the next Read
	a.src = buffered

	detected := mediaType(http.DetectContentType(first))
	if !strings.HasPrefix(detected, "text/") {
		return false
	}

	if whole, err := buffered.Peek(maxWebPageBytes); errors.Is(err, io.EOF) {
		return oci.FromBytes(d.Algorithm(), whole) != d
	}
	return detected == "text/html"
}

// A feature is an HTTP capability that some upstreams lack.
type feature int

const (
	featureRanges   feature = iota
	featureParallel         // many concurrent downloads
	featureBlobHead
)

// unsupportedTTL is how long to wait before trying an unsupported feature again.
const unsupportedTTL = 5 * time.Minute

// LimitsDownloads reports whether the upstream has recently rejected a blob request with status 429.
func (c *Client) LimitsDownloads() bool { return c.unsupported.Has(featureParallel) }

// Ranges reports whether the upstream supports Range requests. If the upstream ignores or rejects a Range header,
// Ranges returns false for the next few minutes.
func (c *Client) Ranges() bool { return !c.unsupported.Has(featureRanges) }
