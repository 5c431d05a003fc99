package pushapi

import (
	"cmp"
	"errors"
	"io"
	"math"
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// startUpload handles a POST to the uploads endpoint. The "mount" parameter requests a cross-repository mount, and
// "digest" indicates a single-request upload. If neither is set or the mount is not possible, startUpload starts an
// upload session.
func (h *Handler) startUpload(w http.ResponseWriter, r *http.Request, p push) error {
	if !p.mount.IsZero() {
		mounted, err := h.mount(r, p)
		if err != nil {
			return err
		}
		if mounted {
			return h.blobCreated(w, p.Request, p.mount)
		}
		p.digest = oci.Digest{} // fall back to a normal upload
	}

	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	algorithm := cmp.Or(p.digest.Algorithm(), p.algorithm, p.mount.Algorithm(), oci.SHA256)
	u, err := h.registry.StartUpload(ctx, p.Repo, algorithm)
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	defer func() { _ = u.Close() }()

	if p.digest.IsZero() {
		return h.respondUploadState(w, p.Request, http.StatusAccepted, u.ID(), 0)
	}

	_, err = appendExpecting(r, u, p.body, r.ContentLength)
	if err == nil {
		err = h.commit(r, u, p)
	}
	if err != nil { // the client has no upload ID, so it cannot resume
		return errors.Join(err, u.Cancel())
	}

	return h.blobCreated(w, p.Request, p.digest)
}

// mount attempts a cross-repository mount of the blob p.mount. It returns false, nil if the client must upload the blob
// instead, because the source repository is unknown, is not readable, or lacks the blob.
func (h *Handler) mount(r *http.Request, p push) (bool, error) {
	var from oci.Repository
	if p.from != "" {
		var err error
		if from, err = p.names.Repository(p.from, p.Query.NS); err != nil {
			return false, nil
		}
	}

	if ok, err := h.mayMount(r, from); err != nil || !ok {
		return false, err
	}

	ctx, cancel := h.withCommitTimeout(r)
	defer cancel()

	if err := h.confirm(ctx, p.Repo.Path, auth.Write, auth.CallerOf(ctx).Arrived); err != nil {
		return false, err
	}

	mounted, err := h.registry.Mount(ctx, p.Repo, from, p.mount)
	if errors.Is(err, oci.ErrNotFound) || errors.Is(err, oci.ErrNameUnknown) || errors.Is(err, oci.ErrDenied) {
		return false, nil
	}
	if err != nil {
		return false, wire.ContextError(ctx, err)
	}

	return mounted, nil
}

// mayMount reports whether the client may mount blobs from the given repository. The repository must be hosted, and the
// client must have read access. If from is the zero value, the client needs read access to all hosted repositories.
func (h *Handler) mayMount(r *http.Request, from oci.Repository) (bool, error) {
	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	if from == (oci.Repository{}) {
		return h.everywhere(ctx, auth.Read), nil
	}
	if from.Upstream != h.registry.Prefix() {
		return false, nil
	}

	err := h.allow(ctx, from.Path, auth.Read)
	if oci.IsDenial(err) {
		return false, nil
	}
	return err == nil, err
}

// commit stores and replicates u as the blob p.digest, subject to commitTimeout. It returns an *oci.MismatchError if
// the data does not match the digest.
func (h *Handler) commit(r *http.Request, u hosted.Upload, p push) error {
	ctx, cancel := h.withCommitTimeout(r)
	defer cancel()

	// Recheck permissions, which may have changed during the upload. Token expiry is checked against the start of the
	// request, because a large upload can outlast its token.
	if err := h.confirm(ctx, p.Repo.Path, auth.Write, auth.CallerOf(ctx).Arrived); err != nil {
		return err
	}

	if err := u.Commit(ctx, p.digest); err != nil {
		if _, isMismatch := errors.AsType[*oci.MismatchError](err); isMismatch {
			return err
		}
		return wire.ContextError(ctx, err)
	}

	return nil
}

// withUpload calls f with exclusive access to p's upload. It first interrupts any other request that is using the
// upload.
func (h *Handler) withUpload(r *http.Request, p push, f func(u hosted.Upload) error) error {
	key := uploadKey{p.Repo, p.UploadID}
	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	mine, err := h.uploadLocks.lock(ctx, key, p.body)
	if err != nil {
		return &wire.Error{
			Status:     http.StatusServiceUnavailable,
			Code:       wire.CodeUnavailable,
			RetryAfter: retryBusy,
			Message:    "another request is using this upload",
		}
	}
	defer h.uploadLocks.unlock(key, mine)

	u, err := h.registry.OpenUpload(ctx, p.Repo, p.UploadID)
	if err != nil {
		return wire.ContextError(ctx, err)
	}
	defer func() { _ = u.Close() }()

	defer h.uploadLocks.setUpload(mine, u)()
	return f(u)
}

// appendUpload handles PATCH: it appends the body to an upload.
func (h *Handler) appendUpload(w http.ResponseWriter, r *http.Request, p push) error {
	return h.withUpload(r, p, func(u hosted.Upload) error {
		if err := h.appendBody(w, r, p, u); err != nil {
			return err
		}
		return h.respondUploadState(w, p.Request, http.StatusAccepted, p.UploadID, u.Offset())
	})
}

// finishUpload handles an upload's final PUT by appending the body, if any, and committing the blob. If the digest does
// not match, it deletes the upload, because there is no way to tell which bytes are corrupt. After other errors, the
// client can resume the upload, unless it was discarded for being too large.
func (h *Handler) finishUpload(w http.ResponseWriter, r *http.Request, p push) error {
	if p.digest.IsZero() {
		return wire.BadRequest(wire.CodeDigestInvalid, "the digest is missing", "digest")
	}

	return h.withUpload(r, p, func(u hosted.Upload) error {
		if err := h.appendBody(w, r, p, u); err != nil {
			return err
		}

		if err := h.commit(r, u, p); err != nil {
			if _, isMismatch := errors.AsType[*oci.MismatchError](err); isMismatch {
				return errors.Join(err, u.Cancel())
			}
			return err
		}

		return h.blobCreated(w, p.Request, p.digest)
	})
}

// appendBody appends the request body to u. If Content-Range is set and does not start at the current offset, it reads
// nothing and returns a 416 error. Data received before an error is kept, unless the upload does not fit.
func (h *Handler) appendBody(w http.ResponseWriter, r *http.Request, p push, u hosted.Upload) error {
	source := io.Reader(p.body)
	length := int64(-1)
	if text := r.Header.Get("Content-Range"); text != "" {
		first, n, ok := parseContentRange(text)
		switch {
		case !ok:
			return wire.BadRequest(wire.CodeUploadInvalid, "invalid Content-Range", "")
		case first != u.Offset():
			h.uploadHeader(w.Header(), p.Request, p.UploadID, u.Offset())
			return wire.NewError(http.StatusRequestedRangeNotSatisfiable, wire.CodeUploadInvalid,
				"the chunk does not start at the current upload offset")
		case r.ContentLength >= 0 && r.ContentLength != n:
			return wire.BadRequest(wire.CodeSizeInvalid, "Content-Range does not match Content-Length", "")
		}

		source = io.LimitReader(source, n)
		length = n
	}

	n, err := appendExpecting(r, u, source, max(length, r.ContentLength))
	if err != nil || length < 0 {
		return err
	}

	if n != length {
		return wire.BadRequest(wire.CodeSizeInvalid, "the chunk is shorter than its Content-Range", "")
	}
	if r.ContentLength < 0 {
		if _, err := io.CopyN(io.Discard, p.body, 1); err == nil {
			return wire.BadRequest(wire.CodeSizeInvalid, "the chunk is longer than its Content-Range", "")
		} else if !errors.Is(err, io.EOF) {
			return err
		}
	}

	return nil
}

// appendExpecting appends source to u. If its size in bytes is known and cannot fit, it fails without reading any data.
// Only a PATCH leaves the upload open; the other requests go on to commit it.
func appendExpecting(r *http.Request, u hosted.Upload, source io.Reader, size int64) (int64, error) {
	if size > 0 {
		if err := u.Expect(size); err != nil {
			return 0, err
		}
	}

	if r.Method == http.MethodPatch {
		return u.Append(r.Context(), source)
	}
	return u.AppendLast(r.Context(), source)
}

// parseContentRange parses a range in OCI format ("first-last") or RFC 9110 format ("bytes first-last/size") and
// returns its offset and length. ok is false if the range is malformed or overflows an int64.
func parseContentRange(text string) (first, n int64, ok bool) {
	text, _, _ = strings.Cut(strings.TrimPrefix(text, "bytes "), "/")
	a, b, found := strings.Cut(text, "-")
	first, ok1 := wire.ParseNumber(a)
	last, ok2 := wire.ParseNumber(b)
	if !found || !ok1 || !ok2 || last < first || last == math.MaxInt64 {
		return 0, 0, false
	}
	return first, last - first + 1, true
}

// uploadStatus responds with the number of bytes that an upload has received. If an idle request holds the upload,
// uploadStatus interrupts it.
func (h *Handler) uploadStatus(w http.ResponseWriter, r *http.Request, q wire.Request) error {
	if offset, ok := h.uploadLocks.offset(r.Context(), uploadKey{q.Repo, q.UploadID}); ok {
		return h.respondUploadState(w, q, http.StatusNoContent, q.UploadID, offset)
	}

	p := push{Request: q, body: h.body(w, r)}
	err := h.withUpload(r, p, func(u hosted.Upload) error {
		return h.respondUploadState(w, q, http.StatusNoContent, q.UploadID, u.Offset())
	})
	if err != nil {
		return pushFailure(err)
	}
	return nil
}

// cancelUpload handles DELETE by discarding an upload and its data.
func (h *Handler) cancelUpload(w http.ResponseWriter, r *http.Request, p push) error {
	return h.withUpload(r, p, func(u hosted.Upload) error {
		if err := u.Cancel(); err != nil {
			return err
		}
		return h.respond(w, http.StatusNoContent, "")
	})
}

// respondUploadState sends a response with the upload's location and offset. It always returns nil.
func (h *Handler) respondUploadState(w http.ResponseWriter, q wire.Request, status int, id string, offset int64) error {
	h.uploadHeader(w.Header(), q, id, offset)
	return h.respond(w, status, "")
}

// uploadHeader sets the headers that a client needs to resume an upload at offset. Docker-Upload-UUID omits the server
// ID, because a node that relays the response adds it.
func (h *Handler) uploadHeader(header http.Header, q wire.Request, id string, offset int64) {
	header.Set("Location", q.Location(wire.UploadsSuffix+"/"+h.serverID+serverSeparator+id))
	header.Set("Range", rangeSoFar(offset))
	header.Set("Docker-Upload-UUID", id)
}
