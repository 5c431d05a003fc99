package mirror

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/transfer"
)

// Concurrent callers share one request, which continues for the remaining callers if one of them times out.
func TestSharedRequestSurvivesCallerTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sharedRequests{timeout: time.Minute}
		calls := 0
		request := func(context.Context) (string, error) {
			calls++
			time.Sleep(time.Second)
			return "answer", nil
		}

		impatient, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		var callers sync.WaitGroup
		for _, c := range []struct {
			ctx  context.Context
			want error
		}{{impatient, context.DeadlineExceeded}, {t.Context(), nil}, {t.Context(), nil}} {
			callers.Go(func() {
				if _, err := share(c.ctx, s, "key", request); !errors.Is(err, c.want) {
					t.Errorf("caller of a shared request got error %v; want %v", err, c.want)
				}
			})
		}

		callers.Wait()
		if calls != 1 {
			t.Errorf("3 concurrent callers made %d requests; want 1", calls)
		}

		if v, err := share(t.Context(), s, "key", request); v != "answer" || err != nil || calls != 2 {
			t.Errorf(`later caller got %v, %v after %d requests in total; want "answer" from a second request`,
				v, err, calls)
		}
	})
}

func TestSharedRequestTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sharedRequests{timeout: time.Minute}
		start := time.Now()
		_, err := share(t.Context(), s, "key", func(ctx context.Context) (int, error) {
			<-ctx.Done()
			return 0, ctx.Err()
		})
		if !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != time.Minute {
			t.Errorf("hanging shared request returned %v after %v; want DeadlineExceeded after 1m",
				err, time.Since(start))
		}
	})
}

// Stopping cancels all shared requests and waits for them to return, even if no caller is waiting for the result.
func TestSharedRequestsFinishBeforeStopReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sharedRequests{timeout: time.Hour}
		var running atomic.Int64
		for _, key := range []string{"one", "two"} {
			_, err := s.join(t.Context(), key, func(ctx context.Context) (any, error) {
				running.Add(1)
				<-ctx.Done()
				time.Sleep(time.Second)
				running.Add(-1)
				return 0, ctx.Err()
			})
			if err != nil {
				t.Fatal(err)
			}
		}

		synctest.Wait()
		if running.Load() != 2 {
			t.Fatalf("%d requests are running; want 2", running.Load())
		}

		start := time.Now()
		s.stop()
		if took := time.Since(start); took != time.Second {
			t.Errorf("stop() took %v; want 1s, the time that a cancelled request takes to return", took)
		}
		if running.Load() != 0 {
			t.Errorf("%d requests are running after stop; want none", running.Load())
		}

		if _, err := share[int](t.Context(), s, "three", nil); !errors.Is(err, transfer.ErrStopped) {
			t.Errorf("starting a shared request after stop() returned %v; want %v", err, transfer.ErrStopped)
		}
		s.stop() // calling stop again must be safe
	})
}
