package farmtest

import (
	"context"
	"errors"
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
			repo := fmt.Sprint("team/app", i) // failed retries affect later requests for the same repository
			putRelease(t, m.Farm, repo, []byte("listed"))
			var token []string
			if tc.user != "" {
				m.Hub.SetReaders(repo, tc.user)
				token = testfarm.BearerOf(t, m.Farm, tc.user, repo)
				got := testfarm.StatusOf(t, m.Server, http.MethodGet, repo+"/manifests/latest", token...)
				if got != http.StatusOK {
					t.Fatalf("GET of the tag as %s = %d; want 200", tc.user, got)
				}
			}
			fault := m.Hub.MustFault(hub.Fault{
				Kind:   hub.Blob,
				Method: http.MethodHead,
				Count:  tc.rejections,
				Do:     hub.Status,
				Status: http.StatusTooManyRequests,
				Wait:   tc.retryAfter,
			})

			layer := testfarm.PutBlob(t, m.Farm, uint64(i), kB, repo)
			got := m.Server.Request(t.Context(), http.MethodGet, repo+"/blobs/"+layer.String(), token...)
			if got.Status != tc.wantStatus || got.Took.Truncate(500*time.Millisecond) != tc.wantTime {
				t.Errorf("GET as %q with %d rejections and Retry-After %v = %d after %v; want %d after %v",
					tc.user, tc.rejections, tc.retryAfter, got.Status, got.Took, tc.wantStatus, tc.wantTime)
			}

			testfarm.NoError(t, m.Hub.ClearFault(fault))
		}
	})
}

// Once the retries for one layer have failed, a node rejects the repository's other layers immediately, so that the
// engine can fall back to the upstream (P16). The retries resume after a minute, and other repositories keep them.
func TestLayerLookupRetriesPauseUnderLastingLimit(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		t := m.T
		var seed uint64
		get := func(repo string, want int) time.Duration {
			t.Helper()
			seed++
			layer := testfarm.PutBlob(t, m.Farm, seed, kB, repo)
			got := m.Agent.Request(t.Context(), http.MethodGet, repo+"/blobs/"+layer.String())
			if got.Status != want {
				t.Errorf("GET of layer %d in %s = %d; want %d", seed, repo, got.Status, want)
			}
			return got.Took
		}
		limit := func(repo string, count int) string {
			return m.Hub.MustFault(hub.Fault{
				Kind:   hub.Blob,
				Method: http.MethodHead,
				Repo:   repo,
				Count:  count,
				Do:     hub.Status,
				Status: http.StatusTooManyRequests,
			})
		}

		lasting := limit(testfarm.AppRepo, 0)
		var total time.Duration
		for range 15 {
			total += get(testfarm.AppRepo, http.StatusTooManyRequests)
		}
		testfarm.WantWithin(t, "rejecting 15 layers", total, 2*time.Second)

		limit(testfarm.OpenRepo, 3)
		get(testfarm.OpenRepo, http.StatusOK)

		time.Sleep(50 * time.Second)
		took := get(testfarm.AppRepo, http.StatusTooManyRequests)
		testfarm.WantWithin(t, "rejecting a layer near the end of the pause", took, 100*time.Millisecond)

		time.Sleep(10 * time.Second)
		testfarm.NoError(t, m.Hub.ClearFault(lasting))
		limit(testfarm.AppRepo, 3)
		get(testfarm.AppRepo, http.StatusOK)
	})
}

// A client that disconnects while a node waits to retry must not suspend the retries for other clients (P16).
func TestLayerLookupRetriesSurviveCancellation(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		layer := m.PushBlob("layer")
		m.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodHead,
			Count:  4,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
		})

		ctx, cancel := context.WithTimeout(m.T.Context(), 750*time.Millisecond)
		defer cancel()
		got := m.Server.Request(ctx, http.MethodGet, testfarm.SecretRepo+"/"+layer)
		if !errors.Is(got.Err, context.DeadlineExceeded) {
			m.T.Fatalf("GET during the rate limit = %d, %v; want a timeout", got.Status, got.Err)
		}

		time.Sleep(time.Second)
		m.Want(http.StatusOK, "", layer, m.Server)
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

// Upstreams limit anonymous and authenticated requests separately, so an anonymous client must not be able to suspend
// the retries for clients with credentials (P16).
func TestLayerLookupRetriesSurviveAnonymousLimit(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		_, objects := m.putSpreadImage(1)
		token := "Bearer " + m.token("alice")

		limit := m.Hub.MustFault(hub.Fault{Anonymous: true, Do: hub.Status, Status: http.StatusTooManyRequests})
		m.Get(m.Server, "", objects[2])
		m.wantFaulted()
		testfarm.NoError(m.T, m.Hub.ClearFault(limit))
		time.Sleep(20 * time.Second)

		m.wantWithToken(http.StatusOK, token, objects[0], m.Server)
		m.Hub.Reset()
		m.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodHead,
			Count:  1,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
		})
		m.wantWithToken(http.StatusOK, token, objects[1], m.Server)
		m.wantFaulted()
	})
}
