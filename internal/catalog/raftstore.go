package catalog

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// A retryingStable is a raft.StableStore that retries failed writes. Raft would otherwise panic if it could not store
// its term, for example because the disk is full.
type retryingStable struct {
	raft.StableStore
	closed <-chan struct{} // closed when the replica closes and can no longer send votes
	log    *slog.Logger
}

// SetUint64 writes a value to raft's stable store, retrying every second until it succeeds or the replica is closed. It
// always returns nil.
func (s retryingStable) SetUint64(key []byte, value uint64) error {
	for {
		err := s.StableStore.SetUint64(key, value)
		if err == nil {
			return nil
		}

		s.log.LogAttrs(context.Background(), slog.LevelError, "cannot write the catalog's Raft term to disk",
			slog.Any("error", err))
		select {
		case <-s.closed:
			return nil // safe, because a closed replica cannot send votes
		case <-time.After(time.Second):
		}
	}
}

// A guardedLog wraps a logStore to hide errDamaged from raft, which panics if it cannot read a committed entry.
type guardedLog struct {
	*logStore
	started *atomic.Bool // false until raft.NewRaft returns; see GetLog
}

// GetLog reads a log entry. Once raft has started, returning errDamaged would make it panic, so GetLog terminates the
// calling goroutine instead. This is safe because the logStore has already requested a restart, and raft can shut down
// without that goroutine.
func (g guardedLog) GetLog(index uint64, l *raft.Log) error {
	err := g.logStore.GetLog(index, l)
	if errors.Is(err, errDamaged) && g.started.Load() {
		runtime.Goexit()
	}
	return err
}

// A raftLog forwards raft's messages to the node's logger at reduced levels: errors at Info, and everything else at
// Debug or below. Raft errors often indicate nothing more than a lost packet.
type raftLog struct {
	hclog.Logger // a null logger, for the methods that are not overridden
	log          *slog.Logger
}

func newRaftLog(log *slog.Logger) hclog.Logger {
	return &raftLog{hclog.NewNullLogger(), log}
}

// write logs a raft message, expanding any hclog.Format values in args.
func (l *raftLog) write(level slog.Level, text string, args []any) {
	if !l.log.Enabled(context.Background(), level) {
		return
	}
	for i, a := range args {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 {
			args[i] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	l.log.LogAttrs(context.Background(), level, "raft", slog.String("detail", text), slog.Group("raft", args...))
}

func (l *raftLog) Trace(text string, args ...any) { l.write(slog.LevelDebug-4, text, args) }
func (l *raftLog) Debug(text string, args ...any) { l.write(slog.LevelDebug-4, text, args) }
func (l *raftLog) Info(text string, args ...any)  { l.write(slog.LevelDebug, text, args) }
func (l *raftLog) Warn(text string, args ...any)  { l.write(slog.LevelDebug, text, args) }

// Error logs at Info level. It uses Debug level for errors that repeat while a server is down, because Catalog.Status
// already reports that failure.
func (l *raftLog) Error(text string, args ...any) {
	level := slog.LevelInfo
	switch text {
	case "failed to heartbeat to", "failed to appendEntries to", "failed to make requestVote RPC",
		"failed to accept connection": // logged on every shutdown
		level = slog.LevelDebug
	}
	l.write(level, text, args)
}

func (l *raftLog) With(...any) hclog.Logger       { return l }
func (l *raftLog) Named(string) hclog.Logger      { return l }
func (l *raftLog) ResetNamed(string) hclog.Logger { return l }
func (l *raftLog) Log(_ hclog.Level, text string, args ...any) {
	l.write(slog.LevelDebug, text, args)
}

func (l *raftLog) StandardWriter(*hclog.StandardLoggerOptions) io.Writer { return io.Discard }
