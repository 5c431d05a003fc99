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
	c := f.runningCatalog()
	if c == nil {
		return errConnRefused
	}

	r, err := c.Apply(context.Background(), "", SetSetting{Key: key, Value: []byte(value)})
	if err == nil {
		err = r.Err
	}
	return err
}

// A writerGroup continuously writes through every node and records which catalog acknowledged each write.
type writerGroup struct {
	net  *fakeNetwork
	stop chan struct{}
	once sync.Once
	done sync.WaitGroup

	mu    sync.Mutex
	acked map[string]map[string]string // catalog -> key -> node
	slow  error                        // non-nil if any write exceeded its time limit
}

func (n *fakeNetwork) startWriters() *writerGroup {
	w := &writerGroup{net: n, stop: make(chan struct{}), acked: map[string]map[string]string{}}
	for _, f := range n.nodes {
		w.done.Go(func() { w.write(f) })
	}
	n.writers = w
	return w
}

func (w *writerGroup) write(f *fakeNode) {
	for i := 0; ; i++ {
		select {
		case <-w.stop:
			return
		case <-time.After(300 * time.Millisecond):
		}

		c := f.runningCatalog()
		if c == nil {
			continue
		}

		key := fmt.Sprintf("%s-%d", f.id, i)
		start := time.Now()
		before := c.local.identity()
		err := f.set(key, "x")
		after := c.local.identity()

		w.mu.Lock()
		// The time limit allows a write to wait for one election.
		if took := time.Since(start); took > c.cfg.QuorumTimeout+c.cfg.Election+retryDelay {
			w.slow = fmt.Errorf("write on %s took %v, exceeding the time limit: %w",
				f.id, took, errors.Join(err, w.slow))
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

// finish stops the writers and returns the acknowledged writes, grouped by catalog ID.
func (w *writerGroup) finish() map[string]map[string]string {
	w.once.Do(func() { close(w.stop) })
	w.done.Wait()
	if w.slow != nil {
		w.net.t.Error(w.slow)
	}
	return w.acked
}

// checkSingleCatalog checks that exactly one catalog acknowledged writes, that it still contains all of them, and that
// every running node uses it.
func (w *writerGroup) checkSingleCatalog() {
	w.net.t.Helper()
	n := w.net
	time.Sleep(time.Second)
	n.waitFor(30*time.Second, "writes to succeed on every node", func() bool {
		for _, f := range n.nodes {
			if n.running(f.id) != nil && f.set("end", f.id) != nil {
				return false
			}
		}
		return true
	})

	acked := w.finish()
	if len(acked) != 1 {
		n.t.Fatalf("%d catalogs acknowledged writes; want 1\n%v\n%s", len(acked), acked, n.dump())
	}
	for id, keys := range acked {
		w.checkNoLostWrites(id, keys)
	}
}

func (w *writerGroup) checkNoLostWrites(catalog string, keys map[string]string) {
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
				w.net.t.Errorf("replica on %s is missing key %s, which node %s acknowledged", f.id, key, through)
			}
		}
	}

	if checked == 0 {
		w.net.t.Errorf("no node has a readable replica; want at least one\n%s", w.net.dump())
	}
}

// These flags control the randomized tests. After changing voter selection or leader discovery, run the tests with
// more seeds: go test ./internal/catalog -seeds 5.
var (
	oneSeed    = flag.Uint64("seed", 0, "use only this seed")
	seedFactor = flag.Int("seeds", 1, "multiply the number of seeds by this factor")
	nodeLog    = flag.String("nodelog", "", "print node logs at or above this `level`, such as debug")
)

// eachSeed runs f as a subtest for each of count seeds, or for the seeds selected by the flags. A failed subtest logs
// the command to rerun it.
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
					t.Logf("rerun with: go test ./internal/catalog -run '%s$' -seed %d", test, seed)
				}
			}()
			f(t, seed)
		})
	}
}

// withSeeds runs f in virtual time with a new fakeNetwork for each seed that eachSeed selects.
func withSeeds(t *testing.T, count int, f func(t *testing.T, n *fakeNetwork)) {
	eachSeed(t, count, func(t *testing.T, seed uint64) { withNetwork(t, seed, f) })
}
