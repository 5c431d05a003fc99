package adminserver

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// Archives exports and imports images as tar files in the OCI image layout. It returns the same errors as
// Images.RunImageCommand.
type Archives interface {
	// ExportImages prepares an archive of the images that q selects.
	ExportImages(ctx context.Context, q imageapi.Export) (Archive, error)
	// ImportImages adds the images in an archive to the farm. If the archive is damaged, it returns ErrInvalid and
	// leaves all tags unchanged.
	ImportImages(ctx context.Context, options imageapi.Import, archive io.Reader) (imageapi.Result, error)
}

// An Archive is a prepared export: its images are resolved, but its blobs are not fetched yet.
type Archive interface {
	Summary() imageapi.Exported
	// Write fetches the blobs and writes the tar file.
	Write(ctx context.Context, w io.Writer) error
}

// exportImages streams a tar archive of the requested images.
func (h *Handler) exportImages(w http.ResponseWriter, r *http.Request) error {
	clearWriteTimeout(w)
	var q imageapi.Export
	if err := readJSON(r, &q); err != nil {
		return err
	}

	audited := &imageResponse{request: &imageapi.Request{Images: q.Images, Platforms: q.Platforms}}
	archive, err := h.node.ExportImages(r.Context(), q)
	if err != nil {
		h.audit(r, audited, err)
		return h.changeError(r, err)
	}

	summary := archive.Summary()
	w.Header().Set("Trailer", adminapi.OmittedTrailer)
	w.Header().Set(adminapi.ImagesHeader, strconv.Itoa(summary.Images))
	for _, warning := range summary.Warnings {
		w.Header().Add(adminapi.WarningHeader, strconv.QuoteToASCII(adminapi.Truncate(warning)))
	}

	h.audit(r, audited, streamArchive(w, r, archive.Write))
	w.Header().Set(adminapi.OmittedTrailer, strconv.Itoa(summary.Images-archive.Summary().Images))
	return nil
}

// streamArchive responds with the tar file that write produces, and returns the error from write. The HTTP status is
// sent before the outcome is known, so a trailer indicates whether the archive is complete.
func streamArchive(w http.ResponseWriter, r *http.Request, write func(context.Context, io.Writer) error) error {
	w.Header().Set("Content-Type", "application/x-tar")
	w.Header().Add("Trailer", adminapi.ResultTrailer)
	w.WriteHeader(http.StatusOK)

	result := adminapi.ExportComplete
	err := write(r.Context(), w)
	if err != nil {
		result = strconv.QuoteToASCII(adminapi.Truncate(err.Error()))
	}
	w.Header().Set(adminapi.ResultTrailer, result)
	return err
}

func (h *Handler) importImages(w http.ResponseWriter, r *http.Request) error {
	partial, err := boolParam(r, "partial")
	if err != nil {
		return err
	}
	replace, err := boolParam(r, "replace")
	if err != nil {
		return err
	}
	repair, err := boolParam(r, "repair")
	if err != nil {
		return err
	}
	options := imageapi.Import{Name: r.URL.Query().Get("name"), Partial: partial, Replace: replace, Repair: repair}

	h.receiveArchive(w, r, func() (adminapi.Response, error) {
		result, err := h.node.ImportImages(r.Context(), options, r.Body)
		response := &imageResponse{Result: result}
		h.audit(r, response, err)

		if errors.Is(err, adminapi.ErrRefused) && len(result.Replaced) > 0 { // toError would truncate the listed tags
			err = newError(http.StatusConflict, codeRefused, err.Error())
		}
		return response, err
	})
	return nil
}

// receiveArchive responds with the result of read, which may stop reading the request body at any point.
func (h *Handler) receiveArchive(w http.ResponseWriter, r *http.Request, read func() (adminapi.Response, error)) {
	clearWriteTimeout(w)
	conn := http.NewResponseController(w)
	_ = conn.EnableFullDuplex() // not supported by test recorders
	response, err := read()

	w.Header().Set("Connection", "close")
	if err != nil {
		h.respondError(w, r, h.changeError(r, err))
	} else {
		respond(w, response)
	}

	// Drain the body, or a client that is still sending would get a broken pipe instead of the response. The client
	// stops sending once it has read the response.
	_ = conn.Flush()
	_, _ = io.Copy(io.Discard, r.Body)
}
