package farmtest

import (
	"bytes"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// askParts requests parts of a blob at once, and reports an error unless each of them comes, in the same order.
func askParts(t *testing.T, n *testfarm.Node, repo string, data []byte, wanted ...mirror.Span) error {
	t.Helper()
	d := oci.FromBytes(oci.SHA256, data)
	var ranges []string
	for _, p := range wanted {
		ranges = append(ranges, fmt.Sprintf("%d-%d", p.Off, p.Off+p.N-1))
	}
	r, body, err := n.Get(repo+"/blobs/"+d.String(), "Range", "bytes="+strings.Join(ranges, ","))
	if err != nil {
		return err
	}
	_, parameters, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if err != nil || r.StatusCode != http.StatusPartialContent {
		return fmt.Errorf("GET of %d ranges at %s = %d, %v, %d bytes",
			len(wanted), n.ID(), r.StatusCode, r.Header, len(body))
	}
	parts := multipart.NewReader(bytes.NewReader(body), parameters["boundary"])
	for i, p := range wanted {
		part, err := parts.NextRawPart()
		if err != nil {
			return fmt.Errorf("part %d at %s: %w", i, n.ID(), err)
		}
		got, err := io.ReadAll(part)
		if err != nil {
			return fmt.Errorf("part %d at %s: %w", i, n.ID(), err)
		}
		if !bytes.Equal(got, data[p.Off:p.Off+p.N]) {
			return fmt.Errorf("part %d at %s, the %d bytes from %d: %w", i, n.ID(), p.N, p.Off, testfarm.ErrCorruptData)
		}
	}
	if _, err := parts.NextRawPart(); err != io.EOF {
		return fmt.Errorf("after %d parts at %s: %w", len(wanted), n.ID(), err)
	}
	return nil
}

func TestSeveralRangesOfAnUncachedBlobCostTheUpstreamOnlyThese(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		const size = 40*mib + 77
		data := testfarm.RandomBytes(7310, size)
		d := testfarm.PutBlob(t, f, 7310, size, "library/parts")
		wanted := []mirror.Span{
			{Off: 30 * mib, N: 100},
			{Off: 3 * mib, N: 1000},
			{Off: 3*mib + 2000, N: 1000},
			{Off: 3*mib + 90_000, N: 10},
			{Off: size - 10, N: 10},
			{Off: 30 * mib, N: 2000},
		}
		if err := askParts(t, f.Nodes[1], "library/parts", data, wanted...); err != nil {
			t.Error(err)
		}
		if got := testfarm.UpstreamBytes(f, d); got != 4120 {
			t.Errorf("upstream sent %d bytes; want the 4120 of the ranges", got)
		}
		testfarm.PullAt(t, "library/parts", d, f.Nodes[0])
		before := testfarm.UpstreamBytes(f, d)
		for _, n := range f.Nodes { // from the disk and from peers
			if err := askParts(t, n, "library/parts", data, wanted...); err != nil {
				t.Error(err)
			}
		}
		if got := testfarm.UpstreamBytes(f, d); got != before {
			t.Errorf("upstream sent %d bytes more after the farm had the blob; want none", got-before)
		}
	})
}

func TestVeryManyRangesInOneRequestComeFromTheSwarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 8 * mib
		data := testfarm.RandomBytes(7311, size)
		d := testfarm.PutBlob(t, f, 7311, size, "library/scattered")
		var wanted []mirror.Span
		for off := int64(0); off < size; off += size / 128 {
			wanted = append(wanted, mirror.Span{Off: off + 7, N: 300})
		}
		var asks []func() error
		for _, n := range f.Nodes {
			asks = append(asks, func() error { return askParts(t, n, "library/scattered", data, wanted...) })
		}
		testfarm.Concurrently(t, asks...)
		testfarm.PullAt(t, "library/scattered", d, f.Nodes...)
		wantOnlyTheSwarm(t, f, d, size)
	})
}
