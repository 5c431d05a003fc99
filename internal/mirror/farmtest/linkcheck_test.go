package farmtest

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A node retries a rate-limited HEAD request for a layer, so that a brief limit does not fail the pull (P16). It
// retries at most three times and respects Retry-After (P17).
func TestLayerLookupRetriedAfterRateLimit(t *testing.T) {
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

// If HEAD requests for a public layer stay rate limited, the node gives up after its anonymous retries. It must not
// repeat them with the client's credentials (P17).
func TestLayerLookupNotRetriedWithCredentialsIfPublic(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		t := m.T
		r := putRelease(t, m.Farm, testfarm.AppRepo, testfarm.BytesOwnedBy(m.Farm, m.Agent, 1, kB))
		token := testfarm.BearerOf(t, m.Farm, "bob", r.repo)
		testfarm.GetManifest(t, m.Agent, r.repo+"/manifests/latest")
		m.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodHead,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
		})

		got := m.Agent.Request(t.Context(), http.MethodGet, r.repo+"/blobs/"+r.blobs[1].Digest.String(), token...)
		if got.Status != http.StatusTooManyRequests || got.Took >= 2*time.Second {
			t.Errorf("GET of a rate-limited layer = %d after %v; want 429 in less than 2s", got.Status, got.Took)
		}
	})
}
