package adminserver_test

import (
	"net/http"
	"testing"
	"testing/synctest"
	"time"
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
