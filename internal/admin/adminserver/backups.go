package adminserver

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// Backups saves and restores the catalog together with the images. Its methods may return ErrNotReady or ErrNotServer.
type Backups interface {
	// BackUp prepares a backup, and returns the function that writes it as a tar file.
	BackUp(ctx context.Context, q imageapi.BackupRequest) (write func(context.Context, io.Writer) error, err error)
	// RecordBackup records that a client has just stored a complete backup.
	RecordBackup(ctx context.Context) error
	// Restore reads a tar file with a backup's catalog and blobs. It restores the catalog only if the farm has no user
	// data, and then restores the blobs that the farm's catalog lists.
	Restore(ctx context.Context, backup io.Reader) (adminapi.Recovery, error)
}

// backUp streams the catalog, and the blobs that the client lacks.
func (h *Handler) backUp(w http.ResponseWriter, r *http.Request) error {
	clearWriteTimeout(w)
	var q imageapi.BackupRequest
	if err := json.NewDecoder(r.Body).Decode(&q); err != nil { // too large for readJSON
		return badRequest("invalid request body: %s", adminapi.Truncate(err.Error()))
	}

	write, err := h.node.BackUp(r.Context(), q)
	if errors.Is(err, adminapi.ErrNotReady) { // not audited, because the client repeats the request
		return err
	}
	if err != nil {
		h.audit(r, nil, err)
		return h.changeError(r, err)
	}

	h.audit(r, nil, streamArchive(w, r, write))
	return nil
}

func (h *Handler) recordBackup(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	return &adminapi.Document{}, h.node.RecordBackup(ctx)
}

func (h *Handler) restore(w http.ResponseWriter, r *http.Request) error {
	h.receiveArchive(w, r, func() (adminapi.Response, error) {
		result, err := h.node.Restore(r.Context(), r.Body)
		if errors.Is(err, adminapi.ErrNotReady) { // not audited, because the client repeats the request
			return nil, toError(err)
		}
		h.audit(r, &result, err)
		return &result, err
	})
	return nil
}
