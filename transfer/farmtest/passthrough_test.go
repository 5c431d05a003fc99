package farmtest

import (
	"errors"
	"io"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A node verifies a blob from the upstream even if it streams the blob without storing it (P2).
func TestPassThroughRejectsCorruptUpstreamData(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: testfarm.FullDisk(0)})
		data := testfarm.RandomBytes(1, 3*mib)
		d := testfarm.PutData(t, f, testfarm.AppRepo, data)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: mib + 1})

		if err := getWhole(f.Nodes[0], data); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("GET corrupt blob = %v; want an aborted response", err)
		}
		if got := testfarm.UpstreamBytes(f, d); got <= mib+1 {
			t.Errorf("upstream sent %d bytes; want more than %d, the offset of the corrupt byte", got, mib+1)
		}
	})
}

// A node verifies a blob from a peer even if it streams the blob to the client without storing it (P2, P12).
func TestPassThroughRejectsForgedDataFromPeer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		data, d := a.putBlob(t, f, 1, 3*mib)
		s := newScript(d, data)
		s.withReplies(nil).ranges = forgedBytes(len(data))
		a.play(s)

		full := f.Nodes[1]
		full.Stop()
		testfarm.FullDisk(0)(0, &full.Config)
		full.Start()
		f.Settle()

		retryUntilOK(t, f, "forged ranges", func() error { return getWhole(full, data) })
		if a.ranges.Load() == 0 {
			t.Error("forger served no ranges; want at least one")
		}
	})
}

// A node must abort a response that began with forged data from a peer, even if its disk then fills up and it streams
// the valid remainder of the blob without storing it (P2, P12).
func TestPassThroughAbortsAfterForgedPiece(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		data, d := a.putBlob(t, f, 1, 3*mib)
		forged := newScript(d, forgedBytes(len(data))).withhold(1, 2)
		a.play(forged)
		n := f.Nodes[1]
		r := open(t, n, testfarm.AppRepo, d)
		r.read(t, 1)

		n.Disk.Fill()
		next := scriptWithHeader(forged.list.Header(), forged.data).withhold(2)
		next.ranges = data
		a.play(next)
		if _, err := io.Copy(io.Discard, r.body); err == nil {
			t.Errorf("response completed with digest %s; want it aborted", r.digest())
		}
		if n.Metric("p2pd_transfer_passed_through_blobs_total") == 0 {
			t.Error("p2pd_transfer_passed_through_blobs_total = 0; want at least 1")
		}
	})
}
