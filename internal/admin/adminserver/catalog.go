package adminserver

import (
	"context"
	"crypto/sha256"
	"fmt"
	"hash"
	"io"
	"log/slog"
	"net/http"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
)

const (
	// maxBackupBytes is the size of the largest backup that a client may send. The node reads it into memory.
	maxBackupBytes = 1 << 30
	// uploadIdleTimeout is how long a client may pause while it sends a backup.
	uploadIdleTimeout = 30 * time.Second
	// maxRepoLinks is the maximum number of repository links in a GarbageReport.
	maxRepoLinks = 1000
)

// catalogStatus returns this node's view of the catalog, with advice for the operator.
func (h *Handler) catalogStatus(context.Context, *http.Request) (adminapi.Response, error) {
	s := h.node.CatalogStatus()
	health.AssessCatalog(&s, h.node.NodeStatus())
	return &s, nil
}

// restoreCatalog restores the catalog from the requested source. With source=backup, the request body is the backup.
func (h *Handler) restoreCatalog(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}

	opts := adminapi.Restore{Force: force}
	switch source := r.URL.Query().Get("source"); {
	case source == adminapi.RestoreBackup:
		opts.Backup = r.Body
	case r.ContentLength != 0:
		return nil, fmt.Errorf("%w: a request that includes a backup must specify source=%s",
			adminapi.ErrInvalid, adminapi.RestoreBackup)
	case source == adminapi.RestorePreRotation:
		opts.PreRotation = true
	case source == adminapi.RestoreEmpty:
		opts.Empty = true
	case source != adminapi.RestoreNewest && source != "":
		return nil, fmt.Errorf("%w: source must be %s, %s, %s or %s",
			adminapi.ErrInvalid, adminapi.RestoreNewest, adminapi.RestoreBackup, adminapi.RestorePreRotation,
			adminapi.RestoreEmpty)
	}

	report, err := h.node.RestoreCatalog(ctx, opts)
	if err != nil {
		// Drain the body, or a client that is still sending would get a broken pipe instead of the response.
		_, _ = io.Copy(io.Discard, r.Body)
		return nil, err
	}

	report.Catalog = h.node.CatalogStatus().NodeCatalog
	return &report, nil
}

// collectGarbage removes unused hosted blobs from the whole farm, or only reports them if the dry_run parameter is set.
// Unlike other changes, it is cancelled when the client disconnects, because a partial collection is harmless.
func (h *Handler) collectGarbage(_ context.Context, r *http.Request) (adminapi.Response, error) {
	dryRun, err := boolParam(r, "dry_run")
	if err != nil {
		return nil, err
	}

	report, err := h.node.CollectGarbage(r.Context(), dryRun)
	if err != nil {
		return nil, err
	}

	report.DryRun = dryRun
	report.RepoLinks = report.RepoLinks[:min(len(report.RepoLinks), maxRepoLinks)]
	report.Blobs = 0
	report.Bytes = 0
	for i, n := range report.Nodes {
		report.Blobs += n.Blobs
		report.Bytes += n.Bytes
		report.Nodes[i].Error = adminapi.Truncate(n.Error)
	}
	return &report, nil
}

// backUpCatalog streams a backup of the catalog, with its checksum in a trailer. If an error occurs while streaming, it
// aborts the connection, so that the client cannot mistake a partial backup for a complete one.
func (h *Handler) backUpCatalog(w http.ResponseWriter, r *http.Request) error {
	if r.Method == http.MethodHead {
		w.Header().Set("Content-Type", "application/octet-stream")
		return nil
	}

	out := &backupWriter{w: w, sum: sha256.New()}
	err := h.node.BackUpCatalog(r.Context(), out)
	h.audit(r, nil, err)
	if err != nil && out.written == 0 {
		return err
	}
	if err != nil {
		h.log.LogAttrs(r.Context(), slog.LevelError, "backup failed", slog.Any("error", err))
		_ = http.NewResponseController(w).Flush() // send the headers so that the node does not appear unreachable
		panic(http.ErrAbortHandler)               // net/http has no other way to abort a started response
	}

	w.Header().Set(adminapi.DigestTrailer, adminapi.FormatDigest(out.sum))
	return nil
}

// backupWriter sends a backup and computes its checksum. It delays setting the headers until the first write, so that
// an earlier failure can still be sent as an error response.
type backupWriter struct {
	w       http.ResponseWriter
	sum     hash.Hash
	written int64
}

// Write sends p to the client, adds it to the checksum and extends the write deadline.
func (b *backupWriter) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}

	if b.written == 0 {
		b.w.Header().Set("Content-Type", "application/octet-stream")
		b.w.Header().Set("Trailer", adminapi.DigestTrailer)
	}

	setWriteTimeout(b.w, writeTimeout)
	n, err := b.w.Write(p)
	_, _ = b.sum.Write(p[:n]) // a hash never returns an error
	b.written += int64(n)
	return n, err
}

// uploadReader wraps a size-limited request body and fails if the client is idle for uploadIdleTimeout.
type uploadReader struct {
	io.ReadCloser
	conn *http.ResponseController
}

// Read implements io.Reader. It returns an *http.MaxBytesError if the body exceeds maxBackupBytes, and
// os.ErrDeadlineExceeded if the client is idle for too long.
func (u *uploadReader) Read(p []byte) (int, error) {
	_ = u.conn.SetReadDeadline(time.Now().Add(uploadIdleTimeout))
	n, err := u.ReadCloser.Read(p)
	_ = u.conn.SetReadDeadline(time.Time{}) // clear it, or net/http's disconnect detection would time out
	return n, err
}
