package catalog

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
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
	// maxPendingBytes limits the pending events of each audit.Class, so that one class cannot crowd out another.
	maxPendingBytes = 2 << 20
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

// add queues an event, or replaces its pending version. It returns a channel that is closed once the event is stored,
// or nil if the event's class is full.
func (p *pendingEvents) add(event SetSetting) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.classBytes(event.Key)+len(event.Value) > maxPendingBytes {
		return nil
	}
	i := slices.IndexFunc(p.events, func(e pendingEvent) bool { return e.Key == event.Key })
	if i < 0 {
		i = len(p.events)
		p.events = append(p.events, pendingEvent{stored: make(chan struct{})})
	}

	p.events[i].SetSetting = event
	chans.Notify(p.save)
	chans.Notify(p.send)
	return p.events[i].stored
}

// classBytes returns the size of the other events in the class of the given key. The caller must hold p.mu.
func (p *pendingEvents) classBytes(key string) (size int) {
	class, _ := path.Split(key)
	for _, e := range p.events {
		if e.Key != key && strings.HasPrefix(e.Key, class) {
			size += len(e.Value)
		}
	}
	return size
}

func (p *pendingEvents) list() []pendingEvent {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.events)
}

// remove removes an event that has been stored, unless a newer version has replaced it meanwhile.
func (p *pendingEvents) remove(event pendingEvent) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.events = slices.DeleteFunc(p.events, func(e pendingEvent) bool {
		isStored := e.Key == event.Key && bytes.Equal(e.Value, event.Value)
		if isStored {
			close(e.stored)
		}
		return isStored
	})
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
			c.pending.remove(event)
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
