package transfer

import (
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A rangelessUpstream sends every blob from its start to its end.
type rangelessUpstream struct{ Upstream }

func (u rangelessUpstream) Blob(ctx context.Context, r Reader, d oci.Digest, off, _ int64) (Body, error) {
	body, err := u.Upstream.Blob(ctx, r, d, 0, -1)
	if err == nil {
		body.Skip, err = io.CopyN(io.Discard, body, off)
	}
	return body, err
}

func TestALateHostWithAFullDiskReadsAnUpstreamWithoutRangesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.window, f.up.pace = 2*mib, 50*time.Millisecond // 5 MiB a second
		f.change = func(_ string, c *nodeConfig) { c.parts.Upstream = rangelessUpstream{c.parts.Upstream} }
		all := f.nodes("a", "b")
		data, d := f.ownedBy(all[0].known.View(), "a", 16*mib, "late")
		time.Sleep(time.Minute)
		var first sync.WaitGroup
		first.Go(func() { all[0].mustGet(t, d, data) })
		time.Sleep(1500 * time.Millisecond)
		all[1].mustGet(t, d, data)
		first.Wait()
		if sent := f.up.sent.Load(); sent > 2*int64(len(data)) {
			t.Errorf("the upstream sent %d bytes of a blob of %d to two hosts; want at most two copies", sent, len(data))
		}
	})
}
