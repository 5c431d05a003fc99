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

func TestAnUpstreamThatCutsInTheMiddleIsResumedByRange(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, at := range map[string]int64{
		"in the middle":           5*mib + 123,
		"84 bytes before the end": 10*mib - 84,
		"before the first byte":   0,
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
					t.Errorf("upstream sent %d bytes; want %d, no byte twice", stats.Bytes, size)
				}
				if stats.Gets != 2 || at > 0 && stats.Ranges != 1 {
					t.Errorf("upstream saw %+v; want one GET that was cut and one for the rest", stats)
				}
			})
		})
	}
}

func TestAnUpstreamThatCutsAndKnowsNoRangesIsReadAnew(t *testing.T) {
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
		if got := testfarm.UpstreamBytes(f, d); got > size+at {
			t.Errorf("upstream sent %d bytes; want at most %d, the blob and what was cut", got, size+at)
		}
	})
}

func TestWhatCannotBeResumedEndsWithoutAByteTooMuch(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, at := range map[string]int64{"in the middle": 5*mib + 123, "84 bytes before the end": 6*mib - 84} {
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
							return fmt.Errorf("GET at %s: %w; want an answer", n.ID(), err)
						case err == nil && r.StatusCode == http.StatusOK:
							return fmt.Errorf("GET at %s = 200 with %d bytes and a clean end; want it cut off",
								n.ID(), len(body))
						case r.StatusCode == http.StatusOK && !bytes.HasPrefix(data, body):
							return fmt.Errorf("GET at %s gave %d bytes that are not the blob's first",
								n.ID(), len(body))
						case r.StatusCode != http.StatusOK && r.StatusCode != http.StatusServiceUnavailable:
							return fmt.Errorf("GET at %s = %d; want 503 when nothing was sent yet",
								n.ID(), r.StatusCode)
						}
						return nil
					})
				}
				testfarm.Concurrently(t, pulls...)
				if err := f.Hub.ClearFault(fault); err != nil {
					t.Fatal(err)
				}
				f.Eventually("a pull once the upstream is well", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/broken", d) == nil
				})
				testfarm.PullAt(t, "library/broken", d, f.Nodes...)
			})
		})
	}
}

func TestABurstOfErrorsIsNoFailedPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		for i, kind := range []hub.Kind{hub.Redirect, hub.Blob, hub.Token} {
			d := testfarm.PutBlob(t, f, 130+uint64(i), 2*mib, "library/burst")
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
			testfarm.PullAt(t, "library/burst", d, f.Nodes...)
			if got := testfarm.UpstreamBytes(f, d); got != 2*mib {
				t.Errorf("upstream sent %d bytes after errors at %s; want the blob once", got, kind)
			}
		}
	})
}

func TestAnExpiredRedirectIsAskedForAnew(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 4 * mib
		d := testfarm.PutBlob(t, f, 140, size, "library/expired")
		f.Hub.MustFault(hub.Fault{Kind: hub.Redirect, Ref: d.String(), Do: hub.Expired, Count: 1})
		testfarm.PullAt(t, "library/expired", d, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}

func TestWrongBytesFromUpstreamReachNoClientWhole(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		size  int
		fault hub.Fault
	}{
		"first piece":      {5 * mib, hub.Fault{Do: hub.FlipAt, At: 100}},
		"middle":           {5 * mib, hub.Fault{Do: hub.FlipAt, At: 2*mib + 5}},
		"last byte":        {5 * mib, hub.Fault{Do: hub.FlipAt, At: 5*mib - 1}},
		"small":            {2000, hub.Fault{Do: hub.FlipAt, At: 7}},
		"one piece":        {700 << 10, hub.Fault{Do: hub.FlipAt, At: 7}},
		"too long":         {3 * mib, hub.Fault{Do: hub.WrongLength, At: 10}},
		"too short":        {3 * mib, hub.Fault{Do: hub.WrongLength, At: -10}},
		"small, too short": {3000, hub.Fault{Do: hub.WrongLength, At: -10}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3})
				d := testfarm.PutBlob(t, f, 150+uint64(len(name)*7)+uint64(c.size)+uint64(c.fault.At), c.size,
					"library/wrong")
				c.fault.Kind = hub.Blob
				c.fault.Ref = d.String()
				c.fault.Method = http.MethodGet
				fault := f.Hub.MustFault(c.fault)
				var pulls []func() error
				for _, n := range f.Nodes {
					pulls = append(pulls, func() error {
						r := n.Request(t.Context(), http.MethodGet, "library/wrong/blobs/"+d.String())
						if r.Status == http.StatusOK && r.Err == nil {
							t.Errorf("GET at %s = 200 with %d bytes and a clean end although the upstream lied",
								n.ID(), r.Size)
						}
						if r.Status == 0 ||
							r.Status == http.StatusNotFound || r.Status == http.StatusInternalServerError {
							t.Errorf("GET at %s = %d %s, %v; want 502, 503 or a cut body",
								n.ID(), r.Status, r.Body, r.Err)
						}
						return nil
					})
				}
				testfarm.Concurrently(t, pulls...)
				if err := f.Hub.ClearFault(fault); err != nil {
					t.Fatal(err)
				}
				f.Eventually("a pull once the upstream is well", func() bool {
					return f.Nodes[0].Pull(t.Context(), "library/wrong", d) == nil
				})
				testfarm.PullAt(t, "library/wrong", d, f.Nodes...)
			})
		})
	}
}

func TestAnUpstreamThatHangsIsAnsweredForInTime(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		d := testfarm.PutBlob(t, f, 160, 2*mib, "library/hang")
		testfarm.PutImage(t, f, 161, "library/hang", "latest", mib)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Redirect, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Repo: "library/hang", Do: hub.Hang})
		f.Hub.MustFault(hub.Fault{Kind: hub.Tags, Repo: "library/hang", Do: hub.Hang})
		var asks []func() error
		for _, n := range f.Nodes {
			for _, c := range [][2]string{
				{http.MethodGet, "blobs/" + d.String()},
				{http.MethodHead, "blobs/" + d.String()},
				{http.MethodGet, "manifests/latest"},
				{http.MethodHead, "manifests/latest"},
				{http.MethodGet, "manifests/" + d.String()},
				{http.MethodGet, "tags/list"},
			} {
				asks = append(asks, func() error {
					r := n.Request(t.Context(), c[0], "library/hang/"+c[1])
					if r.Status != http.StatusServiceUnavailable || r.Took > 61*time.Second {
						t.Errorf("%s %s at %s = %d after %v, %v; want 503 after the upstream's timeout of a minute",
							c[0], c[1], n.ID(), r.Status, r.Took, r.Err)
					}
					return nil
				})
			}
		}
		testfarm.Concurrently(t, asks...)
	})
}

func TestAnUpstreamThatHangsInTheBodyDoesNotHangThePull(t *testing.T) {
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
		if got := testfarm.UpstreamBytes(f, once); got > size+9 { // the successor reads the incomplete piece again
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
		always := testfarm.PutBlob(t, f, 171, size, "library/stall")
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: always.String(), Do: hub.HangAt, At: 2*mib + 9})
		asks := []func() error{func() error {
			const takeovers = "p2pd_transfer_takeover_fetches_total"
			time.Sleep(time.Second) // a successor stands in for the node that has hung above
			before := f.Sum(takeovers)
			time.Sleep(time.Minute) // the owner has not given up yet
			if got := f.Sum(takeovers) - before; got > 0 {
				t.Errorf("%v nodes took over, although each got only 9 bytes; want none", got)
			}
			return nil
		}}
		for _, n := range f.Nodes {
			asks = append(asks, func() error {
				r := n.Request(t.Context(), http.MethodGet, "library/stall/blobs/"+always.String())
				if isComplete := r.Err == nil && r.Status == http.StatusOK; isComplete || r.Took > 90*time.Second {
					t.Errorf("GET at %s = %d, %d bytes, %v after %v; want it cut off after one stall and one timeout "+
						"of the upstream", n.ID(), r.Status, r.Size, r.Err, r.Took)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, asks...)
	})
}

func TestAnUpstreamAtItsLimit(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.TagTTL(1)})
		i := testfarm.PutImage(t, f, 180, "library/limit", "cached", mib)
		testfarm.PutImage(t, f, 181, "library/limit", "uncached", mib)
		if r := f.Nodes[0].Request(t.Context(), http.MethodGet, "library/limit/manifests/cached",
			testfarm.AcceptAll...); r.Status != http.StatusOK {
			t.Fatalf("GET = %d %s", r.Status, r.Body)
		}
		const waitOfLimit = time.Minute // a node that waits for the upstream takes at least that long
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Manifest,
			Do:     hub.Status,
			Status: http.StatusTooManyRequests,
			Wait:   waitOfLimit,
		})
		for _, n := range f.Nodes {
			start := time.Now()
			testfarm.WantStale(t, n, "library/limit/manifests/cached", i)
			if took := time.Since(start); took > waitOfLimit/2 {
				t.Errorf("GET of a cached tag at %s took %v; want it at once", n.ID(), took)
			}
			r := n.Request(t.Context(), http.MethodGet, "library/limit/manifests/uncached", testfarm.AcceptAll...)
			if r.Status != http.StatusTooManyRequests ||
				r.Header.Get("Retry-After") != "60" || r.Took > waitOfLimit/2 ||
				!strings.Contains(string(r.Body), "TOOMANYREQUESTS") {
				t.Errorf("GET of an uncached tag at %s = %d %s after %v, Retry-After %q; "+
					"want 429 with Retry-After 60 at once", n.ID(), r.Status, r.Body, r.Took,
					r.Header.Get("Retry-After"))
			}
		}
	})
}

func TestANodeStartsWithoutItsUpstreamAndServesWhatItHas(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: testfarm.TagTTL(1)})
		i := testfarm.PutImage(t, f, 190, "library/kept", "latest", 2*mib, 3000)
		testfarm.PutImage(t, f, 191, "library/kept", "other", mib)
		lacking := testfarm.PutBlob(t, f, 192, mib, "library/kept")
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
				t.Errorf("cached image by tag: %v", err)
			}
			if err := testfarm.PullImage(t.Context(), n, "library/kept", i.Digest.String()); err != nil {
				t.Errorf("cached image by digest: %v", err)
			}
			testfarm.WantStale(t, n, "library/kept/manifests/latest", i)
			for _, path := range []string{
				"manifests/other", "manifests/" + lacking.String(), "blobs/" + lacking.String(), "tags/list",
				"referrers/" + lacking.String(),
			} {
				if r := n.Request(t.Context(), http.MethodGet,
					"library/kept/"+path); r.Status != http.StatusServiceUnavailable || r.Took > 61*time.Second {
					t.Errorf("GET %s at %s = %d %s after %v; want 503", path, n.ID(), r.Status, r.Body, r.Took)
				}
			}
		}
		if err := f.Hub.ClearFault(""); err != nil {
			t.Fatal(err)
		}
		f.Eventually("a pull once the upstream is back", func() bool {
			return f.Nodes[0].Pull(t.Context(), "library/kept", lacking) == nil
		})
	})
}
