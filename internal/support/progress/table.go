package progress

import "sync"

// A Table holds named, reference-counted meters. The zero Table is ready for use.
type Table struct {
	mu     sync.Mutex
	byName map[string]*sharedMeter
}

type sharedMeter struct {
	Meter
	users int
}

// Acquire returns the named meter, creating it if necessary. The caller must call release exactly once.
func (t *Table) Acquire(name string) (_ *Meter, release func()) {
	t.mu.Lock()
	defer t.mu.Unlock()

	m := t.byName[name]
	if m == nil {
		m = &sharedMeter{}
		if t.byName == nil {
			t.byName = make(map[string]*sharedMeter)
		}
		t.byName[name] = m
	}
	m.users++
	return &m.Meter, func() {
		t.mu.Lock()
		defer t.mu.Unlock()

		m.users--
		if m.users == 0 {
			delete(t.byName, name)
		}
	}
}

// Follow makes follower follow the named meter until stop is called.
func (t *Table) Follow(follower *Meter, name string) (stop func()) {
	m, release := t.Acquire(name)
	unfollow := follower.Follow(m)
	return func() {
		unfollow()
		release()
	}
}
