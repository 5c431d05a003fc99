package main

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/fsnotify/fsnotify"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/support/filesum"
)

const (
	// debounceDelay is how long to wait after the last file system event before checking the files. The delay is needed
	// because programs often replace a file in several steps.
	debounceDelay = 200 * time.Millisecond
	// maxDebounceDelay limits how long a continuous stream of file system events can postpone a reload.
	maxDebounceDelay = 2 * time.Second
)

// A reloader calls its reload function on SIGHUP and whenever a watched file changes.
type reloader struct {
	files       []string // paths to watch; they need not exist
	hangups     <-chan os.Signal
	reload      func()
	afterSignal func() // called after each reload triggered by SIGHUP
	log         *slog.Logger
}

// run watches the files until ctx is done. If inotify is unavailable, it logs a warning and handles only SIGHUP.
func (r *reloader) run(ctx context.Context) {
	changes, stop := r.watch(ctx)
	defer stop()
	r.follow(ctx, changes)
}

// follow calls r.reload on SIGHUP and whenever one of r.files changes, until ctx is done. Events are debounced: the
// files are checked debounceDelay after the last event, but no later than maxDebounceDelay after the first.
func (r *reloader) follow(ctx context.Context, changes <-chan fsnotify.Event) {
	quiet := time.NewTimer(debounceDelay)
	quiet.Stop()
	defer quiet.Stop()

	before := filesum.Of(r.files...)
	var deadline time.Time // latest time for the next check; zero if no event is pending
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.hangups:
			before = filesum.Of(r.files...)
			r.reloadFor(ctx, "signal")
			r.afterSignal()
		case _, ok := <-changes:
			if !ok {
				changes = nil
				continue
			}

			if deadline.IsZero() {
				deadline = time.Now().Add(maxDebounceDelay)
			}
			if wait := min(debounceDelay, time.Until(deadline)); wait > 0 {
				quiet.Reset(wait)
			}
		case <-quiet.C:
			deadline = time.Time{}
			if now := filesum.Of(r.files...); now != before {
				before = now
				r.reloadFor(ctx, "file")
			}
		}
	}
}

func (r *reloader) reloadFor(ctx context.Context, reason string) {
	r.reload()
	r.log.LogAttrs(ctx, slog.LevelInfo, "credentials reloaded", slog.String("reason", reason))
}

// reportChanges warns about configuration changes that need a restart, so that the operator does not assume that the
// reload applied them.
func reportChanges(log *slog.Logger, running config.Config, reread func() (config.Config, error)) {
	now, err := reread()
	if err != nil {
		log.Error("configuration has errors, so the next start will fail", slog.Any("error", err))
		return
	}
	if keys := running.ChangedKeys(now); len(keys) > 0 {
		log.Warn("configuration changes were not applied because they need a restart", slog.Any("keys", keys))
	}
}

// watch starts watching the directories that contain r.files. It returns an event channel and a function that stops the
// watcher. The channel is nil if there are no files or the watcher cannot be created.
//
// It watches directories rather than files, because files are often replaced by a rename or, in Kubernetes, a symlink
// swap.
func (r *reloader) watch(ctx context.Context) (changes <-chan fsnotify.Event, stop func()) {
	dirs := r.directories()
	if len(dirs) == 0 {
		return nil, func() {}
	}

	w, err := fsnotify.NewWatcher()
	if err != nil {
		r.warn(ctx, "", err)
		return nil, func() {}
	}

	for _, dir := range dirs {
		if err := w.Add(dir); err != nil {
			r.warn(ctx, dir, err)
		}
	}

	drained := make(chan struct{})
	go func() { // just log errors about lost events, because the next event rechecks all files
		defer close(drained)
		for err := range w.Errors {
			r.warn(ctx, "", err)
		}
	}()

	return w.Events, func() {
		_ = w.Close()
		<-drained
	}
}

// warn logs that dir cannot be watched. An empty dir means all directories.
func (r *reloader) warn(ctx context.Context, dir string, err error) {
	r.log.LogAttrs(ctx, slog.LevelWarn, "cannot watch credential files; send SIGHUP to reload them after a change",
		slog.String("directory", dir), slog.Any("error", err))
}

// directories returns the directories that contain the files and their symlink targets.
func (r *reloader) directories() []string {
	var all []string
	for _, file := range r.files {
		all = append(all, filepath.Dir(file))
		if target, err := filepath.EvalSymlinks(file); err == nil {
			all = append(all, filepath.Dir(target))
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}
