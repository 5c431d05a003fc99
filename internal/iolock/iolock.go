// Package iolock has a lock that may be held while waiting for the disk or the network.
//
// A sync.Mutex must not be: in testing/synctest, a goroutine that waits for one stops the virtual clock, so the holder's I/O
// would never end. Waiting for an iolock.Mutex lets the clock run. Use sync.Mutex wherever the holder only computes.
package iolock

import "sync"

// A Mutex is a reader/writer lock with the semantics of sync.RWMutex. The zero value is unlocked.
type Mutex struct {
	mu             sync.Mutex
	released       sync.Cond
	readers        int
	hasWriter      bool
	waitingWriters int
}

// Lock blocks until no other goroutine holds the lock.
func (m *Mutex) Lock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.waitingWriters++
	for m.hasWriter || m.readers > 0 {
		m.wait()
	}
	m.waitingWriters--
	m.hasWriter = true
}

// Unlock undoes Lock.
func (m *Mutex) Unlock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.hasWriter = false
	m.released.Broadcast()
}

// RLock blocks while a writer holds the lock or waits for it, so that readers cannot starve writers.
func (m *Mutex) RLock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for m.hasWriter || m.waitingWriters > 0 {
		m.wait()
	}
	m.readers++
}

// RUnlock undoes one call of RLock.
func (m *Mutex) RUnlock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.readers--
	if m.readers == 0 {
		m.released.Broadcast()
	}
}

func (m *Mutex) wait() {
	if m.released.L == nil {
		m.released.L = &m.mu
	}
	m.released.Wait()
}
