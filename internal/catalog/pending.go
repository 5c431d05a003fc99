package catalog

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// pendingFile is the file in Config.Dir that holds the pending events.
	pendingFile = "pending-events.json"
	// maxPending limits the number of pending events.
	maxPending = 10_000
	// recordTimeout is how long Record waits for the catalog.
	recordTimeout = time.Second
)

// pendingEvents holds the events that this server has accepted, until they are in the catalog. Separate goroutines save
// and send them, so that neither a hung disk nor a lost quorum delays the other.
type pendingEvents struct {
	path       string
	save, send chan struct{} // wake savePending and sendPending

	mu     sync.Mutex
	events []pendingEvent // oldest first
}

type pendingEvent struct {
	SetSetting
	stored chan struct{} // closed once the event is in the catalog
}

// openPending reads the events that an earlier process left in dir. The result is usable even if there is an error.
func openPending(dir string) (*pendingEvents, error) {
	p := &pendingEvents{
		path: filepath.Join(dir, pendingFile),
		save: make(chan struct{}, 1),
		send: make(chan struct{}, 1),
	}
	raw, err := os.ReadFile(p.path)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err != nil {
		return p, err
	}

	var events []SetSetting
	err = json.Unmarshal(raw, &events)
	for _, event := range events {
		p.add(event)
	}
	return p, err
}

// add queues an event, and returns a channel that is closed once it is stored. It returns nil if the queue is full.
func (p *pendingEvents) add(event SetSetting) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.events) >= maxPending {
		return nil
	}

	stored := make(chan struct{})
	p.events = append(p.events, pendingEvent{event, stored})
	chans.Notify(p.save)
	chans.Notify(p.send)
	return stored
}

func (p *pendingEvents) list() []pendingEvent {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.events)
}

// removeOldest removes the first event, which has been stored.
func (p *pendingEvents) removeOldest() {
	p.mu.Lock()
	defer p.mu.Unlock()
	close(p.events[0].stored)
	p.events = p.events[1:]
	chans.Notify(p.save)
}

// write updates the file, or deletes it if no event is pending.
func (p *pendingEvents) write() error {
	events := p.list()
	if len(events) == 0 {
		return os.RemoveAll(p.path)
	}
	raw, err := json.Marshal(events)
	if err != nil {
		return err
	}
	return atomicfile.Write(p.path, raw, 0o600)
}

// Record stores an event for a change that is not a catalog command, or replaces the event's earlier version. It needs
// no quorum: it waits at most a second for the catalog, and this server then keeps the event on disk until it can be
// stored. Record does not mark the catalog as written. On an agent it does nothing, because agents are not trusted.
func (c *Catalog) Record(ctx context.Context, e audit.Event) { c.record(ctx, PutEvent(e)) }

func (c *Catalog) record(ctx context.Context, event SetSetting) {
	if !c.cfg.Server {
		return
	}

	stored := c.pending.add(event)
	if stored == nil {
		c.log.LogAttrs(ctx, slog.LevelError, "cannot record a change, because too many events await a quorum",
			slog.String("event", string(event.Value)))
		return
	}

	select {
	case <-stored:
	case <-ctx.Done():
	case <-time.After(recordTimeout):
	}
}

// sendPending writes the pending events to the catalog in order, until ctx is done.
func (c *Catalog) sendPending(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.pending.send:
		}

		for _, event := range c.pending.list() {
			for !c.sendEvent(ctx, event.SetSetting) {
				if sleep.For(ctx, eventInterval) != nil {
					return nil
				}
			}
			c.pending.removeOldest()
		}
	}
}

// sendEvent tries to store an event. It returns false if the attempt must be repeated.
func (c *Catalog) sendEvent(ctx context.Context, event SetSetting) bool {
	if (Command{Do: event}).Check() != nil { // from a damaged file
		return true
	}
	result, err := c.Apply(ctx, "", event)
	return err == nil && result.Err == nil
}

// savePending keeps the file of pending events up to date, until ctx is done.
func (c *Catalog) savePending(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			if len(c.pending.save) == 0 {
				return nil
			}
			<-c.pending.save
		case <-c.pending.save:
		}

		err := c.cfg.DirGuard.Check()
		if err == nil {
			err = c.pending.write()
		}
		if err != nil {
			c.log.LogAttrs(ctx, slog.LevelError, "cannot save the pending events", slog.Any("error", err))
		}
	}
}
