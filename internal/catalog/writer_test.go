package catalog

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testsize"
)

// set writes a setting through a node.
func (f *fakeNode) set(key, value string) error {
	c := f.net.running(f.id)
	if c == nil {
		return errConnRefused
	}
	r, err := c.catalog.Apply(context.Background(), "", SetSetting{Key: key, Value: []byte(value)})
	if err == nil {
		err = r.Err
	}
	return err
}

// witness writes through every node all the time, and remembers which catalog took what.
type witness struct {
	net  *fakeNetwork
	stop chan struct{}
	once sync.Once
	done sync.WaitGroup

	mu    sync.Mutex
	acked map[string]map[string]string // catalog -> key -> node
	slow  error                        // an answer that took over two seconds
}

func (n *fakeNetwork) watch() *witness {
	w := &witness{net: n, stop: make(chan struct{}), acked: map[string]map[string]string{}}
	for _, f := range n.nodes {
		w.done.Go(func() { w.write(f) })
	}
	n.witness = w
	return w
}

func (w *witness) write(f *fakeNode) {
	for i := 0; ; i++ {
		select {
		case <-w.stop:
			return
		case <-time.After(300 * time.Millisecond):
		}
		running := w.net.running(f.id)
		if running == nil {
			continue
		}
		c := running.catalog
		key, start := fmt.Sprintf("%s-%d", f.id, i), time.Now()
		before := c.local.identity()
		err := f.set(key, "x")
		after := c.local.identity()
		w.mu.Lock()
		// It may wait for an election.
		if took := time.Since(start); took > c.cfg.QuorumTimeout+c.cfg.Election+retryDelay {
			w.slow = fmt.Errorf("a write through %s took %v: %w", f.id, took, errors.Join(err, w.slow))
		}
		if err == nil && before.Catalog == after.Catalog {
			if w.acked[after.Catalog] == nil {
				w.acked[after.Catalog] = map[string]string{}
			}
			w.acked[after.Catalog][key] = f.id
		}
		w.mu.Unlock()
	}
}

// end stops the writers and tells which catalogs took writes.
func (w *witness) end() map[string]map[string]string {
	w.once.Do(func() { close(w.stop) })
	w.done.Wait()
	if w.slow != nil {
		w.net.t.Error(w.slow)
	}
	return w.acked
}

// one fails the test unless exactly one catalog took writes and has all of them, and all nodes that run use it.
func (w *witness) one() {
	w.net.t.Helper()
	n := w.net
	time.Sleep(time.Second)
	n.until(30*time.Second, "every node writes", func() bool {
		for _, f := range n.nodes {
			if n.running(f.id) != nil && f.set("end", f.id) != nil {
				return false
			}
		}
		return true
	})
	acked := w.end()
	if len(acked) != 1 {
		n.t.Fatalf("%d catalogs took writes; want 1\n%v\n%s", len(acked), acked, n.dump())
	}
	for id, keys := range acked {
		w.complete(id, keys)
	}
}

func (w *witness) complete(catalog string, keys map[string]string) {
	w.net.t.Helper()
	checked := 0
	for _, f := range w.net.nodes {
		r := w.net.running(f.id)
		if r == nil {
			continue
		}
		if got := r.catalog.local.identity().Catalog; got != catalog {
			w.net.t.Errorf("%s uses catalog %s; want %s", f.id, got, catalog)
		}
		view, ok := r.view()
		if !ok {
			continue
		}
		checked++
		for key, through := range keys {
			if view.Setting(key) == nil {
				w.net.t.Errorf("%s has lost %s, which was acknowledged through %s", f.id, key, through)
			}
		}
	}
	if checked == 0 {
		w.net.t.Errorf("no node can be read\n%s", w.net.dump())
	}
}

// Flags of the tests with random choices. After a change of how voters are chosen or how leaders are found, run them
// with more seeds: go test ./internal/catalog -seeds 5.
var (
	oneSeed    = flag.Uint64("seed", 0, "use only this seed")
	seedFactor = flag.Int("seeds", 1, "use this many times as many seeds")
	nodeLog    = flag.String("nodelog", "", "write the log of all nodes from this `level` on, such as debug")
)

// eachSeed runs f as a subtest for each of count seeds, or for those that the flags choose. A failed subtest logs how
// to repeat it.
func eachSeed(t *testing.T, count int, f func(t *testing.T, seed uint64)) {
	t.Parallel()
	first, last := uint64(1), uint64(testsize.Pick(1, count)**seedFactor)
	if *oneSeed != 0 {
		first = *oneSeed
		last = *oneSeed
	}
	for seed := first; seed <= last; seed++ {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			t.Parallel()
			defer func() {
				if t.Failed() {
					test, _, _ := strings.Cut(t.Name(), "/")
					t.Logf("repeat with: go test ./internal/catalog -run '%s$' -seed %d", test, seed)
				}
			}()
			f(t, seed)
		})
	}
}

// seeds runs f in virtual time with count seeds, as eachSeed does.
func seeds(t *testing.T, count int, f func(t *testing.T, n *fakeNetwork)) {
	eachSeed(t, count, func(t *testing.T, seed uint64) { bubble(t, seed, f) })
}
