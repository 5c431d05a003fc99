package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A brief rate limit must not fail a layer (P16), and the retries are limited and respect Retry-After (P17).
func TestLinkCheckRetriesAfterRateLimit(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1})
		m.Push("latest", "first")

		for i, tc := range []struct {
			user       string // if empty, the repository is public
			rejections int
			retryAfter time.Duration
			wantStatus int
			wantTime   time.Duration
		}{
			{"", 3, 0, http.StatusOK, 1500 * time.Millisecond},
			{"", 4, 0, http.StatusTooManyRequests, 1500 * time.Millisecond},
			{"", 1, 3 * time.Second, http.StatusOK, 3 * time.Second},
			{"", 1, time.Minute, http.StatusTooManyRequests, 0},
			{"alice", 3, 0, http.StatusOK, 1500 * time.Millisecond},
		} {
			m.Hub.SetPublic(testfarm.SecretRepo)
			if tc.user != "" {
				m.restrict(tc.user)
				m.Want(http.StatusOK, tc.user, testfarm.MirrorTag, m.Server)
			}
			fault := m.Hub.MustFault(hub.Fault{
				Kind:   hub.Blob,
				Method: http.MethodHead,
				Count:  tc.rejections,
				Do:     hub.Status,
				Status: http.StatusTooManyRequests,
				Wait:   tc.retryAfter,
			})

			got := m.Get(m.Server, tc.user, m.PushBlob(fmt.Sprint("layer ", i)))
			if got.Status != tc.wantStatus || got.Took.Truncate(500*time.Millisecond) != tc.wantTime {
				t.Errorf("GET as %q with %d rejections and Retry-After %v = %d after %v; want %d after %v",
					tc.user, tc.rejections, tc.retryAfter, got.Status, got.Took, tc.wantStatus, tc.wantTime)
			}

			testfarm.NoError(t, m.Hub.ClearFault(fault))
		}
	})
}
