package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// firstChunk keeps the result of the first source of a search that succeeds.
type firstChunk struct{ atomic.Pointer[chunk] }

func (f *firstChunk) keep(c chunk, err error) error {
	if err == nil {
		f.CompareAndSwap(nil, &c)
	}
	return err
}

// requestRange requests n bytes at off from another node. Its errors are those of tracker.Search.Remote.
func (mgr *Manager) requestRange(
	ctx context.Context, m member.Member, w Want, mode transferpb.RangeRequest_Mode, off, n int64,
) (chunk, error) {
	conn, err := mgr.conn(m)
	if err != nil {
		return chunk{}, err
	}
	if err := mgr.peers.Download.Wait(ctx, n); err != nil {
		return chunk{}, err
	}
	token, _ := mgr.pullToken(ctx, w.access()) // without one, the node can still send what it has
	head := &transferpb.PieceReply{}
	reply := &bulk.Message{Head: head}
	err = conn.Invoke(ctx, transferpb.Transfer_Range_FullMethodName, &transferpb.RangeRequest{
		Digest: w.Digest.String(), Upstream: w.Repository.Upstream, Repository: w.Repository.Path,
		Size: w.Size, Offset: off, Length: n, Token: token, Node: mgr.cfg.Self.ID, Mode: mode,
	}, reply)
	if err != nil {
		return chunk{}, fmt.Errorf("%w: %w", tracker.ErrInterrupted, err)
	}
	defer reply.Free()
	mgr.peers.MarkAlive(m.ID)

	got := int64(reply.Data.Len())
	switch {
	case head.GetError() != nil:
		return chunk{}, peers.DecodeError(head.GetError(), m.Label(), w.Digest)
	case head.GetStatus() != transferpb.PieceReply_STATUS_OK:
		return chunk{}, tracker.ErrDeclined
	case got > n:
		return chunk{}, fmt.Errorf("%w: %s sent %d of %d bytes", tracker.ErrDeclined, m.Label(), got, n)
	}
	mgr.origins.add(w.Digest, m.ID, got)
	mgr.countReceived(got, m.Zone)
	return chunk{data: reply.Data.Materialize(), size: head.GetSize(), sender: m.ID}, nil
}

// handleRange reads a part of a blob for another node, with that node's token. Read errors are returned in the reply.
// The status is "absent" for an invalid request, and when this node cannot serve the part in that way.
func (mgr *Manager) handleRange(ctx context.Context, q *transferpb.RangeRequest) (*bulk.Message, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	head := &transferpb.PieceReply{Status: transferpb.PieceReply_STATUS_ABSENT}
	reply := &bulk.Message{Head: head}
	c, err := mgr.readRange(ctx, q)
	if err == nil {
		err = mgr.peers.Upload.Wait(ctx, int64(len(c.data)))
	}
	switch {
	case errors.Is(err, errInvalidRange), errors.Is(err, blobstore.ErrNotStored):
	case err != nil:
		head.Error = peers.EncodeError(err)
	default:
		head.Status, head.Size = transferpb.PieceReply_STATUS_OK, c.size
		reply.Data = mem.BufferSlice{mem.SliceBuffer(c.data)}
		mgr.counters.sentBytes.Add(int64(len(c.data)))
	}
	return reply, nil
}

var errInvalidRange = errors.New("invalid request for a range")

// readRange validates a Range request and reads its bytes in the requested mode.
func (mgr *Manager) readRange(ctx context.Context, q *transferpb.RangeRequest) (chunk, error) {
	d, repo, err := mgr.parseTarget(q.GetDigest(), q.GetUpstream(), q.GetRepository())
	off, n := q.GetOffset(), q.GetLength()
	if err != nil || q.GetNode() == "" || off < 0 || off > maxBlobBytes || n < 0 || n > piece.MaxSize {
		return chunk{}, errInvalidRange
	}
	w := Want{Repository: repo, Digest: d, Size: max(0, q.GetSize()), node: q.GetNode(), token: q.GetToken()}
	switch mode := q.GetMode(); {
	case mode == transferpb.RangeRequest_MODE_IN_ORDER:
		return mgr.readInOrder(ctx, w, off, n)
	case mode == transferpb.RangeRequest_MODE_UPSTREAM && !mgr.isHosted(repo) && mgr.hasEgress():
		return mgr.readUnstored(ctx, w, off, n)
	}
	return chunk{}, errInvalidRange
}

// readUnstored returns n bytes from off, or fewer at the end of the blob, straight from the upstream.
func (mgr *Manager) readUnstored(ctx context.Context, w Want, off, n int64) (chunk, error) {
	body, err := mgr.openUpstream(ctx, w.access(), w.Digest, off, n)
	if err != nil {
		return chunk{}, err
	}
	defer func() { _ = body.Close() }()
	data, err := mgr.readUpTo(body, w.Digest, n)
	return chunk{data: data, size: body.Size}, err
}

// readUpTo reads n bytes of a response of the upstream, or fewer when that ends.
func (mgr *Manager) readUpTo(body io.Reader, d oci.Digest, n int64) ([]byte, error) {
	data := bytes.NewBuffer(make([]byte, 0, n+bytes.MinRead))
	_, err := data.ReadFrom(io.LimitReader(body, n))
	mgr.countUpstream(d, data.Len())
	return data.Bytes(), err
}

func (mgr *Manager) hasEgress() bool {
	self, ok := mgr.members.Lookup(mgr.cfg.Self.ID)
	return !ok || self.Egress
}

// egressProxy returns a node through which this one can read the upstream, if it has no egress itself. That is needed
// only when no node with egress can store the blob. It falls back to a silent node if there is no other, because it may
// only be busy.
func (mgr *Manager) egressProxy() (proxy member.Member, ok bool) {
	if mgr.hasEgress() {
		return proxy, false
	}
	for id := range mgr.members.View().IDs() {
		m, _ := mgr.members.Lookup(id)
		if !m.Egress {
			continue
		}
		if m.Alive() && mgr.peers.StatusOf(id) == peers.Responsive {
			return m, true
		}
		proxy, ok = m, true
	}
	return proxy, ok
}

// openThrough is like Upstream.Blob, but reads through the node proxy.
func (mgr *Manager) openThrough(ctx context.Context, proxy member.Member, w Want, off, n int64) (Body, error) {
	r := &proxyReader{off: off, end: off + n}
	if n < 0 {
		r.end = maxBlobBytes
	}
	r.request = func(off, n int64) (chunk, error) {
		defer progress.From(ctx).Open(timing.GiveUp)()
		defer progress.From(ctx).Note()
		return mgr.requestRange(ctx, proxy, w, transferpb.RangeRequest_MODE_UPSTREAM, off, n)
	}
	size, err := r.fill()
	body := Body{ReadCloser: io.NopCloser(r), End: r.end, Size: size}
	if n < 0 {
		body.End = size
	}
	return body, err
}

// A proxyReader reads a range of a blob with one request for each block.
type proxyReader struct {
	request  func(off, n int64) (chunk, error)
	off, end int64 // of the bytes that were not requested yet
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
	n := min(BlockSize, r.end-r.off)
	c, err := r.request(r.off, n)
	if err != nil {
		return 0, err
	}
	r.unread, r.off = c.data, r.off+int64(len(c.data))
	if int64(len(c.data)) < n || r.off == c.size {
		r.end = r.off
	}
	return c.size, nil
}
