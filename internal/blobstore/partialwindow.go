package blobstore

import (
	"context"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/transfer/piece"
)

// While the disk cannot store a blob, its pieces pass through a window in memory, see window.

// useMemory makes the blob keep all further pieces in memory instead of on disk, and raises an alarm with the cause.
// Pieces on disk stay readable. Further calls do nothing.
func (p *Partial) useMemory(cause error) {
	p.mu.Lock()
	first := !p.window.active()
	if first {
		p.window.cause = cause
		p.notify()
	}
	p.mu.Unlock()
	if first {
		p.store.inMemory.Add(1)
		p.store.memoryOnly.Add(1)
		p.store.alarm.raise("streaming without caching", cause)
	}
}

// InMemory reports whether the blob is kept in memory, and why.
func (p *Partial) InMemory() (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.window.active(), p.window.cause
}

// Window returns the first piece that should be fetched now and the piece after the last one. On disk these are all
// pieces. In memory they are those that readers and other nodes need next. Pieces in the window for which Has is true
// need not be fetched.
func (p *Partial) Window() (from, to int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.window.active() {
		return 0, p.list.Count()
	}
	return p.window.bounds()
}

// WaitWindow blocks until piece i can be written, or has arrived already. While a blob is kept in memory, this limits how far
// writing may be ahead of the readers.
func (p *Partial) WaitWindow(ctx context.Context, i int) error {
	for {
		p.mu.Lock()
		err, ready, changed := p.err, p.whole || p.set.has(i) || p.window.accepts(i), p.nextChange()
		p.mu.Unlock()
		if err != nil || ready {
			return err
		}
		stalled := time.NewTimer(p.store.cfg.MemoryStall) // a reader that stalls notifies nobody
		select {
		case <-changed:
		case <-stalled.C:
		case <-ctx.Done():
			stalled.Stop()
			return fmt.Errorf("wait for the window of %s: %w", p.list.Digest(), ctx.Err())
		}
		stalled.Stop()
	}
}

// SetPeers sets the first piece that other nodes need from this one; -1 means that they need none. While the blob is kept
// in memory, this piece and those after it stay, as far as there is room.
func (p *Partial) SetPeers(first int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.window.peers != first {
		p.window.peers = first
		p.windowMoved()
	}
}

// Awaited returns the pieces that readers wait for now.
func (p *Partial) Awaited() []int {
	p.mu.Lock()
	defer p.mu.Unlock()
	var all []int
	for at := range p.window.readers {
		if i := int(at.off / p.list.PieceSize()); at.waiting && i < p.list.Count() && !p.set.has(i) {
			all = append(all, i)
		}
	}
	return all
}

// GiveUp records that piece i will not arrive, because no node has it any more. Readers that need
// it get a *GoneError.
func (p *Partial) GiveUp(i int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.gone == nil {
		p.gone = piece.NewBitmap(p.list.Count())
	}
	if p.gone.Set(i) {
		p.notify()
	}
}

// Skip records that piece i was verified and is not needed here any more. It counts like a piece
// that has left the memory.
func (p *Partial) Skip(i int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.set.proven.Set(i)
	p.notify()
}

// windowMoved wakes everybody who waits for a piece to fit into the memory window. The caller must hold p.mu.
func (p *Partial) windowMoved() {
	if p.window.active() {
		p.notify()
	}
}
