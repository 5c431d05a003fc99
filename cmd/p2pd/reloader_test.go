package main

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/fsnotify/fsnotify"
)

// A changed file must be reloaded promptly, even if other files in its directory are changing continuously.
func TestReloaderIsNotStarvedByUnrelatedFileEvents(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	writeFile(t, secret, "first")

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		var reloads []time.Duration
		begin := time.Now()
		changes := make(chan fsnotify.Event)
		done := make(chan struct{})
		r := &reloader{
			files:  []string{secret},
			log:    slog.New(slog.DiscardHandler),
			reload: func() { reloads = append(reloads, time.Since(begin)) },
		}

		go func() {
			defer close(done)
			r.follow(ctx, changes)
		}()
		synctest.Wait() // let the reloader record the file's initial state

		writeFile(t, secret, "the second one")
		for range 100 { // send unrelated events continuously for ten seconds
			changes <- fsnotify.Event{Name: "another file"}
			time.Sleep(debounceDelay / 2)
		}
		time.Sleep(time.Minute)
		cancel()
		<-done

		if len(reloads) != 1 || reloads[0] > 2*time.Second {
			t.Errorf("reload delays after one file change = %v; want a single reload within 2s", reloads)
		}
	})
}

func TestReloaderWaitsForDebounceDelay(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	writeFile(t, secret, "first")

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		var reloads []time.Time
		changes := make(chan fsnotify.Event)
		done := make(chan struct{})
		r := &reloader{
			files: []string{secret},
			log:   slog.New(slog.DiscardHandler),
			reload: func() {
				reloads = append(reloads, time.Now())
			},
		}

		go func() {
			defer close(done)
			r.follow(ctx, changes)
		}()
		synctest.Wait()

		for i := range 3 { // the changes are a minute apart, so each one triggers a reload
			writeFile(t, secret, "another one"[:4+i])
			changes <- fsnotify.Event{}
			changed := time.Now()
			time.Sleep(debounceDelay)
			synctest.Wait()
			if len(reloads) != i+1 || reloads[i].Sub(changed) != debounceDelay {
				t.Fatalf("change %d: reload times = %v; want one new reload %v after the change",
					i, reloads, debounceDelay)
			}
			time.Sleep(time.Minute)
		}

		cancel()
		<-done
	})
}

// A new modification time must trigger a reload even if the content is unchanged. When a credential helper stores the
// password, docker login rewrites config.json with identical content.
func TestReloaderDetectsModTimeChange(t *testing.T) {
	config := filepath.Join(t.TempDir(), "config.json")
	writeFile(t, config, `{"auths":{"registry.test":{}},"credsStore":"pass"}`)

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		reloads := 0
		changes := make(chan fsnotify.Event)
		done := make(chan struct{})
		r := &reloader{files: []string{config}, log: slog.New(slog.DiscardHandler), reload: func() { reloads++ }}

		go func() {
			defer close(done)
			r.follow(ctx, changes)
		}()
		synctest.Wait()

		if err := os.Chtimes(config, time.Time{}, time.Now()); err != nil {
			t.Error(err)
		}
		changes <- fsnotify.Event{Name: config, Op: fsnotify.Create}
		time.Sleep(time.Minute)
		cancel()
		<-done

		if reloads != 1 {
			t.Errorf("got %d reloads after changing the file's modification time; want 1", reloads)
		}
	})
}
