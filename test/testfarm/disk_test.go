package testfarm_test

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// fullDisk makes a node take its disk for one with less free space than it must leave to others. The cache may still have
// floor bytes.
func fullDisk(floor int64) func(int, *node.Config) {
	return func(_ int, c *node.Config) { c.Store.MinFreeBytes, c.Store.Floor = 1<<60, floor }
}

// pullTogether pulls a blob of library/app through all nodes. The upstream pauses until each client has its first byte.
func pullTogether(t *testing.T, f *testfarm.Farm, d oci.Digest) {
	t.Helper()
	halted := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: d.String(), Do: hub.HangAt, At: 4 * mib})
	steps := []func() error{func() error { return f.Hub.ClearFault(halted) }}
	for _, n := range f.Nodes {
		r := open(t, n, "library/app", d)
		r.read(t, 1)
		steps = append(steps, func() error {
			_, err := io.Copy(io.Discard, r.body)
			if r.digest() != d.String() {
				t.Errorf("a client of %s got %s; want %s", n.ID(), r.digest(), d)
			}
			return err
		})
	}
	atOnce(t, steps...)
}

// P1.
func TestHostsWithFullDisksShareWhatTheyPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: fullDisk(128 * mib)})
		const size = 40 * mib
		later, together := put(t, f, 1, size, "library/app"), put(t, f, 2, size, "library/app")
		for _, n := range f.Nodes {
			pullAt(t, "library/app", later, n)
		}
		pullAt(t, "library/app", together, f.Nodes...)
		if a, b := crossed(f, later), crossed(f, together); a != size || b != size {
			t.Errorf("upstream sent %d bytes to hosts that pull one after the other and %d to those that pull together; want %d", a, b, size)
		}
	})
}

func TestALayerLargerThanTheCacheCrossesOnceForHostsThatPullTogether(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Store.MaxBytes, c.Store.Floor = 8*mib, 16*mib
		}})
		const size = 40 * mib
		small, d := put(t, f, 2, mib, "library/app"), put(t, f, 1, size, "library/app")
		pullAt(t, "library/app", small, f.Nodes...)
		pullTogether(t, f, d)
		if got := crossed(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
		for _, n := range f.Nodes {
			f.Eventually("a cache with only the small layer", func() bool { return n.MustStatus().Store.Bytes == mib })
		}
		const want = "the cache is too small: a layer of 40 MiB cannot stay in 8 MiB"
		if s, _ := statusAt(t, f.Nodes[0], ""); !strings.Contains(fmt.Sprint(s.Warnings), want) {
			t.Errorf("warnings = %v; want %q", s.Warnings, want)
		}
		pullAt(t, "library/app", d, f.Nodes[0]) // the upstream sends it again
	})
}

func TestHostsThatCanStoreNothingShareWhatTheyPullTogether(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: fullDisk(0)})
		const size = 60 * mib
		for seed := range testsize.Pick[uint64](1, 3) {
			d := put(t, f, seed, size, "library/app")
			slow(f, d, 30*mib)
			pullTogether(t, f, d)
			if got := crossed(f, d); got != size {
				t.Errorf("upstream sent %d bytes; want %d", got, size)
			}
		}
	})
}

func TestAHostThatComesLaterPullsThroughHostsThatCanStoreNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: fullDisk(0)})
		const size = 60 * mib
		for first := range testsize.Pick(1, len(f.Nodes)) {
			d := put(t, f, uint64(first), size, "library/app")
			slow(f, d, 30*mib)
			var pulls []func() error
			for k := range f.Nodes {
				pulls = append(pulls, func() error {
					f.Eventually("the pull before", func() bool { return crossed(f, d) >= int64(k)*size/2 })
					return f.Nodes[(first+k)%3].Pull(t.Context(), "library/app", d)
				})
			}
			atOnce(t, pulls...)
			if got := crossed(f, d); got > 3*size {
				t.Errorf("upstream sent %d bytes to 3 hosts; want at most what each would read alone, %d", got, 3*size)
			}
			for _, n := range f.Nodes { // one after the other
				pullAt(t, "library/app", d, n)
			}
			if got := crossed(f, d); got > 6*size {
				t.Errorf("upstream sent %d bytes for 6 pulls; want at most %d", got, 6*size)
			}
		}
	})
}

func TestImagesPassThroughHostsThatCanStoreNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: fullDisk(0)})
		i := image(t, f, 1, "library/app", "latest", 24*mib, 24*mib, 24*mib, 24*mib, 24*mib, 24*mib, 24*mib, 24*mib)
		for _, b := range i.Blobs() {
			slow(f, oci.MustDigest(b.Digest.String()), 4*mib)
		}
		var pulls []func() error
		for _, n := range f.Nodes {
			pulls = append(pulls, func() error { return pullImage(t.Context(), n, "library/app", "latest") })
		}
		atOnce(t, pulls...)
		for _, b := range i.Blobs() {
			if got := crossed(f, b.Digest); got != b.Size {
				t.Errorf("upstream sent %d bytes of a layer of %d", got, b.Size)
			}
		}
	})
}
