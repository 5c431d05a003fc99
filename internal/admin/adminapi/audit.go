package adminapi

import (
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// maxAuditBytes is the size at which the audit log gets the suffix ".1" and a new file begins.
const maxAuditBytes = 16 << 20

// An AuditLog is a file with one line of JSON for each change through the API. Handlers may share it.
type AuditLog struct {
	Path string
	mu   sync.Mutex // held during a write
}

// An auditRecord describes one change. It includes the request's body only for image commands,
// because other bodies can contain secrets.
type auditRecord struct {
	Time    time.Time         `json:"time"`
	Client  string            `json:"client"`
	Agent   string            `json:"user_agent,omitempty"`
	Path    string            `json:"path"`
	Query   string            `json:"query,omitempty"`
	Request *imageapi.Request `json:"request,omitempty"`
	Images  []oci.Image       `json:"images,omitempty"` // of the result, with digests
	Error   string            `json:"error,omitempty"`
}

// append writes a record and syncs the file.
func (l *AuditLog) append(record auditRecord) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var rotation error
	if info, err := os.Stat(l.Path); err == nil && info.Size() >= maxAuditBytes {
		rotation = os.Rename(l.Path, l.Path+".1")
	}
	f, err := os.OpenFile(l.Path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(rotation, json.NewEncoder(f).Encode(record), f.Sync(), f.Close())
}

// audit records a change that has ended with this answer and error. It leaves out invalid requests, which may contain a secret. It only
// logs an error of the disk: an operator must be able to drain a host whose disk is full.
func (h *Handler) audit(r *http.Request, answer document, failure error) {
	if _, invalid := errors.AsType[*Error](failure); invalid || h.cfg.Audit == nil {
		return
	}
	record := auditRecord{Time: time.Now().UTC(), Client: r.RemoteAddr, Agent: truncate(r.UserAgent()), Path: r.URL.Path, Query: r.URL.RawQuery}
	if h.cfg.UnixSocket {
		record.Client = "unix socket"
	}
	if failure != nil {
		record.Error = truncate(failure.Error())
	}
	if result, ok := answer.(*ImageResult); ok {
		record.Request = result.request
		for _, image := range result.Images {
			record.Images = append(record.Images, image.Name)
		}
	}
	if err := h.cfg.Audit.append(record); err != nil {
		h.log.LogAttrs(r.Context(), slog.LevelError, "audit log was not written", slog.String("path", r.URL.Path), slog.Any("error", err))
	}
}
