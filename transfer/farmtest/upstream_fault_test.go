package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/opencontainers/go-digest"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// putFile adds data to the upstream as the blob d. The digest does not have to match.
func putFile(t *testing.T, f *testfarm.Farm, repo string, d oci.Digest, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o644); err != nil {
		t.Fatal(err)
	}
	if err := f.Hub.PutBlobFile(repo, digest.Digest(d.String()), path, int64(len(data))); err != nil {
		t.Fatal(err)
	}
}

func TestTruncatedDownloadResumes(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, at := range map[string]int64{
		"middle":   5*mib + 123,
		"near end": 10*mib - 84,
		"start":    0,
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				const size = 10 * mib
				d := testfarm.PutBlob(t, f, 100+uint64(at), size, "library/cut")
				f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: http.MethodGet,
					Ref:    d.String(),
					Do:     hub.CutAt,
					At:     at,
					Count:  1,
				})

				testfarm.PullAt(t, "library/cut", d, f.Nodes...)
				stats := f.Hub.Stats().Blobs[d.String()]
				if stats.Bytes != size {
					t.Errorf("upstream sent %d bytes; want %d", stats.Bytes, size)
				}
				if stats.Gets != 2 || at > 0 && stats.Ranges != 1 {
					t.Errorf("upstream stats = %+v; want 2 GETs, the second for the remaining bytes", stats)
				}
			})
		})
	}
}

// If the upstream does not support range requests, a truncated download restarts from the beginning.
func TestTruncatedDownloadRestartsWithoutRangeSupport(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size, at = 8 * mib, 5*mib + 123
		d := testfarm.PutBlob(t, f, 110, size, "library/cut")
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    d.String(),
			Do:     hub.CutAt,
			At:     at,
			Count:  1,
		})
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: d.String(), Do: hub.NoRange})

		testfarm.PullAt(t, "library/cut", d, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, d); got != size+at {
			t.Errorf("upstream sent %d bytes; want %d (the blob plus the truncated response)", got, size+at)
		}
	})
}

// If every download attempt is truncated, clients get either a 503 or an aborted response with a prefix of the blob.
func TestTruncatedDownloadAbortsResponse(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, at := range map[string]int64{"middle": 5*mib + 123, "near end": 6*mib - 84} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				const size = 6 * mib
				data := testfarm.RandomBytes(120+uint64(at), size)
				d := testfarm.PutBlob(t, f, 120+uint64(at), size, "library/broken")
				fault := f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: http.MethodGet,
					Ref:    d.String(),
					Do:     hub.CutAt,
					At:     at,
				})

				var pulls []func() error
				for _, n := range f.Nodes {
					pulls = append(pulls, func() error {
						r, body, err := n.Get("library/broken/blobs/" + d.String())
						switch {
						case r == nil:
							return fmt.Errorf("GET on %s: %w; want an HTTP response", n.ID(), err)
						case err == nil && r.StatusCode == http.StatusOK:
							return fmt.Errorf("GET on %s = 200 with a complete %d-byte body; want an aborted response",
								n.ID(), len(body))
						case r.StatusCode == http.StatusOK && !bytes.HasPrefix(data, body):
							return fmt.Errorf("GET on %s returned %d bytes of corrupt data; want a prefix of the blob",
								n.ID(), len(body))
						case r.StatusCode != http.StatusOK && r.StatusCode != http.StatusServiceUnavailable:
							return fmt.Errorf("GET on %s = %d; want 503 or an aborted 200 response",
								n.ID(), r.StatusCode)
						}
						return nil
					})
				}
				testfarm.Concurrently(t, pulls...)

				if err := f.Hub.ClearFault(fault); err != nil {
					t.Fatal(err)
				}
				f.Eventually("a successful pull after the upstream recovers", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/broken", d) == nil
				})
				testfarm.PullAt(t, "library/broken", d, f.Nodes...)
			})
		})
	}
}

func TestPullSurvivesTransientUpstreamErrors(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})

		for i, kind := range []hub.Kind{hub.Redirect, hub.Blob, hub.Token} {
			// Use a new repository each time, because a cached token would bypass the token service.
			repo := fmt.Sprintf("library/burst-%d", i)
			d := testfarm.PutBlob(t, f, 130+uint64(i), 2*mib, repo)
			fault := hub.Fault{
				Kind:   kind,
				Ref:    d.String(),
				Do:     hub.Status,
				Status: http.StatusInternalServerError,
				Count:  2,
			}
			if kind == hub.Token {
				fault.Ref = ""
			}
			f.Hub.MustFault(fault)

			before := f.Hub.Stats().Faulted
			testfarm.PullAt(t, repo, d, f.Nodes...)
			if got := f.Hub.Stats().Faulted - before; got != 2 {
				t.Errorf("upstream returned 500 for %d %s requests; want 2", got, kind)
			}
			if got := testfarm.UpstreamBytes(f, d); got != 2*mib {
				t.Errorf("upstream sent %d bytes after failed %s requests; want %d", got, kind, 2*mib)
			}
		}
	})
}

func TestPullRetriesExpiredRedirect(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 4 * mib
		d := testfarm.PutBlob(t, f, 140, size, "library/expired")
		f.Hub.MustFault(hub.Fault{Kind: hub.Redirect, Ref: d.String(), Do: hub.Expired, Count: 1})

		testfarm.PullAt(t, "library/expired", d, f.Nodes...)
		if got := f.Hub.Stats().Faulted; got != 1 {
			t.Errorf("upstream sent %d expired redirects; want 1", got)
		}
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

func TestCorruptUpstreamDataFailsPull(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		seed  uint64
		size  int
		fault hub.Fault
	}{
		"first piece":          {227, 5 * mib, hub.Fault{Do: hub.FlipAt, At: 100}},
		"middle piece":         {192, 5 * mib, hub.Fault{Do: hub.FlipAt, At: 2*mib + 5}},
		"last byte":            {213, 5 * mib, hub.Fault{Do: hub.FlipAt, At: 5*mib - 1}},
		"small blob":           {185, 2000, hub.Fault{Do: hub.FlipAt, At: 7}},
		"single-piece blob":    {213, 700 << 10, hub.Fault{Do: hub.FlipAt, At: 7}},
		"body too long":        {206, 3 * mib, hub.Fault{Do: hub.WrongLength, At: 10}},
		"body too short":       {213, 3 * mib, hub.Fault{Do: hub.WrongLength, At: -10}},
		"small blob too short": {262, 3000, hub.Fault{Do: hub.WrongLength, At: -10}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				d := testfarm.PutBlob(t, f, c.seed+uint64(c.size)+uint64(c.fault.At), c.size, "library/wrong")
				c.fault.Kind = hub.Blob
				c.fault.Ref = d.String()
				c.fault.Method = http.MethodGet
				fault := f.Hub.MustFault(c.fault)

				var pulls []func() error
				for _, n := range f.Nodes {
					pulls = append(pulls, func() error {
						r := n.Request(t.Context(), http.MethodGet, "library/wrong/blobs/"+d.String())
						if r.Status == http.StatusOK && r.Err == nil {
							t.Errorf("GET corrupt blob on %s = 200 with a complete %d-byte body; want an error",
								n.ID(), r.Size)
						}
						if r.Status != http.StatusOK &&
							r.Status != http.StatusBadGateway && r.Status != http.StatusServiceUnavailable {
							t.Errorf("GET on %s = %d %s, %v; want 502, 503 or a truncated body",
								n.ID(), r.Status, r.Body, r.Err)
						}
						return nil
					})
				}
				testfarm.Concurrently(t, pulls...)

				if err := f.Hub.ClearFault(fault); err != nil {
					t.Fatal(err)
				}
				f.Eventually("a successful pull after the upstream recovers", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/wrong", d) == nil
				})
				testfarm.PullAt(t, "library/wrong", d, f.Nodes...)
			})
		})
	}
}

func TestUpstreamTimeoutReturns503(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		d := testfarm.PutBlob(t, f, 160, 2*mib, "library/hang")
		testfarm.PutImage(t, f, 161, "library/hang", "latest", mib)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Redirect, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Repo: "library/hang", Do: hub.Hang})

		var requests []func() error
		for _, n := range f.Nodes {
			for _, c := range [][2]string{
				{http.MethodGet, "blobs/" + d.String()},
				{http.MethodHead, "blobs/" + d.String()},
				{http.MethodGet, "manifests/latest"},
				{http.MethodHead, "manifests/latest"},
				{http.MethodGet, "manifests/" + d.String()},
				{http.MethodGet, "tags/list"},
			} {
				requests = append(requests, func() error {
					r := n.Request(t.Context(), c[0], "library/hang/"+c[1])
					if r.Status != http.StatusServiceUnavailable || r.Took > 61*time.Second {
						t.Errorf("request %s %s on node %s = %d after %v (error: %v); want 503 within 61s",
							c[0], c[1], n.ID(), r.Status, r.Took, r.Err)
					}
					return nil
				})
			}
		}
		testfarm.Concurrently(t, requests...)
	})
}

// A pull recovers if the upstream stalls once during the response body. If it stalls on every attempt, the pull fails
// after one stall timeout and one request timeout.
func TestUpstreamStallDoesNotHangPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 6 * mib
		once := testfarm.PutBlob(t, f, 170, size, "library/stall")
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    once.String(),
			Do:     hub.HangAt,
			At:     2*mib + 9,
			Count:  1,
		})

		testfarm.PullAt(t, "library/stall", once, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, once); got > size+9 { // the successor downloads the incomplete piece again
			t.Errorf("upstream sent %d bytes; want at most %d", got, size+9)
		}

		always := testfarm.PutBlob(t, f, 171, size, "library/stall")
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: always.String(), Do: hub.HangAt, At: 2*mib + 9})

		requests := []func() error{func() error {
			const takeovers = "p2pd_transfer_takeover_fetches_total"
			time.Sleep(time.Second) // let a successor replace the node that stalled on the first blob
			before := f.Sum(takeovers)
			time.Sleep(time.Minute) // not long enough for the owner to time out
			if got := f.Sum(takeovers) - before; got > 0 {
				t.Errorf("other nodes took over the download %v times; want 0, as the upstream stalls for every node",
					got)
			}
			return nil
		}}

		for _, n := range f.Nodes {
			requests = append(requests, func() error {
				r := n.Request(t.Context(), http.MethodGet, "library/stall/blobs/"+always.String())
				if isComplete := r.Err == nil && r.Status == http.StatusOK; isComplete || r.Took > 90*time.Second {
					t.Errorf("GET stalled blob on %s = %d, %d bytes, error %v after %v; want a failure within 90s",
						n.ID(), r.Status, r.Size, r.Err, r.Took)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, requests...)
	})
}

// While the upstream returns 429, nodes serve cached tags and forward the 429 for other tags, both without waiting.
func TestUpstreamRateLimitDoesNotDelayManifestRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.TagTTL(1)})
		i := testfarm.PutImage(t, f, 180, "library/limit", "cached", mib)
		testfarm.PutImage(t, f, 181, "library/limit", "uncached", mib)
		r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/limit/manifests/cached", testfarm.AcceptAll...)
		if r.Status != http.StatusOK {
			t.Fatalf("GET manifest = %d %s; want 200", r.Status, r.Body)
		}

		const retryAfter = time.Minute // a node that waited to retry would take at least this long
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Manifest,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
			Wait:   retryAfter,
		})

		for _, n := range f.Nodes {
			start := time.Now()
			testfarm.WantStale(t, n, "library/limit/manifests/cached", i)
			if took := time.Since(start); took > retryAfter/2 {
				t.Errorf("GET cached tag on %s took %v; want at most 30s", n.ID(), took)
			}

			r := n.Request(t.Context(), http.MethodGet, "library/limit/manifests/uncached", testfarm.AcceptAll...)
			if r.Status != http.StatusTooManyRequests ||
				r.Header.Get("Retry-After") != "60" || r.Took > retryAfter/2 ||
				!strings.Contains(string(r.Body), "TOOMANYREQUESTS") {
				t.Errorf("GET uncached tag on %s = %d %s after %v, Retry-After %q; want 429 within 30s, Retry-After 60",
					n.ID(), r.Status, r.Body, r.Took, r.Header.Get("Retry-After"))
			}
		}
	})
}

// A node that starts while the upstream is unreachable serves cached content, and returns 503 for everything else.
func TestCacheIsServedIfUpstreamIsDownAtStartup(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: testfarm.TagTTL(1)})
		i := testfarm.PutImage(t, f, 190, "library/kept", "latest", 2*mib, 3000)
		testfarm.PutImage(t, f, 191, "library/kept", "other", mib)
		uncached := testfarm.PutBlob(t, f, 192, mib, "library/kept")

		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/kept", "latest"); err != nil {
				t.Fatal(err)
			}
			testfarm.AwaitBlobs(f, n, i)
			n.Stop()
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		for _, n := range f.Nodes {
			n.Start()
		}

		for _, n := range f.Nodes {
			if err := testfarm.PullImage(t.Context(), n, "library/kept", "latest"); err != nil {
				t.Errorf("pulling cached image by tag: %v", err)
			}
			if err := testfarm.PullImage(t.Context(), n, "library/kept", i.Digest.String()); err != nil {
				t.Errorf("pulling cached image by digest: %v", err)
			}
			testfarm.WantStale(t, n, "library/kept/manifests/latest", i)

			for _, path := range []string{
				"manifests/other", "manifests/" + uncached.String(), "blobs/" + uncached.String(), "tags/list",
				"referrers/" + uncached.String(),
			} {
				r := n.Request(t.Context(), http.MethodGet, "library/kept/"+path)
				if r.Status != http.StatusServiceUnavailable || r.Took > 61*time.Second {
					t.Errorf("GET %s on %s = %d %s after %v; want 503 within 61s",
						path, n.ID(), r.Status, r.Body, r.Took)
				}
			}
		}

		if err := f.Hub.ClearFault(""); err != nil {
			t.Fatal(err)
		}
		f.Eventually("a successful pull after the upstream recovers", func() bool {
			return f.Nodes[0].Pull(t.Context(), "library/kept", uncached) == nil
		})
	})
}
