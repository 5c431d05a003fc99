package peers

import (
	"log/slog"
	"net"
	"sync/atomic"
	"time"
)

// refusalLogEvery is how often refused connections are logged at most.
const refusalLogEvery = time.Minute

// A refusalLog counts refused connections and limits how often they are logged.
type refusalLog struct {
	count  atomic.Int64
	logged atomic.Int64 // time of the last log line, in nanoseconds of Unix time
}

// add counts one refusal. It returns the total, and whether the caller should log it: once in refusalLogEvery.
func (r *refusalLog) add() (total int64, shouldLog bool) {
	total = r.count.Add(1)
	last, now := r.logged.Load(), time.Now()
	return total, now.Sub(time.Unix(0, last)) >= refusalLogEvery && r.logged.CompareAndSwap(last, now.UnixNano())
}

// refuse counts an incoming connection that is not from a member of this farm. It logs one such connection a minute. It
// does not close the connection.
func (n *Network) refuse(from net.Addr, why error) {
	if total, shouldLog := n.refusals.add(); shouldLog {
		n.log.Warn("connection rejected: the peer did not authenticate as a member of this farm",
			slog.String("from", from.String()), slog.Any("error", why), slog.Int64("refused", total))
	}
}

// logHandshakeFailure counts an outgoing connection whose TLS handshake failed, and logs one a minute.
func (n *Network) logHandshakeFailure(address string, why error) {
	if total, shouldLog := n.tlsFailures.add(); shouldLog {
		n.log.Warn("TLS handshake with a peer failed", slog.String("peer", address), slog.Any("error", why),
			slog.Int64("failures", total))
	}
}
