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
	stable       = oci.Image{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "team/web"}, Tag: "stable"}
	v1, v2, none = oci.FromBytes(oci.SHA256, []byte("1")), oci.FromBytes(oci.SHA256, []byte("2")), oci.Digest{}
)

// A fakeLeader has one pin or none. It is a millisecond away.
type fakeLeader struct {
	mu       sync.Mutex
	digest   oci.Digest
	until    time.Time
	failsIn  time.Duration // not 0: reads fail after this time
	requests int
}

func (l *fakeLeader) set(d oci.Digest, failsIn time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.digest = d
	l.failsIn = failsIn
}

func (l *fakeLeader) read(ctx context.Context, _ []byte) (catalog.Plan, error) {
	l.mu.Lock()
	p, failsIn := catalog.Plan{Hash: []byte("of " + l.digest.String())}, l.failsIn
	if l.requests++; l.digest != none {
		p.Pins = []catalog.Pin{{Name: stable.String(), Digest: l.digest, Until: l.until}}
	}
	l.mu.Unlock()
	if _ = sleep.For(ctx, max(failsIn, time.Millisecond)); failsIn > 0 {
		return catalog.Plan{}, catalog.ErrNoQuorum
	}
	return p, nil
}

// follow starts a follower of l with its file in dir.
func follow(t *testing.T, l *fakeLeader, dir string) *follower {
	cfg := Default()
	cfg.File = filepath.Join(dir, "plan")
	f := newFollower(cfg, l.read)
	go f.run(t.Context(), func(_, _ *imagePlan) {})
	return f
}

// wantPin fails the test unless a request for the tag gets this digest within the limit.
func wantPin(t *testing.T, f *follower, want oci.Digest, limit time.Duration) {
	t.Helper()
	began := time.Now()
	got, ok := f.pinned(t.Context(), stable, began)
	if took := time.Since(began); ok != (want != none) || ok && got != want || took > limit {
		t.Errorf("pinned = %s, %v after %v; want %q within %v", got, ok, took, want, limit)
	}
}

func TestAPinThatMovesCountsForTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{digest: v1}
		f := follow(t, l, t.TempDir())
		go f.since(t.Context(), time.Now())
		time.Sleep(time.Millisecond / 2) // that read has the old digest, and has not ended
		l.set(v2, 0)
		f.since(t.Context(), time.Now().Add(-time.Second))
		for _, d := range []oci.Digest{v2, v1, none} {
			l.set(d, 0)
			wantPin(t, f, d, 2*time.Millisecond)
		}
	})
}

// The leader reads its own catalog, which can take less than a tick of the clock.
func TestAFreshReadHasTheChangeBeforeItEvenIfNoTimeHasPassed(t *testing.T) {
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
				t.Errorf("fresh returned plan %v; want %v", got, want)
			}
		}
	})
}

func TestTagsWithoutAPinCostOneReadASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{}
		f := follow(t, l, t.TempDir())
		for range 900 {
			wantPin(t, f, none, time.Millisecond)
			time.Sleep(10 * time.Millisecond)
		}
		if l.requests > 10 {
			t.Errorf("900 requests in 9 s cost %d reads; want at most 10", l.requests)
		}
		l.set(v1, 0) // nobody tells the follower
		time.Sleep(planTTL)
		wantPin(t, f, v1, time.Millisecond)
	})
}

func TestAPinHoldsWithoutTheFarmAndOverARestartUntilItEnds(t *testing.T) {
	for _, failsIn := range []time.Duration{time.Millisecond, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			l, dir := &fakeLeader{digest: v1, until: time.Now().Add(time.Hour)}, t.TempDir()
			f := follow(t, l, dir)
			wantPin(t, f, v1, time.Millisecond)
			if err := f.save(); err != nil {
				t.Fatal(err)
			}
			l.set(v2, failsIn)
			wantPin(t, f, v1, 2*time.Second)
			f = follow(t, l, dir)
			wantPin(t, f, v1, 2*time.Second)
			time.Sleep(time.Hour)
			wantPin(t, f, none, 2*time.Second)
		})
	}
}

func TestAHostWhoseClockIsAheadFollowsThePinsOfTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		wantPin(t, follow(t, &fakeLeader{digest: v1, until: time.Now().Add(-time.Hour)}, t.TempDir()), v1,
			time.Millisecond)
	})
}

func TestAnOutageDelaysOtherTagsOnlyAtItsStartAndItsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &fakeLeader{}
		f := follow(t, l, t.TempDir())
		wantPin(t, f, none, time.Millisecond)
		time.Sleep(time.Minute)
		l.set(v1, 8500*time.Millisecond) // ends between two requests: one just after it would wait for readRetryDelay
		wantPin(t, f, none, 2*time.Second)
		l.set(v1, time.Millisecond)
		for range 30 {
			wantPin(t, f, none, time.Millisecond)
			time.Sleep(time.Second)
		}
		time.Sleep(time.Second)
		l.set(v1, 0) // the farm is back, and gossip has not noticed
		wantPin(t, f, v1, time.Millisecond)

		l.set(v1, time.Millisecond)
		f = follow(t, l, t.TempDir())
		time.Sleep(time.Minute)
		f.restartGrace()
		time.AfterFunc(time.Second, func() { l.set(v1, 0) })
		wantPin(t, f, v1, time.Second+2*readRetryDelay)
	})
}

// P7.
func TestANewNodeWaitsLongerForItsFirstPlanButOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late, never := &fakeLeader{digest: v1, failsIn: time.Millisecond}, &fakeLeader{failsIn: time.Millisecond}
		f := follow(t, late, t.TempDir())
		time.AfterFunc(timing.FirstPlanWait-time.Second, func() { late.set(v1, 0) })
		f.awaitFirstPlan(t.Context(), time.Now())
		if got := f.latest().plan.Pins[stable].Name.Digest; got != v1 || f.lacksPlan() {
			t.Errorf("after the wait the pin is %q; want %s", got, v1)
		}
		f, start := follow(t, never, t.TempDir()), time.Now()
		for range 3 {
			f.awaitFirstPlan(t.Context(), time.Now())
		}
		if time.Since(start) != timing.FirstPlanWait {
			t.Errorf("three requests without a leader took %v; want %v", time.Since(start), timing.FirstPlanWait)
		}
	})
}

// P18.
func TestTheFirstReadReplacesADamagedPlanFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, dir := &fakeLeader{digest: v1}, t.TempDir()
		readAndSave := func() []byte {
			f := follow(t, l, dir)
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
			t.Errorf("the file after the first read = %s; want %s", got, intact)
		}
	})
}
