package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// libraryLog writes memberlist's log output to a slog.Logger. It rate-limits warnings, because memberlist logs an error
// for every lost packet, and remote hosts could otherwise flood the log.
type libraryLog struct {
	log        *slog.Logger
	limit      *rate.Limiter
	rejections *rejections
}

func newLibraryLogger(l *slog.Logger, r *rejections) *log.Logger {
	return log.New(&libraryLog{log: l, rejections: r, limit: rate.NewLimiter(rate.Every(time.Minute), 3)}, "", 0)
}

// Write logs one line of memberlist output. Errors are logged at Warn level, subject to the rate limit. Other lines are
// logged at Debug level.
func (l *libraryLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	if strings.Contains(text, "no installed keys could decrypt") { // memberlist has no callback for this
		_, from, _ := strings.Cut(text, "from=")
		l.rejections.count(wrongKey, from)
		return len(line), nil
	}

	level := slog.LevelDebug
	if strings.HasPrefix(text, "[ERR]") && l.limit.Allow() {
		level = slog.LevelWarn
	}
	if _, rest, ok := strings.Cut(text, "memberlist: "); ok {
		text = rest
	}

	l.log.LogAttrs(context.Background(), level, "gossip library message", slog.String("detail", text))
	return len(line), nil
}

func memberAttrs(m member.Member) []slog.Attr {
	return []slog.Attr{
		slog.String("name", m.Name), slog.String("role", m.Role()), slog.String("id", m.ID),
		slog.String("state", string(m.State)), slog.String("address", m.GossipAddr),
	}
}
