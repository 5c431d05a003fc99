package pushapi

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// Push implements registryapi.Hosting.
func (h *Handler) Push(w http.ResponseWriter, r *http.Request, q wire.Push) error {
	b := h.body(w, r)
	if !b.done { // set a deadline in case the handler never reads the body
		_ = b.control.SetReadDeadline(time.Now().Add(h.cfg.ReadHeaderTimeout))
	}

	err := h.dispatchPush(w, r, q, b)
	if err == nil {
		return nil
	}

	if !b.done {
		wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
	}
	h.extendWriteDeadline(w)
	return pushFailure(err)
}

// dispatchPush checks that the repository is hosted and that the client may modify it, and then calls the endpoint's
// handler. If it returns an error, no response has been written.
func (h *Handler) dispatchPush(w http.ResponseWriter, r *http.Request, parsed wire.Push, b *requestBody) error {
	q := parsed.Request
	p, queryErr := parsePushQuery(r.URL.RawQuery)
	err := cmp.Or(parsed.Err, queryErr)
	if f, ok := errors.AsType[*wire.Error](err); ok && f.UnknownUpstream != "" {
		return h.notHosted()
	}
	if r.Method == http.MethodDelete && h.isHosted(q) && errors.Is(err, oci.ErrTagInvalid) {
		return wire.NotFound(q.Kind) // the OCI specification allows 404 here, but has no invalid-tag error
	}
	if err != nil {
		return err
	}

	if q.Kind == wire.KindOther || q.Kind == wire.KindBase {
		return wire.NewError(http.StatusNotFound, wire.CodeUnsupported, "no such endpoint")
	}

	handle := h.pushHandler(r.Method, q)
	if handle == nil {
		w.Header().Set("Allow", allowed(q))
		return wire.NewError(http.StatusMethodNotAllowed, wire.CodeUnsupported, "method not allowed for this endpoint")
	}
	if !h.isHosted(q) {
		return h.notHosted()
	}

	w.Header().Set("OCI-Namespace", q.Repo.Upstream)

	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()
	if err := h.allow(ctx, q.Repo.Path, wire.ActionOf(r.Method, q)); err != nil {
		return err
	}

	// Relay only after authorization, because the receiving server treats the client as local.
	q, isLocal := h.route(q)
	if !isLocal {
		handle = h.relay
	}
	return handle(w, r, push{Request: q, pushQuery: p, names: parsed.Names, body: b})
}

// A push is a parsed request that modifies a repository.
type push struct {
	wire.Request
	pushQuery
	names oci.Names // resolves the "from" query parameter
	body  *requestBody
}

// A pushHandler handles one method of an endpoint. If it returns an error, no response has been written.
type pushHandler func(w http.ResponseWriter, r *http.Request, p push) error

// pushHandler returns the handler for q's endpoint and the given method, or nil if the method is not allowed.
func (h *Handler) pushHandler(method string, q wire.Request) pushHandler {
	started := q.UploadID != ""
	switch {
	case q.Kind == wire.KindUpload && method == http.MethodPost && !started:
		return h.startUpload
	case q.Kind == wire.KindUpload && method == http.MethodPatch && started:
		return h.appendUpload
	case q.Kind == wire.KindUpload && method == http.MethodPut && started:
		return h.finishUpload
	case q.Kind == wire.KindUpload && method == http.MethodDelete && started:
		return h.cancelUpload
	case q.Kind == wire.KindManifest && method == http.MethodPut:
		return h.putManifest
	case q.Kind == wire.KindManifest && method == http.MethodDelete,
		q.Kind == wire.KindBlob && method == http.MethodDelete:
		return h.deleteContent
	}
	return nil
}

// allowed returns the Allow header value for q's endpoint.
func allowed(q wire.Request) string {
	switch {
	case q.Kind == wire.KindUpload && q.UploadID == "":
		return "POST"
	case q.Kind == wire.KindUpload:
		return "GET, HEAD, PATCH, PUT, DELETE"
	case q.Kind == wire.KindManifest:
		return "GET, HEAD, PUT, DELETE"
	case q.Kind == wire.KindBlob:
		return "GET, HEAD, DELETE"
	}
	return "GET, HEAD"
}

func (h *Handler) notHosted() error {
	return &wire.Error{
		Status:  http.StatusForbidden,
		Code:    wire.CodeDenied,
		Message: "only names under " + h.registry.Prefix() + "/ can be pushed to this registry",
	}
}

func (h *Handler) withCommitTimeout(r *http.Request) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(r.Context(), commitTimeout, errCommitTimeout)
}

// extendWriteDeadline restarts the timeout for writing the response. The HTTP server's write deadline runs from the
// start of the request, so it may have expired during a long upload.
func (h *Handler) extendWriteDeadline(w http.ResponseWriter) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(h.cfg.ClientTimeout))
}

// respond sends a success response with no body and an optional Location header. It always returns nil.
func (h *Handler) respond(w http.ResponseWriter, status int, location string) error {
	h.extendWriteDeadline(w)
	if location != "" {
		w.Header().Set("Location", location)
	}
	if status != http.StatusNoContent {
		w.Header().Set("Content-Length", "0")
	}
	w.WriteHeader(status)
	return nil
}

// deleteContent handles DELETE of a tag, a manifest or a blob in one repository. Deleting a tag keeps its manifest.
func (h *Handler) deleteContent(w http.ResponseWriter, r *http.Request, p push) error {
	ctx, cancel := h.withCommitTimeout(r)
	defer cancel()

	ctx, err := h.confirmActor(ctx, p.Repo, auth.Delete)
	if err != nil {
		return err
	}

	switch {
	case p.Kind == wire.KindBlob:
		err = h.registry.DeleteBlob(ctx, p.Repo, p.Digest)
	case p.Ref.Tag != "":
		err = h.registry.DeleteTag(ctx, p.Repo, p.Ref.Tag)
	default:
		err = h.registry.DeleteManifest(ctx, p.Repo, p.Ref.Digest)
	}
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	return h.respond(w, http.StatusAccepted, "")
}

func (h *Handler) blobCreated(w http.ResponseWriter, q wire.Request, d oci.Digest) error {
	w.Header().Set("Docker-Content-Digest", d.String())
	return h.respond(w, http.StatusCreated, q.Location("/blobs/"+d.String()))
}

// rangeSoFar returns the Range header value for an upload that has received offset bytes.
func rangeSoFar(offset int64) string { return "0-" + strconv.FormatInt(max(0, offset-1), 10) }
