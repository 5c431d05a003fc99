package registryapi

import (
	"net/http"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/pulls/recorder"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// maxEngineName is the maximum length in bytes of the engine name recorded from a User-Agent header.
const maxEngineName = 40

// A recording holds the state needed to report a request to Config.Pulls.
type recording struct {
	request  recorder.Request
	manifest bool                    // a manifest request has yet to be reported
	blobDone func(recorder.Response) // reports the outcome of a layer request; may be nil
	err      error
}

// beginRecording saves the details of a manifest or blob request in w, so that they can be reported to Config.Pulls
// later. For a blob, it also reports that the request has started.
func (h *Handler) beginRecording(w *response, r *http.Request, q wire.Request) {
	isContent := q.Kind == wire.KindManifest || q.Kind == wire.KindBlob
	if h.cfg.Pulls == nil || !isContent || strings.HasPrefix(q.Repo.Path, oci.CheckPrefix) {
		return
	}

	name, _, _ := strings.Cut(r.UserAgent(), " ")
	w.pull.request = recorder.Request{
		Engine: recorder.Engine{
			Address: auth.CallerOf(r.Context()).Address,
			Name:    name[:min(len(name), maxEngineName)],
		},
		Name:   oci.Image{Repository: q.Repo, Tag: q.Ref.Tag, Digest: q.Ref.Digest},
		Hosted: h.isHosted(q.Repo),
		Head:   r.Method == http.MethodHead,
		Start:  w.start,
	}
	w.pull.request.ForPin = h.isPullOfPin(r, w.pull.request)
	w.pull.manifest = q.Kind == wire.KindManifest

	if !w.pull.manifest {
		w.pull.request.Name.Digest = q.Digest
		w.pull.blobDone = h.cfg.Pulls.Blob(w.pull.request)
	}
}

// isPullOfPin reports whether r comes from this host's container engine, and requests a pinned tag of an upstream.
func (h *Handler) isPullOfPin(r *http.Request, q recorder.Request) bool {
	if h.cfg.IsPinned == nil || q.Hosted || q.Name.Tag == "" {
		return false
	}
	return auth.CallerOf(r.Context()).Local && wire.IsEngine(r.UserAgent()) && h.cfg.IsPinned(q.Name.ByTag())
}

// recordManifest reports the outcome of a manifest request to Config.Pulls, unless it has already been reported.
func (h *Handler) recordManifest(w *response, outcome recorder.Response) {
	if w.pull.manifest {
		w.pull.manifest = false
		h.cfg.Pulls.Manifest(w.pull.request, outcome)
	}
}

// endRecording reports the outcome of a recorded request to Config.Pulls, unless it has already been reported.
func (h *Handler) endRecording(w *response) {
	outcome := recorder.Response{Result: pulls.OK, Err: w.pull.err, FirstByte: w.firstByteAfter}
	switch {
	case w.clientGone:
		outcome.Result = pulls.Cancelled
	case w.aborted, w.status >= http.StatusInternalServerError, w.status == http.StatusTooManyRequests:
		outcome.Result = pulls.Failed
	case w.status >= http.StatusBadRequest:
		outcome.Result = pulls.Refused
		outcome.NeedsCredentials = w.status == http.StatusUnauthorized && !w.pull.request.Hosted
		outcome.Blocked = w.Header().Get(oci.BlockedHeader) != ""
	}
	if w.status < http.StatusBadRequest {
		outcome.Bytes = w.bytes
	}

	h.recordManifest(w, outcome)
	if w.pull.blobDone != nil {
		w.pull.blobDone(outcome)
	}
}

// A Recorder groups requests into pulls. See recorder.Recorder for documentation of the methods.
type Recorder interface {
	Manifest(recorder.Request, recorder.Response)
	Blob(recorder.Request) (done func(recorder.Response))
}
