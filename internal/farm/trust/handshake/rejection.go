package handshake

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// A Reason classifies a rejected connection or request. It is a metric label, so the set of values is small.
type Reason string

// Rejection reasons.
const (
	WrongCA        Reason = "unknown_ca"      // the farm's CA did not sign the certificate
	WrongNode      Reason = "other_node"      // a different member is at the address
	Revoked        Reason = "revoked"         // the node or its token is revoked
	BadCertificate Reason = "bad_certificate" // the certificate is not a node certificate
	NoCertificate  Reason = "no_certificate"  // the other side has sent no certificate
	OldVersion     Reason = "tls_version"     // the other side does not speak TLS 1.3
	WrongProtocol  Reason = "protocol"        // ALPN finds no common protocol
	NotTLS         Reason = "not_tls"         // the other side does not speak TLS
	TimedOut       Reason = "timeout"         // the handshake took too long
	NoRoom         Reason = "limit"           // too many concurrent handshakes
	Disconnected   Reason = "disconnected"    // the other side closed the connection during the handshake
	Failed         Reason = "other"           // the handshake failed for any other reason
	BadToken       Reason = "token"           // an agent token is invalid, expired or removed
	BadRequest     Reason = "request"         // a request for a certificate is invalid
)

// Reasons returns all reasons.
func Reasons() []Reason {
	return []Reason{
		WrongCA, WrongNode, Revoked, BadCertificate, NoCertificate, OldVersion,
		WrongProtocol, NotTLS, TimedOut, NoRoom, Disconnected, Failed, BadToken, BadRequest,
	}
}

// A RejectedError reports why a connection or request was rejected.
type RejectedError struct {
	Reason Reason
	Err    error
}

// Error implements error.
func (e *RejectedError) Error() string { return e.Err.Error() }

// Unwrap returns the cause.
func (e *RejectedError) Unwrap() error { return e.Err }

// Reject returns a RejectedError.
func Reject(reason Reason, err error) error { return &RejectedError{Reason: reason, Err: err} }

// logInterval is the minimum interval between logged rejections, so that attackers cannot fill the disk.
const logInterval = time.Minute

// Rejections counts rejected connections and requests by reason.
type Rejections struct {
	log    *slog.Logger
	counts map[Reason]*atomic.Int64 // has every Reason; read-only after construction

	mu         sync.Mutex
	logged     time.Time // when the last line was logged
	suppressed int64     // rejections since then
}

// NewRejections returns a Rejections that writes to log.
func NewRejections(log *slog.Logger) *Rejections {
	r := &Rejections{log: log, counts: make(map[Reason]*atomic.Int64)}
	for _, reason := range Reasons() {
		r.counts[reason] = new(atomic.Int64)
	}
	return r
}

// Count returns the number of rejections for the given reason.
func (r *Rejections) Count(reason Reason) int64 { return r.counts[reason].Load() }

// Add counts err if it is a RejectedError. from is the remote address, or nil. Add logs at most one rejection per
// minute, along with the number suppressed.
func (r *Rejections) Add(from net.Addr, err error) {
	rejected, ok := errors.AsType[*RejectedError](err)
	if !ok {
		return
	}

	r.counts[rejected.Reason].Add(1)
	suppressed, ok := r.mayLog(time.Now())
	if !ok {
		return
	}

	address := ""
	if from != nil {
		address = from.String()
	}
	r.log.LogAttrs(context.Background(), slog.LevelWarn, "connection or request rejected",
		slog.String("reason", string(rejected.Reason)),
		slog.String("address", address), slog.Any("error", rejected.Err), slog.Int64("suppressed", suppressed))
}

// mayLog reports whether logInterval has elapsed since the last logged rejection. If so, it returns the number of
// rejections suppressed in the meantime. If not, it counts the current rejection as suppressed.
func (r *Rejections) mayLog(now time.Time) (suppressed int64, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.logged.IsZero() && now.Sub(r.logged) < logInterval {
		r.suppressed++
		return 0, false
	}

	suppressed = r.suppressed
	r.suppressed = 0
	r.logged = now
	return suppressed, true
}
