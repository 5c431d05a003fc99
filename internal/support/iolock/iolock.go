// Package iolock provides Mutex, a lock that may be held during disk or network I/O.
//
// Under testing/synctest, a goroutine waiting for a sync.Mutex stops the virtual clock, so the holder's I/O would never
// complete. Waiting for an iolock.Mutex lets the clock advance. Use sync.Mutex for critical sections that do not block.
package iolock

import "sync"

// A Mutex is a reader/writer lock that serves its callers in FIFO order, so neither readers nor writers
// starve. The zero value is unlocked. Unlocking a Mutex that is not locked panics.
type Mutex struct {
	mu        sync.Mutex
	changed   sync.Cond
	readers   int
	hasWriter bool
	// nextTicket and serving implement a ticket lock: a caller waits until serving equals its ticket number.
	nextTicket, serving uint64
}

// Lock acquires the write lock, blocking until it is available.
func (m *Mutex) Lock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.queueUntil(func() bool { return !m.hasWriter && m.readers == 0 })
	m.hasWriter = true
}

// Unlock releases the write lock.
func (m *Mutex) Unlock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.hasWriter {
		panic("iolock: Unlock of an unlocked Mutex")
	}
	m.hasWriter = false
	m.changed.Broadcast()
}

// RLock acquires a read lock, blocking until all earlier writers have finished.
func (m *Mutex) RLock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.queueUntil(func() bool { return !m.hasWriter })
	m.readers++
	m.changed.Broadcast() // wake the next waiter, which may also be a reader
}

// RUnlock releases a read lock.
func (m *Mutex) RUnlock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.readers == 0 {
		panic("iolock: RUnlock of an unlocked Mutex")
	}
	m.readers--
	m.changed.Broadcast()
}

// queueUntil waits until the caller is first in line and isFree returns true. The caller holds m.mu.
func (m *Mutex) queueUntil(isFree func() bool) {
	if m.changed.L == nil {
		m.changed.L = &m.mu
	}
	ticket := m.nextTicket
	m.nextTicket++
	for ticket != m.serving || !isFree() {
		m.changed.Wait()
	}
	m.serving++
}
