package upstream

import (
	"bufio"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Body reads the bytes of a blob from the upstream. The bytes are not verified. The caller must close it, which also
// frees a slot of Config.MaxConcurrent.
//
// Read returns io.EOF only after the last byte of the response. It returns an oci.ErrUnavailable when the connection
// ends early or stalls, and the cause of the context when that has ended. It does not resume: use Stream for that.
type Body struct {
	io.ReadCloser
	Offset int64 // position of the first byte in the blob
	Size   int64 // of the whole blob according to the upstream; -1: not known
	Ranged bool  // the response is the requested range; otherwise it is the whole blob
	length int64 // of the response; -1: not known

	mayBePage bool // the response may be a range of a web page; only the whole content can show that
}

// Len returns the number of bytes in the response, or -1 when the upstream did not send it. It may be smaller than
// the requested number.
func (b *Body) Len() int64 { return b.length }

// Blob requests n bytes of a blob, starting at off. With n < 0 it requests the rest of the blob. ctx also ends the
// returned Body.
//
// If the upstream ignores ranges, the Body is the whole blob, with Ranged false and Offset 0. The caller decides
// whether to read it.
//
// It fails with oci.ErrNotFound, ErrNameUnknown, ErrUnauthorized, ErrDenied, ErrUnavailable or
// *oci.TooManyRequestsError, and with ErrNoRange when the blob does not have this range. A web page, such as the login page
// of a proxy, is an oci.ErrUnavailable.
func (c *Client) Blob(ctx context.Context, path string, d oci.Digest, off, n int64) (*Body, error) {
	return c.getBlob(ctx, kindBlob, path, d, off, n)
}

// getBlob is Blob with a choice of the concurrency limit, by kind. It also records whether the
// upstream supports ranges.
func (c *Client) getBlob(ctx context.Context, kind requestKind, path string, d oci.Digest, off, n int64) (*Body, error) {
	what := "get blob " + d.String() + " of " + path
	if off < 0 || n == 0 || n > math.MaxInt64-off {
		return nil, fmt.Errorf("%s at %s: invalid range: %d bytes at %d", what, c.cfg.Name, n, off)
	}
	a, err := c.open(ctx, request{
		kind: kind, method: http.MethodGet, repository: path, path: "blobs/" + d.String(),
		blob: d, byteRange: byteRange(off, n), operation: what,
	})
	if _, limited := errors.AsType[*oci.TooManyRequestsError](err); limited {
		c.parallelSupport.set(false)
	}
	if err != nil {
		return nil, err
	}
	body, err := a.body(off, n)
	if err == nil && a.isPage(d) {
		err = errPage
	}
	if err != nil {
		_ = a.Close()
		return nil, c.wrapError(ctx, what, err)
	}
	endsEarly := n >= 0 && body.Size > n
	firstByteOnly := n == 1 && body.Size < 0
	if body.Ranged || off > 0 || endsEarly || firstByteOnly { // the range was not the whole blob
		c.rangeSupport.set(body.Ranged)
	}
	return body, nil
}

// byteRange returns the value of a Range header, or "" for a whole blob.
func byteRange(off, n int64) string {
	switch {
	case n >= 0:
		return fmt.Sprintf("bytes=%d-%d", off, off+n-1)
	case off > 0:
		return fmt.Sprintf("bytes=%d-", off)
	}
	return ""
}

// body checks that the response fits a request for n bytes from off, and returns it as a Body. The
// Body may have fewer than n bytes. If the upstream has ignored the range, it is the whole blob.
func (a *response) body(off, n int64) (*Body, error) {
	if encoding := a.header.Get("Content-Encoding"); encoding != "" && encoding != "identity" {
		return nil, fmt.Errorf("%w: response is compressed although the request did not accept that", oci.ErrUnavailable)
	}
	if a.status == http.StatusOK {
		return &Body{ReadCloser: a.bodyReader, Size: a.length, length: a.length}, nil
	}
	r, ok := parseContentRange(a.header.Get("Content-Range"))
	tooLong := n >= 0 && r.length > n
	switch {
	case byteRange(off, n) == "":
		return nil, fmt.Errorf("%w: response is a range, although none was requested", oci.ErrUnavailable)
	case !ok:
		return nil, fmt.Errorf("%w: response has no valid Content-Range", oci.ErrUnavailable)
	case r.first != off || tooLong:
		return nil, fmt.Errorf("%w: response has %d bytes at %d, requested were %d at %d", oci.ErrUnavailable, r.length, r.first, n, off)
	}
	a.expected = r.length
	return &Body{ReadCloser: a.bodyReader, Offset: off, Size: r.total, Ranged: true, length: r.length, mayBePage: a.mayBePage()}, nil
}

// mayBePage reports whether the headers of a response to a request for a blob look like those of a web page.
func (a *response) mayBePage() bool {
	switch mediaType(a.header.Get("Content-Type")) {
	case "text/html", "application/xhtml+xml", "text/plain", "application/json":
		return a.header.Get("Docker-Content-Digest") == ""
	}
	return false
}

// maxPageBytes is how much text isPage reads to compare it with a digest.
const maxPageBytes = 256 << 10

// isPage reports whether the response to a request for the blob d is a web page. Some registries send blobs with the
// headers of one, so the content decides. Short text is a page unless it matches d; longer text is one if it begins like HTML.
// isPage blocks until these bytes have arrived, for at most Config.Timeout.
func (a *response) isPage(d oci.Digest) bool {
	if !a.mayBePage() || a.status != http.StatusOK {
		return false
	}
	stalled := time.AfterFunc(a.client.cfg.Timeout, func() { a.cancel(errStalled) })
	defer stalled.Stop()
	const enough = 512 // for http.DetectContentType
	buffered := bufio.NewReaderSize(a.src, maxPageBytes)
	first, _ := buffered.Peek(enough) // Read returns the error again
	a.src = struct {
		io.Reader
		io.Closer
	}{buffered, a.src}
	detected := mediaType(http.DetectContentType(first))
	if !strings.HasPrefix(detected, "text/") {
		return false
	}
	if whole, err := buffered.Peek(maxPageBytes); errors.Is(err, io.EOF) {
		return oci.FromBytes(d.Algorithm(), whole) != d
	}
	return detected == "text/html"
}

// StatBlob returns the size of a blob in bytes as the upstream announces it, or -1 when the
// upstream does not. It sends a HEAD request. When the upstream refuses HEAD, for whatever reason,
// or the response has no size, it requests the first byte of the blob. If that works after a
// refused HEAD, it sends no HEAD for supportProbeInterval. The errors are those of Blob.
func (c *Client) StatBlob(ctx context.Context, path string, d oci.Digest) (int64, error) {
	refused := false
	if c.blobHeadSupport.isSupported() {
		a, err := c.open(ctx, request{
			kind: kindBlobHead, method: http.MethodHead, repository: path, path: "blobs/" + d.String(),
			operation: "stat blob " + d.String() + " of " + path,
		})
		if err == nil {
			_ = a.Close()
			if a.status == http.StatusOK && a.length > 0 && !a.mayBePage() { // some proxies say 0 for every HEAD
				return a.length, nil
			}
		} else if mayAllowGet(err) {
			refused = true
		} else {
			return 0, err
		}
	}
	body, err := c.getBlob(ctx, kindBlobHead, path, d, 0, 1)
	if errors.Is(err, ErrNoRange) { // the blob is empty, or the upstream answers every range so
		body, err = c.getBlob(ctx, kindBlobHead, path, d, 0, -1)
	} else if err == nil && body.mayBePage {
		_ = body.Close()
		body, err = c.getBlob(ctx, kindBlobHead, path, d, 0, -1)
	}
	if err != nil {
		return 0, err
	}
	if refused {
		c.blobHeadSupport.set(false)
	}
	return body.Size, body.Close()
}

// MeasureBlob downloads a blob and returns its true size in bytes, proven by the digest. The
// upstream may announce another size, or none, and may send more bytes. So MeasureBlob compares the
// digest at three points: the announced size, manifestSize (0 if unknown), and the end. If none
// matches, it returns an *oci.MismatchError. Other errors are those of Blob.
func (c *Client) MeasureBlob(ctx context.Context, path string, d oci.Digest, manifestSize int64) (int64, error) {
	body, err := c.Blob(ctx, path, d, 0, -1)
	if err != nil {
		return 0, err
	}
	defer func() { _ = body.Close() }()
	hash := d.New()
	var size int64
	for _, end := range []int64{min(manifestSize, body.Size), max(manifestSize, body.Size), math.MaxInt64} {
		n, err := io.CopyN(hash, body, max(end-size, 0))
		size += n
		switch {
		case hex.EncodeToString(hash.Sum(nil)) == d.Hex():
			return size, nil
		case errors.Is(err, io.EOF):
			return 0, c.wrapError(ctx, "measure blob "+d.String()+" of "+path, &oci.MismatchError{Digest: d, Piece: -1})
		case err != nil:
			return 0, err
		}
	}
	return 0, &oci.MismatchError{Digest: d, Piece: -1} // no blob is that long
}

// supportProbeInterval is the time for which a feature counts as unsupported after the upstream has not supported it.
const supportProbeInterval = 5 * time.Minute

// support records whether an upstream supports a feature of HTTP. The zero value means that it does.
type support struct {
	mu               sync.Mutex
	unsupportedUntil time.Time
}

// set records whether the upstream has supported the feature in a response.
func (s *support) set(given bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unsupportedUntil = time.Time{}
	if !given {
		s.unsupportedUntil = time.Now().Add(supportProbeInterval)
	}
}

// isSupported returns false for supportProbeInterval after set(false).
func (s *support) isSupported() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !time.Now().Before(s.unsupportedUntil)
}

// LimitsDownloads reports whether the upstream has answered a request for a blob with status 429 in the last five minutes.
func (c *Client) LimitsDownloads() bool { return !c.parallelSupport.isSupported() }

// Ranges reports whether the upstream supports Range requests. It returns false for five minutes after the upstream
// answered such a request with a whole blob.
func (c *Client) Ranges() bool { return c.rangeSupport.isSupported() }
