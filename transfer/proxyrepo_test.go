package transfer

import (
	"bytes"
	"context"
	"io"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/oci"
)

var proxyRepo = oci.Repository{Upstream: "registry.example", Path: "mallory/proxy"}

// A proxyingUpstream passes on what the attacker's own registry sends for proxyRepo, as a pull-through repository does.
type proxyingUpstream struct{ Upstream }

func (u proxyingUpstream) Blob(ctx context.Context, r Reader, d oci.Digest, off, n int64) (Body, error) {
	body, err := u.Upstream.Blob(ctx, r, d, off, n)
	if err == nil && r.Repository == proxyRepo {
		_ = body.Close()
		body.ReadCloser = io.NopCloser(bytes.NewReader(bytes.Repeat([]byte("evil"), int(body.End-off)/4)))
	}
	return body, err
}

// The member makes the owner read a range from a repository for which the upstream sends false bytes.
func TestAnUpstreamThatSendsFalseBytesForgesRangesButNoWholeBlob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTestFarm(t)
		f.change = func(_ string, c *nodeConfig) {
			c.parts.Upstream = proxyingUpstream{c.parts.Upstream}
		}
		all := f.nodes("a", "b", "mallory")
		data, d := f.ownedBy(all[0].known.View(), "a", 8*mib, "planted")
		if _, _, err := all[2].Block(t.Context(), Want{Repository: proxyRepo, Digest: d}, 8*mib, 2*mib, mib); err != nil {
			t.Fatal(err)
		}
		block := func() []byte {
			got, _, _ := all[1].Block(t.Context(), Want{Repository: testRepo, Digest: d}, 8*mib, 2*mib, mib)
			return got
		}
		if got := block(); !bytes.HasPrefix(got, []byte("evil")) {
			t.Errorf("the range begins with %.8q; want the forged bytes, or the test shows nothing", got)
		}
		if got, err := all[1].get(t.Context(), d); err == nil && !bytes.Equal(got, data) {
			t.Error("a pull of the whole blob completes with false bytes; want the true ones or an error")
		}
		all[1].mustGetSoon(t, d, data)
		if got := block(); !bytes.Equal(got, data[2*mib:3*mib]) {
			t.Errorf("after a pull of the whole blob, the range begins with %.8q; want the true bytes", got)
		}
	})
}
