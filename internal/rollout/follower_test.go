package rollout

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

var (
	stable = oci.Image{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "team/web"}, Tag: "stable"}
	v1     = oci.FromBytes(oci.SHA256, []byte("1"))
	v2     = oci.FromBytes(oci.SHA256, []byte("2"))
	none   = oci.Digest{}
)

// A fakeLeader serves a plan that contains at most one pin. Successful reads take one millisecond.
type fakeLeader struct {
	mu        sync.Mutex
	digest    oci.Digest
	until     time.Time
	failAfter time.Duration // if nonzero, reads fail after this delay
	requests  int
}

func (l *fakeLeader) set(d oci.Digest, failAfter time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.digest = d
	l.failAfter = failAfter
}

func (l *fakeLeader) read(ctx context.Context, _ []byte) (catalog.Plan, error) {
	l.mu.Lock()
	p := catalog.Plan{Hash: []byte("of " + l.digest.String())}
	failAfter := l.failAfter
	if l.requests++; l.digest != none {
		p.Pins = []catalog.Pin{{Name: stable.String(), Digest: l.digest, Until: l.until}}
	}
	l.mu.Unlock()

	if _ = sleep.For(ctx, max(failAfter, time.Millisecond)); failAfter > 0 {
		return catalog.Plan{}, catalog.ErrNoQuorum
	}
	return p, nil
}

// startFollower starts a follower that reads the plan from l and stores it in dir.
func startFollower(t *testing.T, l *fakeLeader, dir string) *follower {
	cfg := Default()
	cfg.File = filepath.Join(dir, "plan")
	f := newFollower(cfg, l.read)
	go f.run(t.Context(), func(_, _ *imagePlan) {})
	return f
}

// wantPin checks that f resolves the stable tag to want within limit. A zero digest means that no pin is expected.
func wantPin(t *testing.T, f *follower, want oci.Digest, limit time.Duration) {
	t.Helper()
	began := time.Now()
	got, ok := f.pinned(t.Context(), stable, began)
	if took := time.Since(began); ok != (want != none) || ok && got != want || took > limit {
		t.Errorf("pin lookup returned digest %s (found: %v) after %v; want %q within %v", got, ok, took, want, limit)
	}
}

func TestFollowerSeesMovedPinImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{digest: v1}
		f := startFollower(t, l, t.TempDir())

		go f.since(t.Context(), time.Now())
		time.Sleep(time.Millisecond / 2) // a read that will return the old digest is now in flight
		l.set(v2, 0)
		f.since(t.Context(), time.Now().Add(-time.Second))

		for _, d := range []oci.Digest{v2, v1, none} {
			l.set(d, 0)
			wantPin(t, f, d, 2*time.Millisecond)
		}
	})
}

// A fresh read must include all earlier changes, even if the clock has not advanced. This can happen on the leader,
// which may read its local catalog in less than one clock tick.
func TestFollowerSeesChangesWithinSameClockTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var version atomic.Int64
		read := func(context.Context, []byte) (catalog.Plan, error) {
			return catalog.Plan{Hash: []byte{byte(version.Load())}}, nil
		}
		f := newFollower(Default(), read)
		go f.run(t.Context(), func(_, _ *imagePlan) {})

		for range 3 {
			want := []byte{byte(version.Add(1))}
			if got := f.fresh(t.Context()).plan.Hash; !bytes.Equal(got, want) {
				t.Errorf("fresh read of the plan returned hash %v; want %v", got, want)
			}
		}
	})
}

// Requests for unpinned tags cause at most one catalog read per second.
func TestFollowerCachesPlanForUnpinnedTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{}
		f := startFollower(t, l, t.TempDir())

		for range 900 {
			wantPin(t, f, none, time.Millisecond)
			time.Sleep(10 * time.Millisecond)
		}
		if l.requests > 10 {
			t.Errorf("900 tag requests in 9s caused %d catalog reads; want at most 10", l.requests)
		}

		l.set(v1, 0) // add a pin without notifying the follower
		time.Sleep(planTTL)
		wantPin(t, f, v1, time.Millisecond)
	})
}

// While the catalog is unavailable, a pin remains in effect until it expires, even across a restart.
func TestFollowerKeepsPinDuringOutage(t *testing.T) {
	for _, failAfter := range []time.Duration{time.Millisecond, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			l := &fakeLeader{digest: v1, until: time.Now().Add(time.Hour)}
			dir := t.TempDir()
			f := startFollower(t, l, dir)
			wantPin(t, f, v1, time.Millisecond)
			if err := f.save(); err != nil {
				t.Fatal(err)
			}

			l.set(v2, failAfter)
			wantPin(t, f, v1, 2*time.Second)

			f = startFollower(t, l, dir)
			wantPin(t, f, v1, 2*time.Second)

			time.Sleep(time.Hour)
			wantPin(t, f, none, 2*time.Second)
		})
	}
}

// A pin that the leader reports remains in effect even if it has expired according to the local clock.
func TestFollowerToleratesClockSkew(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		wantPin(t, startFollower(t, &fakeLeader{digest: v1, until: time.Now().Add(-time.Hour)}, t.TempDir()), v1,
			time.Millisecond)
	})
}

// A catalog outage delays requests for unpinned tags only when the outage begins and when the catalog recovers.
func TestFollowerRarelyDelaysRequestsDuringOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{}
		f := startFollower(t, l, t.TempDir())
		wantPin(t, f, none, time.Millisecond)

		time.Sleep(time.Minute)
		// Make the read fail midway between two requests. A request that arrived just after the failure would wait
		// for readRetryDelay.
		l.set(v1, 8500*time.Millisecond)
		wantPin(t, f, none, 2*time.Second)
		l.set(v1, time.Millisecond)
		for range 30 {
			wantPin(t, f, none, time.Millisecond)
			time.Sleep(time.Second)
		}

		time.Sleep(time.Second)
		l.set(v1, 0) // the catalog recovers before gossip detects it
		wantPin(t, f, v1, time.Millisecond)

		l.set(v1, time.Millisecond)
		f = startFollower(t, l, t.TempDir())
		time.Sleep(time.Minute)
		f.restartGrace()
		time.AfterFunc(time.Second, func() { l.set(v1, 0) })
		wantPin(t, f, v1, time.Second+2*readRetryDelay)
	})
}

// A new node delays requests for up to FirstPlanWait until it has read the farm's pins. All requests share this
// deadline (P7).
func TestFollowerWaitsOnceForFirstPlan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late := &fakeLeader{digest: v1, failAfter: time.Millisecond}
		never := &fakeLeader{failAfter: time.Millisecond}
		f := startFollower(t, late, t.TempDir())
		time.AfterFunc(timing.FirstPlanWait-time.Second, func() { late.set(v1, 0) })
		f.awaitFirstPlan(t.Context(), time.Now())
		if got := f.latest().plan.Pins[stable].Name.Digest; got != v1 || f.lacksPlan() {
			t.Errorf("pinned digest after awaitFirstPlan = %q; want %s", got, v1)
		}

		f = startFollower(t, never, t.TempDir())
		start := time.Now()
		for range 3 {
			f.awaitFirstPlan(t.Context(), time.Now())
		}
		if time.Since(start) != timing.FirstPlanWait {
			t.Errorf("three requests without a leader took %v; want %v", time.Since(start), timing.FirstPlanWait)
		}
	})
}

// A corrupt plan file is replaced after the first successful catalog read (P18).
func TestFollowerReplacesCorruptPlanFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{digest: v1}
		dir := t.TempDir()
		readAndSave := func() []byte {
			f := startFollower(t, l, dir)
			wantPin(t, f, v1, time.Millisecond)
			if err := f.save(); err != nil {
				t.Fatal(err)
			}
			raw, err := os.ReadFile(f.cfg.File)
			if err != nil {
				t.Fatal(err)
			}
			return raw
		}

		intact := readAndSave()
		damaged := bytes.Replace(intact, []byte("stable"), []byte("rtable"), 1)
		if err := os.WriteFile(filepath.Join(dir, "plan"), damaged, 0o600); err != nil {
			t.Fatal(err)
		}

		if got := readAndSave(); !bytes.Equal(got, intact) {
			t.Errorf("plan file after the first catalog read = %s; want %s", got, intact)
		}
	})
}
