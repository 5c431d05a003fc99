package peers

import (
	"log/slog"
	"net"
	"sync/atomic"
	"time"
)

const rejectionLogInterval = time.Minute

// A rejectionLog counts rejected connections and rate-limits their logging.
type rejectionLog struct {
	count  atomic.Int64
	logged atomic.Int64 // time of the last log line, in Unix nanoseconds
}

// add counts a rejection, returns the total, and reports whether the caller should log it.
func (r *rejectionLog) add() (total int64, shouldLog bool) {
	total = r.count.Add(1)
	last := r.logged.Load()
	now := time.Now()
	return total, now.Sub(time.Unix(0, last)) >= rejectionLogInterval && r.logged.CompareAndSwap(last, now.UnixNano())
}

// recordRejection records a rejected incoming connection, logging at most once per minute. It does not close the
// connection.
func (n *Network) recordRejection(from net.Addr, cause error) {
	if total, shouldLog := n.rejections.add(); shouldLog {
		n.log.Warn("connection rejected: the peer did not authenticate as a member of this farm",
			slog.String("from", from.String()), slog.Any("error", cause), slog.Int64("refused", total))
	}
}

// logHandshakeFailure records a failed outgoing TLS handshake, logging at most once per minute.
func (n *Network) logHandshakeFailure(address string, cause error) {
	if total, shouldLog := n.tlsFailures.add(); shouldLog {
		n.log.Warn("TLS handshake with a peer failed", slog.String("peer", address), slog.Any("error", cause),
			slog.Int64("failures", total))
	}
}
