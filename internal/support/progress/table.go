package progress

import "sync"

// A Table holds meters by name, for as long as they are in use. The zero Table is ready for use.
type Table struct {
	mu     sync.Mutex
	byName map[string]*sharedMeter
}

type sharedMeter struct {
	Meter
	users int
}

// Acquire returns the meter with a name. The caller calls release once, when it no longer uses the meter.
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

// Follow makes follower follow the meter with a name, until stop is called.
func (t *Table) Follow(follower *Meter, name string) (stop func()) {
	m, release := t.Acquire(name)
	unfollow := follower.Follow(m)
	return func() {
		unfollow()
		release()
	}
}
