package registryapi

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// blob handles GET and HEAD requests for a blob, including range and conditional requests. It returns an error only if
// nothing has been sent. Later failures close the connection (see sendBlob).
func (h *Handler) blob(w *response, r *http.Request, q wire.Request) error {
	etag := etagOf(q.Digest)
	cached := matchesETag(r.Header, etag)
	if r.Method == http.MethodHead || cached {
		return h.statBlob(w, r, q, etag, cached)
	}

	ctx, watchdog := w.meter.Watch(r.Context(), h.cfg.FirstByteTimeout, wire.ErrNoFirstByte)
	defer watchdog.Stop()

	spans := requestedSpans(r.Header, etag)
	b, err := h.registry.Blob(ctx, q.Repo, q.Digest, spans != nil)
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	defer func() { _ = b.Close() }()

	selected := selection{size: b.Size(), parts: []mirror.Span{{N: b.Size()}}}
	status := http.StatusOK
	if spans != nil {
		var ok bool
		if selected, ok = selectSpans(spans, b.Size()); !ok {
			w.Header().Set("Content-Range", "bytes */"+strconv.FormatInt(b.Size(), 10))
			return wire.NewError(http.StatusRequestedRangeNotSatisfiable, wire.CodeRangeInvalid,
				"range not satisfiable")
		}
		status = http.StatusPartialContent
	}

	s := &blobWriter{
		w:             w,
		control:       http.NewResponseController(w.ResponseWriter),
		status:        status,
		remaining:     selected.length(),
		watchdog:      watchdog,
		stallTimeout:  h.cfg.StallTimeout,
		clientTimeout: h.cfg.ClientTimeout,
	}

	n := s.remaining
	s.setHeader = func() {
		blobHeader(w.Header(), q, etag, n)
		setBlobLocation(w.Header(), r, q)
		if selected.boundary != "" {
			w.Header().Set("Content-Type", "multipart/byteranges; boundary="+selected.boundary)
		} else if status == http.StatusPartialContent {
			w.Header().Set("Content-Range", selected.contentRange(0))
		}
	}

	return h.sendBlob(ctx, s, b, selected)
}

// sendBlob sends the status, the headers and the selected bytes of b. When it returns an error, nothing has been sent.
// If it fails after the response has started, it logs the error and panics with http.ErrAbortHandler, which closes the
// connection.
func (h *Handler) sendBlob(ctx context.Context, s *blobWriter, b mirror.Blob, selected selection) error {
	var err error
	if b.Size() > 0 {
		err = h.awaitFirstByte(ctx, s, b, selected)
	}
	if err == nil {
		err = s.writeSelection(ctx, b, selected)
	}
	if err == nil {
		err = s.start(0) // send the headers even if the blob is empty
	}
	if err == nil {
		return nil
	}

	err = wire.ContextError(ctx, err)
	if !s.started {
		return err
	}

	s.w.clientGone = s.clientGone || errors.Is(err, context.Canceled)
	s.w.aborted = !s.w.clientGone
	s.w.pull.err = err

	level := slog.LevelWarn
	if s.w.clientGone { // client cancellations are routine
		level = slog.LevelDebug
	}
	h.log.LogAttrs(ctx, level, "blob response aborted", slog.Int64("missing", s.remaining),
		slog.Any("error", err))
	panic(http.ErrAbortHandler)
}

// awaitFirstByte blocks until the first selected byte of b is available. It delays the response headers, so that a
// failure can still be reported with an error status. After 1.5 times Config.FirstByteTimeout, it sends them anyway,
// because containerd waits only 30 s for headers.
func (h *Handler) awaitFirstByte(ctx context.Context, s *blobWriter, b mirror.Blob, selected selection) error {
	sent := make(chan struct{})
	early := time.AfterFunc(time.Until(s.w.start.Add(h.cfg.FirstByteTimeout*3/2)), func() {
		defer close(sent)
		s.clientGone = s.start(-1) != nil
	})

	err := b.Ready(ctx, selected.parts)
	if !early.Stop() {
		<-sent
	}
	return err
}

// statBlob responds to a HEAD or conditional request for a blob. If cached is true, the client already has the blob and
// receives status 304.
func (h *Handler) statBlob(w *response, r *http.Request, q wire.Request, etag string, cached bool) error {
	ctx, cancel := h.untilFirstByte(w, r)
	defer cancel()

	size, err := h.registry.StatBlob(ctx, q.Repo, q.Digest)
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	if cached {
		setDigestHeaders(w.Header(), q.Digest, etag)
		w.WriteHeader(http.StatusNotModified)
		return nil
	}

	blobHeader(w.Header(), q, etag, size)
	w.WriteHeader(http.StatusOK)
	return nil
}

// redirectToStorage tries to redirect the client to the upstream's blob storage, and reports whether it did.
// Redirecting is better than returning an error, because Podman does not fall back to the upstream once a mirror has
// served the manifest.
func (h *Handler) redirectToStorage(w *response, r *http.Request, q wire.Request, cause error) bool {
	if h.cfg.BlobLocation == nil {
		return false
	}

	location, err := h.cfg.BlobLocation(r.Context(), r.Method, q.Repo, q.Digest, cause)
	if err != nil {
		return false
	}

	w.Header().Set("Location", location)
	w.WriteHeader(http.StatusTemporaryRedirect)
	return true
}

const blobType = "application/octet-stream"

func blobHeader(header http.Header, q wire.Request, etag string, n int64) {
	setDigestHeaders(header, q.Digest, etag)
	header.Set("Accept-Ranges", "bytes")
	header.Set("Content-Type", blobType)
	header.Set("Content-Length", strconv.FormatInt(n, 10))
}
