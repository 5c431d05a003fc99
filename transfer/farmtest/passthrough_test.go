package farmtest

import (
	"errors"
	"io"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// P2.
func TestAPassThroughCompletesNoWrongBlobOfTheUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: testfarm.FullDisk(0)})
		data := testfarm.RandomBytes(1, 3*mib)
		testfarm.PutData(t, f, testfarm.AppRepo, data)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.FlipAt, At: mib + 1})
		if err := getWhole(f.Nodes[0], data); err == nil || errors.Is(err, testfarm.ErrCorruptData) {
			t.Errorf("GET of a blob with a flipped bit = %v; want an aborted response", err)
		}
	})
}

// P2, P12.
func TestAPassThroughCompletesNoWrongBlobOfItsOwner(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, a := startForger(t)
		data, d := a.putBlob(t, f, 1, 3*mib)
		s := newScript(d, data)
		s.answer(nil).ranges = forgedBytes(len(data))
		a.play(s)
		full := f.Nodes[1]
		full.Stop()
		testfarm.FullDisk(0)(0, &full.Config)
		full.Start()
		f.Settle()
		wantSoon(t, f, "forged ranges", func() error { return getWhole(full, data) })
		if a.lies.Load() == 0 {
			t.Error("the forger was not asked; the test shows nothing")
		}
	})
}

// The client has the first piece of a forged list when the disk fills up. The rest is then passed through, and is true.
// Only the forged list shows that the two parts do not fit together (P2, P12).
func TestAPassThroughDoesNotCompleteWhatAForgedListHasBegun(t *testing.T) {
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
			t.Errorf("the client got a complete response with %s; want it aborted", r.digest())
		}
		if n.Metric("p2pd_transfer_passed_through_blobs_total") == 0 {
			t.Error("nothing was passed through; the test shows nothing")
		}
	})
}
