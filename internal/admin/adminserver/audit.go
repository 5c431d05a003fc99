package adminserver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/bits"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxAuditBytes is the size at which the audit log is rotated to a file with the suffix ".1".
const maxAuditBytes = 16 << 20

// An AuditLog records changes, backups and invalid admin tokens in a file, one JSON object per line. Multiple Handlers
// may share it.
type AuditLog struct {
	Path string
	// Guard, if non-nil, wraps each write to the file. It may return before the write completes, so that a hung disk
	// does not block API requests.
	Guard func(write func() error) error

	mu sync.Mutex // held during a write
}

// An auditRecord describes one request. It includes the request's body only for image commands,
// because other bodies can contain secrets.
type auditRecord struct {
	Time       time.Time         `json:"time"`
	Client     string            `json:"client"`
	UID        *int              `json:"uid,omitempty"` // caller's user ID on the unix socket
	Agent      string            `json:"user_agent,omitempty"`
	User       string            `json:"user,omitempty"` // deployer's username
	Path       string            `json:"path"`
	Query      string            `json:"query,omitempty"`
	Request    *imageapi.Request `json:"request,omitempty"`
	Images     []oci.Image       `json:"images,omitempty"` // resulting images, with digests
	Blocks     []imageapi.Block  `json:"blocks,omitempty"`
	CA         string            `json:"ca,omitempty"`         // fingerprint of a token rotation's new CA
	Unswitched []string          `json:"unswitched,omitempty"` // hosts that a forced finish locked out
	Error      string            `json:"error,omitempty"`
}

// append writes a record and syncs the file.
func (l *AuditLog) append(record auditRecord) error {
	if l.Guard == nil {
		return l.write(record)
	}
	return l.Guard(func() error { return l.write(record) })
}

func (l *AuditLog) write(record auditRecord) error {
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

// audit records the outcome of a change or backup in the audit log. It skips invalid requests, because they may contain
// secrets.
func (h *Handler) audit(r *http.Request, response adminapi.Response, failure error) {
	if _, invalid := errors.AsType[*adminapi.Error](failure); invalid {
		return
	}

	record := auditRecord{Agent: adminapi.Truncate(r.UserAgent()), Query: r.URL.RawQuery}
	if failure != nil {
		record.Error = adminapi.Truncate(failure.Error())
	}

	switch result := response.(type) {
	case *adminapi.SuccessorTokens:
		record.CA = result.CA
	case *adminapi.FinishedRotation:
		record.CA = result.CA
		record.Unswitched = result.Unswitched
	case *imageResponse:
		record.Request = result.request
		record.Blocks = result.Blocks
		for _, image := range result.Images {
			record.Images = append(record.Images, image.Name)
		}
	}

	h.writeAudit(r, record)
}

// auditInvalidToken records an attempt to use an invalid admin token. A client must not be able to flood the log until
// older records are rotated out. The record therefore omits client-supplied text, and is written only when the number
// of consecutive failures is a power of two.
func (h *Handler) auditInvalidToken(r *http.Request, failures int) {
	if bits.OnesCount(uint(failures)) == 1 {
		h.writeAudit(r, auditRecord{
			Error: fmt.Sprintf("wrong admin token (consecutive failed attempts: %d)", failures),
		})
	}
}

// writeAudit fills in the record's time, path and caller, and appends it to the audit log. Write errors are logged but
// do not fail the request, because an operator must be able to drain a host whose disk is full.
func (h *Handler) writeAudit(r *http.Request, record auditRecord) {
	if h.cfg.Audit == nil {
		return
	}

	record.Time = time.Now().UTC()
	record.Path = r.URL.Path
	record.Client = r.RemoteAddr
	record.User = deployerOf(r.Context()).User
	if h.cfg.UnixSocket {
		record.Client = "unix socket"
	}
	if uid, ok := r.Context().Value(callerKey{}).(int); ok {
		record.UID = &uid
	}

	if err := h.cfg.Audit.append(record); err != nil {
		h.log.LogAttrs(r.Context(), slog.LevelError, "cannot write the audit log", slog.String("path", r.URL.Path),
			slog.Any("error", err))
	}
}

// callerKey is the context key for the user ID of a client on the unix socket.
type callerKey struct{}

// withCaller adds the user ID and name of a client on a unix socket to ctx. It is the server's ConnContext.
func withCaller(ctx context.Context, conn net.Conn) context.Context {
	uid, err := adminapi.PeerUser(conn)
	if err != nil {
		return ctx
	}
	ctx = context.WithValue(ctx, callerNameKey{}, userName(uid))
	return context.WithValue(ctx, callerKey{}, uid)
}
