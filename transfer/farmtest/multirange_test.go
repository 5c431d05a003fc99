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

// getRanges fetches several ranges of a blob in one request. It returns an error unless the response contains exactly
// these ranges, in the requested order.
func getRanges(t *testing.T, n *testfarm.Node, repo string, data []byte, wanted ...mirror.Span) error {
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
		return fmt.Errorf("GET of %d ranges on %s returned status %d, headers %v, %d bytes; want a multipart 206",
			len(wanted), n.ID(), r.StatusCode, r.Header, len(body))
	}

	parts := multipart.NewReader(bytes.NewReader(body), parameters["boundary"])
	for i, p := range wanted {
		part, err := parts.NextRawPart()
		if err != nil {
			return fmt.Errorf("opening part %d from %s: %w", i, n.ID(), err)
		}
		got, err := io.ReadAll(part)
		if err != nil {
			return fmt.Errorf("reading part %d from %s: %w", i, n.ID(), err)
		}
		if !bytes.Equal(got, data[p.Off:p.Off+p.N]) {
			return fmt.Errorf("part %d from %s (%d bytes at offset %d): %w",
				i, n.ID(), p.N, p.Off, testfarm.ErrCorruptData)
		}
	}

	if _, err := parts.NextRawPart(); err != io.EOF {
		return fmt.Errorf("NextRawPart() after %d parts from %s = %w; want EOF", len(wanted), n.ID(), err)
	}
	return nil
}

func TestMultiRangeFetchesOnlyRequestedBytes(t *testing.T) {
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

		if err := getRanges(t, f.Nodes[1], "library/parts", data, wanted...); err != nil {
			t.Error(err)
		}
		if got := testfarm.UpstreamBytes(f, d); got != 4120 {
			t.Errorf("upstream sent %d bytes; want 4120 (the total length of the ranges)", got)
		}

		testfarm.PullAt(t, "library/parts", d, f.Nodes[0])
		before := testfarm.UpstreamBytes(f, d)
		for _, n := range f.Nodes { // each node now reads from its disk or from a peer
			if err := getRanges(t, n, "library/parts", data, wanted...); err != nil {
				t.Error(err)
			}
		}
		if got := testfarm.UpstreamBytes(f, d); got != before {
			t.Errorf("upstream sent %d more bytes after the blob was cached; want 0", got-before)
		}
	})
}

func TestMultiRangeWithManyPartsDownloadsBlobOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		const size = 8 * mib
		data := testfarm.RandomBytes(7311, size)
		d := testfarm.PutBlob(t, f, 7311, size, "library/scattered")
		var wanted []mirror.Span
		for off := int64(0); off < size; off += size / 128 {
			wanted = append(wanted, mirror.Span{Off: off + 7, N: 300})
		}

		var requests []func() error
		for _, n := range f.Nodes {
			requests = append(requests, func() error { return getRanges(t, n, "library/scattered", data, wanted...) })
		}
		testfarm.Concurrently(t, requests...)

		testfarm.PullAt(t, "library/scattered", d, f.Nodes...)
		wantSwarmOnly(t, f, d, size)
	})
}
