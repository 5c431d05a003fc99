package pushapi

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// retryBusy is the Retry-After for an upload that another request is using.
const retryBusy = time.Second

// errCommitTimeout is the cancellation cause when commitTimeout expires.
var errCommitTimeout = fmt.Errorf("replication timed out: %w", oci.ErrUnavailable)

// pushFailures maps errors to push-specific responses. A push never involves an upstream, so these responses attribute
// the failure to the client or the farm.
var pushFailures = []struct {
	is       error
	response *wire.Error
}{
	{
		errUploadTaken,
		wire.NewError(http.StatusConflict, wire.CodeUploadInvalid, "another request is using this upload"),
	},
	{errTooSlow, wire.NewError(http.StatusRequestTimeout, wire.CodeUploadInvalid, "the upload was too slow")},
	{
		blobstore.ErrHung, &wire.Error{
			Status:     http.StatusServiceUnavailable,
			Code:       wire.CodeUnavailable,
			Message:    "the server's disk is unresponsive",
			RetryAfter: retryBusy,
		},
	},
	{
		blobstore.ErrNotStored,
		wire.NewError(http.StatusInsufficientStorage, wire.CodeUnavailable,
			"no space left for hosted content on the server: check its hosted.max_size and hosted.min_free settings"),
	},
	{blobstore.ErrTooManyUploads, busy},
	{blobstore.ErrBusy, busy},
	{
		replicas.ErrNoRoom,
		wire.NewError(http.StatusInsufficientStorage, wire.CodeUnavailable,
			"no space left for hosted content on the other servers: "+
				"check their hosted.max_size and hosted.min_free settings"),
	},
	{replicas.ErrTooFew, tooFewReplicas},
	{
		relay.ErrNoServer, &wire.Error{
			Status:     http.StatusServiceUnavailable,
			Code:       wire.CodeUnavailable,
			Message:    "cannot accept the push because no server in the farm is responding",
			RetryAfter: wire.NoQuorumRetryAfter,
		},
	},
	{
		oci.ErrUnsupported,
		wire.NewError(http.StatusBadRequest, wire.CodeManifestInvalid,
			"manifests of this media type are not supported"),
	},
	{oci.ErrUnavailable, tooFewReplicas},
}

var (
	busy = &wire.Error{
		Status:     http.StatusServiceUnavailable,
		Code:       wire.CodeUnavailable,
		Message:    "too many uploads are in progress",
		RetryAfter: retryBusy,
	}
	tooFewReplicas = &wire.Error{
		Status:     http.StatusServiceUnavailable,
		Code:       wire.CodeUnavailable,
		Message:    "the farm cannot currently store enough replicas",
		RetryAfter: wire.NoQuorumRetryAfter,
	}
)

// pushFailure converts a push error to the *wire.Error to send to the client. Errors that need no push-specific
// response are returned unchanged and are later converted by wire.ErrorFor.
func pushFailure(err error) error {
	if _, ok := errors.AsType[*wire.Error](err); ok || errors.Is(err, oci.ErrNoQuorum) {
		return err
	}

	if bad, ok := errors.AsType[*oci.MismatchError](err); ok {
		return wire.BadRequest(wire.CodeDigestInvalid, "the uploaded content does not match the digest",
			bad.Digest.String())
	}
	if missing, ok := errors.AsType[*catalog.MissingError](err); ok {
		return &wire.Error{
			Status:  http.StatusNotFound,
			Code:    wire.CodeManifestBlobUnknown,
			Message: "the manifest references content that is not in the repository",
			Detail:  missingText(missing.Blobs),
		}
	}
	if errors.Is(err, oci.ErrManifestInvalid) {
		return wire.BadRequest(wire.CodeManifestInvalid, "invalid manifest", err.Error())
	}

	for _, row := range pushFailures {
		if errors.Is(err, row.is) {
			return fmt.Errorf("%w: %w", row.response, err) // keep the cause for logging
		}
	}

	return err
}

// missingText returns a message listing up to ten missing digests.
func missingText(digests []oci.Digest) string {
	shown := oci.Strings(digests[:min(len(digests), 10)])
	return fmt.Sprintf("%d blobs or manifests are missing: %s", len(digests), strings.Join(shown, ", "))
}
