package farmtest

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestStatsReportSourceOfRangeResponse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 20 * mib
		d := testfarm.PutBlob(t, f, 830, size, "library/served")
		owner := f.Owner(d)
		other := f.Others(owner)[0]

		const path, from, to = "library/served/blobs/", "bytes=8388608-", "12582911" // 4 MiB
		for _, n := range []*testfarm.Node{owner, other} {
			if n == other {
				testfarm.PullAt(t, "library/served", d, f.Others(owner)[1])
			}
			r := n.Request(t.Context(), http.MethodGet, path+d.String(), "Range", from+to)
			if r.Status != http.StatusPartialContent || r.Size != 4*mib {
				t.Fatalf("range GET on %s = %d, %d bytes, %v; want 206 with 4 MiB", n.ID(), r.Status, r.Size, r.Err)
			}
		}

		served := func(n *testfarm.Node) [3]adminapi.Source {
			s := n.MustStatus().Served
			return [3]adminapi.Source{s.Disk, s.Peer, s.Upstream}
		}
		once := adminapi.Source{Bytes: 4 * mib, Requests: 1}
		f.Eventually("the owner to report one request served from the upstream", func() bool {
			return served(owner) == [3]adminapi.Source{{}, {}, once}
		})
		f.Eventually("the other node to report one request served from a peer", func() bool {
			return served(other) == [3]adminapi.Source{{}, once, {}}
		})
	})
}

func TestStatsCountResponseOnceIfBlobIsRepaired(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		const size = 6 * mib
		d := testfarm.PutBlob(t, f, 831, size, "library/healed")
		n := f.Nodes[0]
		testfarm.PullAt(t, "library/healed", d, n)
		f.Eventually("the blob to be written to disk", func() bool {
			_, err := os.Stat(testfarm.BlobFile(n, d))
			return err == nil
		})

		n.Stop()
		corruptByte(t, testfarm.BlobFile(n, d), 4*mib+1)
		n.Start()

		if err := n.Pull(t.Context(), "library/healed", d); err != nil {
			t.Fatal(err)
		}

		var s adminapi.Served
		f.Eventually("the request to appear in the statistics", func() bool {
			s = n.MustStatus().Served
			return s.Disk.Requests+s.Peer.Requests+s.Upstream.Requests > 0
		})
		all := s.Disk.Bytes + s.Peer.Bytes + s.Upstream.Bytes
		if all != size || s.Disk.Requests+s.Peer.Requests+s.Upstream.Requests != 1 {
			t.Errorf("statistics for served blobs = %+v; want a total of %d bytes in 1 request", s, size)
		}
		if s.Disk.Bytes < 2*mib {
			t.Errorf("served %d bytes from disk; want at least 2 MiB", s.Disk.Bytes)
		}
		if got := n.Metric("p2pd_mirror_repaired_responses_total"); got != 1 {
			t.Errorf("p2pd_mirror_repaired_responses_total = %v; want 1", got)
		}
	})
}

func TestStatsReportSourceOfSmallBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		owner, other := f.Nodes[0], f.Nodes[1]
		d := testfarm.PutOwnedBy(t, f, owner, 832, 1000)

		pull := func(n *testfarm.Node, want [3]int64) {
			t.Helper()
			testfarm.PullAt(t, testfarm.AppRepo, d, n)
			time.Sleep(time.Second)
			s := n.MustStatus().Served
			if got := [3]int64{s.Disk.Bytes, s.Peer.Bytes, s.Upstream.Bytes}; got != want {
				t.Errorf("bytes served by %s from [disk peer upstream] = %v; want %v", n.Name(), got, want)
			}
		}

		pull(owner, [3]int64{0, 0, 1000})
		pull(other, [3]int64{0, 1000, 0})
		pull(other, [3]int64{1000, 1000, 0})
	})
}
