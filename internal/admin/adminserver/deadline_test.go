package adminserver_test

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func TestDeadlineRejectsLateChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for deadline, want := range map[string]int{
			time.Now().Add(time.Second).Format(time.RFC3339):  http.StatusOK,
			time.Now().Add(-time.Second).Format(time.RFC3339): http.StatusRequestTimeout,
			"soon": http.StatusBadRequest,
		} {
			f := newCatalogFarm()
			w := get(socketHandler(f), "/v1/gc", func(r *http.Request) {
				r.Method = http.MethodPost
				r.Header.Set("Pullonce-Deadline", deadline)
			})

			if hasRun := len(f.calls) > 0; w.Code != want || hasRun != (want == http.StatusOK) {
				t.Errorf("POST with deadline %s = %d, with changes %q; want %d, and a change only with 200",
					deadline, w.Code, f.calls, want)
			}
		}
	})
}

func postWithin(limit time.Duration) func(*http.Request) {
	return func(r *http.Request) {
		r.Method = http.MethodPost
		r.Header.Set("Pullonce-Deadline", time.Now().Add(limit).Format(time.RFC3339))
	}
}

func TestDeadlineRejectsLateImport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := get(socketHandler(newCatalogFarm()), "/v1/images/import", postWithin(-time.Second))
		wantError(t, "late import", w, http.StatusRequestTimeout, "too_late")
	})
}

// suspendedHost is a farm in which the host to drain handles no request until it resumes. It then handles even those
// requests that were cancelled in the meantime, because they are already in its socket.
type suspendedHost struct {
	*catalogFarm
	resumesAt time.Time
}

func (f suspendedHost) DrainProgress(ctx context.Context, _ string) (adminapi.Drain, error) {
	select {
	case <-time.After(time.Until(f.resumesAt)):
		return adminapi.Drain{}, nil
	case <-ctx.Done():
		return adminapi.Drain{}, ctx.Err()
	}
}

func (f suspendedHost) DrainNode(ctx context.Context, id string, _ bool) (adminapi.Drain, error) {
	f.calls = append(f.calls, "drain")
	return f.DrainProgress(ctx, id)
}

func TestDeadlineCoversDrainOfSuspendedHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for suspension, want := range map[time.Duration]int{
			time.Second: http.StatusOK,
			time.Minute: http.StatusRequestTimeout,
		} {
			f := suspendedHost{newCatalogFarm(), time.Now().Add(suspension)}
			w := get(socketHandler(f), "/v1/nodes/drain", postWithin(5*time.Second))

			if hasRun := len(f.calls) > 0; w.Code != want || hasRun != (want == http.StatusOK) {
				t.Errorf("drain after a suspension of %v = %d, changes %q; want %d, and a change only with 200",
					suspension, w.Code, f.calls, want)
			}
		}
	})
}
