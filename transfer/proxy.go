package transfer

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/ingest"
)

// proxy implements ingest.Deps.Proxy.
func (r *resources) proxy() ingest.OpenFunc {
	m, ok := r.egressProxy()
	if !ok {
		return nil
	}
	return func(ctx context.Context, a ingest.Access, d oci.Digest, off, n int64) (ingest.Body, error) {
		w := BlobRequest{Repository: a.Repository, Digest: d, Anonymous: a.Anonymous, node: a.Node, token: a.Token}
		return r.openViaProxy(ctx, m, w, off, n)
	}
}

// egressProxy selects a peer to proxy upstream requests if this node has no egress. Normally a node with egress
// downloads the blob, so a proxy is needed only when no such node can store it. An unresponsive peer is chosen as a
// last resort, since it may just be busy.
func (r *resources) egressProxy() (proxy member.Member, ok bool) {
	if r.hasEgress() {
		return proxy, false
	}

	for id := range r.members.View().IDs() {
		m, _ := r.members.Lookup(id)
		if !m.Egress {
			continue
		}
		if m.Alive() && r.peers.StatusOf(id) == peers.Responsive {
			return m, true
		}

		proxy = m
		ok = true
	}

	return proxy, ok
}

// openViaProxy is like ingest.Upstream.Blob, but sends the requests through the given proxy node.
func (r *resources) openViaProxy(
	ctx context.Context, proxy member.Member, w BlobRequest, off, n int64,
) (ingest.Body, error) {
	reader := &proxyReader{off: off, end: off + n}
	if n < 0 {
		reader.end = piece.MaxBlobSize
	}

	reader.request = func(off, n int64) (chunk, error) {
		defer progress.From(ctx).Open(timing.StallTimeout)()
		defer progress.From(ctx).Record()
		return r.requestRange(ctx, proxy, w, transferpb.RangeRequest_MODE_UPSTREAM, off, n)
	}

	size, err := reader.fill()
	body := ingest.Body{ReadCloser: io.NopCloser(reader), End: reader.end, Size: size}
	if n < 0 {
		body.End = size
	}
	return body, err
}

// A proxyReader reads a blob range through a proxy node, one block per request.
type proxyReader struct {
	request  func(off, n int64) (chunk, error)
	off, end int64 // range that has not been requested yet
	unread   []byte
}

func (r *proxyReader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 && r.off < r.end {
		if _, err := r.fill(); err != nil {
			return 0, err
		}
	}
	if len(r.unread) == 0 {
		return 0, io.EOF
	}

	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// fill requests the next block, and returns the blob's size.
func (r *proxyReader) fill() (size int64, err error) {
	n := min(blockSize, r.end-r.off)
	c, err := r.request(r.off, n)
	if err != nil {
		return 0, err
	}

	r.unread = c.data
	r.off += int64(len(c.data))
	if int64(len(c.data)) < n || r.off == c.size {
		r.end = r.off
	}
	return c.size, nil
}
