package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
	"time"

	"golang.org/x/time/rate"
)

// libraryLog writes memberlist's log lines to a slog.Logger. memberlist reports single lost packets as errors, and
// other hosts can cause any number of them: after a few warnings per minute the rest is logged at debug level.
type libraryLog struct {
	log   *slog.Logger
	limit *rate.Limiter
}

// newLibraryLogger returns the logger for memberlist. It writes to l, with few warnings a minute.
func newLibraryLogger(l *slog.Logger) *log.Logger {
	return log.New(&libraryLog{log: l, limit: rate.NewLimiter(rate.Every(time.Minute), 3)}, "", 0)
}

// Write logs a line of the memberlist library: at level Warn for an error, unless there were too many lately, and at
// level Debug otherwise. It never fails.
func (l *libraryLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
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
