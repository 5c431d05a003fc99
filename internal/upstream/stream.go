package upstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Stream reads a blob from the upstream. If the connection breaks or stalls, it resumes with a Range request. It does
// not verify the content.
type Stream struct {
	client  *Client
	ctx     context.Context //nolint:containedctx // Read has no context parameter
	cancel  context.CancelCauseFunc
	request request
	body    atomic.Pointer[response] // atomic because Close may run during a Read

	offset int64 // position of the next byte in the blob
	end    int64 // exclusive end offset, or -1 if unknown
	size   int64 // blob size, or -1 if unknown
	skip   int64 // bytes to discard before reaching offset
	err    error // sticky read error
}

// Stream requests n bytes of a blob, starting at offset off. A negative n requests the rest of the blob. It returns
// ErrNoRange if the range cannot be satisfied. The Stream counts against Config.MaxConcurrent until the caller closes
// it.
//
// If the upstream ignores or rejects ranges, it sends the whole blob. Read then discards the bytes before the offset
// (see Skip), and the stream continues to the end of the blob (see End).
func (c *Client) Stream(ctx context.Context, path string, d oci.Digest, off, n int64) (*Stream, error) {
	return c.stream(ctx, c.blobRequest(kindBlob, path, d), off, n)
}

func (c *Client) blobRequest(kind requestKind, path string, d oci.Digest) request {
	return request{
		kind:       kind,
		method:     http.MethodGet,
		repository: path,
		path:       "blobs/" + d.String(),
		blob:       d,
		operation:  "get blob " + d.String() + " of " + path,
		budget:     c.newBudget(),
	}
}

func (c *Client) stream(ctx context.Context, r request, off, n int64) (*Stream, error) {
	if off < 0 || n == 0 || n > math.MaxInt64-off {
		return nil, c.wrapError(ctx, r.operation, fmt.Errorf("invalid range: %d bytes at offset %d", n, off))
	}

	s := &Stream{client: c, request: r, offset: off, end: -1, size: -1}
	if n > 0 {
		s.end = off + n
	}

	s.ctx, s.cancel = context.WithCancelCause(ctx)
	if err := s.open(); err != nil {
		_ = s.Close()
		return nil, err
	}

	r.budget.streaming = true
	return s, nil
}

// End returns the offset after the last byte of the stream, or -1 when it is not known.
func (s *Stream) End() int64 { return s.end }

// Skip returns the number of leading bytes that the next Read must download and discard because the upstream ignored
// the range. The caller can close the stream if that would take too long.
func (s *Stream) Skip() int64 { return s.skip }

// Size returns the size of the whole blob, or -1 when the upstream did not send it.
func (s *Stream) Size() int64 { return s.size }

// open requests the remaining bytes.
func (s *Stream) open() error {
	s.request.byteRange = ""
	if s.end >= 0 {
		s.request.byteRange = fmt.Sprintf("bytes=%d-%d", s.offset, s.end-1)
	} else if s.offset > 0 {
		s.request.byteRange = fmt.Sprintf("bytes=%d-", s.offset)
	}

	body, err := s.client.open(s.ctx, s.request)
	if s.mayRejectRanges(err) {
		s.request.byteRange = ""
		if whole, wholeErr := s.client.open(s.ctx, s.request); wholeErr == nil {
			body, err = whole, nil
		}
	}
	if _, limited := errors.AsType[*oci.TooManyRequestsError](err); limited {
		s.client.unsupported.Add(featureParallel)
	}
	if err != nil {
		return err
	}

	if previous := s.body.Load(); previous != nil {
		body.expectsScan = previous.stalledAtStart()
	}
	s.body.Store(body)
	if err := s.accept(body); err != nil {
		_ = body.Close()
		return s.wrapError(err)
	}
	return nil
}

// mayRejectRanges reports whether err may come from a firewall that rejects every request with a Range header. Once the
// upstream has served a range, such an error must have another cause.
func (s *Stream) mayRejectRanges(err error) bool {
	if s.request.byteRange == "" || s.client.hasServedRange.Load() || errors.Is(err, errNoToken) {
		return false
	}

	isDenied := errors.Is(err, oci.ErrDenied) && !s.request.headDenied
	isRejected := isDenied || errors.Is(err, errNotImplemented) || errors.Is(err, ErrStorage)
	isReset := errors.Is(err, syscall.ECONNRESET) || errors.Is(err, io.EOF)
	// At any other offset, status 416 means that the blob is shorter than expected.
	isUnsatisfiable := errors.Is(err, ErrNoRange) && s.offset == 0
	return isRejected || isReset || isUnsatisfiable
}

// accept validates a response against the request and earlier responses, and updates the stream's bounds.
func (s *Stream) accept(body *response) error {
	// Engines decode only gzip. Servers also label unchanged data, such as with "aws-chunked" or "x-gzip", so leave any
	// other label to the verification of the digest.
	if strings.EqualFold(body.header.Get("Content-Encoding"), "gzip") {
		return fmt.Errorf("%w: response is compressed, although compression was not requested", oci.ErrUnavailable)
	}
	if body.isWebPage(s.request.blob) {
		return errWebPage
	}

	size := body.length
	ranged := body.status == http.StatusPartialContent
	if ranged {
		r, err := s.checkRange(body.header.Get("Content-Range"))
		if err != nil {
			return err
		}
		size = r.total
		body.length = r.length
	}

	if size >= 0 && s.size >= 0 && size != s.size {
		return fmt.Errorf("%w: blob size changed from %d to %d bytes", oci.ErrUnavailable, s.size, size)
	}
	if !s.request.budget.streaming { // Size must not change after the stream is opened
		s.size = size
	}

	endsEarly := s.end >= 0 && size > s.end
	firstByteOnly := s.end == 1 && size < 0
	if ranged {
		s.client.hasServedRange.Store(true)
		s.client.unsupported.Remove(featureRanges)
	} else if s.offset > 0 || endsEarly || firstByteOnly {
		s.client.unsupported.Add(featureRanges)
	}

	s.skip = 0
	endIsOpen := s.end < 0 || s.end > s.size
	if !ranged {
		s.skip = s.offset
		s.end = size
	} else if endIsOpen && s.size >= 0 {
		s.end = s.size
	}

	return s.ctx.Err() // fail if Close ran before the new body was stored
}

// checkRange parses a Content-Range header and checks it against the requested range. It accepts a shorter range, which
// HTTP allows.
func (s *Stream) checkRange(header string) (contentRange, error) {
	r, ok := parseContentRange(header)
	tooLong := s.end >= 0 && r.length > s.end-s.offset
	switch {
	case s.request.byteRange == "":
		return r, fmt.Errorf("%w: received a partial response, although no range was requested", oci.ErrUnavailable)
	case !ok:
		return r, fmt.Errorf("%w: response has no valid Content-Range", oci.ErrUnavailable)
	case r.first != s.offset || tooLong:
		return r, fmt.Errorf("%w: the response contains %d bytes starting at offset %d, but the requested range was %s",
			oci.ErrUnavailable, r.length, r.first, s.request.byteRange)
	}
	return r, nil
}

// Read implements io.Reader. It resumes interrupted downloads, subject to Config.Resumes.
func (s *Stream) Read(p []byte) (int, error) {
	for s.err == nil {
		n, err := s.readBody(p)
		if n > 0 || err == nil {
			s.offset += int64(n)
			s.request.budget.recordProgress(n)
			return n, nil // any error recurs on the next read
		}
		s.err = s.resume(err)
	}
	return 0, s.err
}

// readBody reads from the current response. It returns io.EOF only at the end of the stream.
func (s *Stream) readBody(p []byte) (int, error) {
	if s.end >= 0 {
		if s.offset >= s.end {
			return 0, io.EOF
		}
		p = p[:min(int64(len(p)), s.end-s.offset)]
	}

	if err := s.discardSkipped(); err != nil {
		return 0, err
	}

	n, err := s.body.Load().Read(p)
	if err == io.EOF && n == 0 && s.end >= 0 {
		return 0, s.wrapError(fmt.Errorf("%w: %w", oci.ErrUnavailable, io.ErrUnexpectedEOF))
	}
	return n, err
}

func (s *Stream) discardSkipped() error {
	if s.skip == 0 {
		return nil
	}

	s.client.log.Warn("upstream does not support range requests, discarding the data before the requested offset",
		slog.String("digest", s.request.blob.String()), slog.Int64("bytes", s.skip))

	n, err := io.CopyN(io.Discard, s.body.Load(), s.skip)
	s.client.counters.discarded.Add(n)
	s.skip -= n
	if errors.Is(err, io.EOF) {
		return s.wrapError(fmt.Errorf("%w: response was truncated after %d bytes", oci.ErrUnavailable, n))
	}
	return err
}

// resume reopens the stream after a read returned err. It returns nil if reading can continue.
func (s *Stream) resume(err error) error {
	body := s.body.Load()
	_ = body.Close()
	if body.expectsScan && body.stalledAtStart() {
		s.request.budget.spent += failedScanCost
	}

	for s.request.budget.retry(s.ctx, err) {
		if err = s.open(); err == nil {
			return nil
		}
	}

	if err != io.EOF && s.ctx.Err() != nil { // callers compare io.EOF with ==, so never wrap it
		return s.wrapError(err)
	}
	return err
}

func (s *Stream) wrapError(err error) error {
	return s.client.wrapError(s.ctx, s.request.operation, err)
}

// Close closes the stream and interrupts any concurrent Read. It may be called more than once and always returns nil.
func (s *Stream) Close() error {
	s.cancel(errClosed)
	if body := s.body.Load(); body != nil {
		_ = body.Close()
	}
	return nil
}
