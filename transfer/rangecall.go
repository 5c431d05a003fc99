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
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/search"
)

// firstChunk holds the first successful result of a search.
type firstChunk struct{ atomic.Pointer[chunk] }

func (f *firstChunk) keep(c chunk, err error) error {
	if err == nil {
		f.CompareAndSwap(nil, &c)
	}
	return err
}

// requestRange requests n bytes at off from a peer. See search.Request.Remote for the errors.
func (r *resources) requestRange(
	ctx context.Context, m member.Member, w BlobRequest, mode transferpb.RangeRequest_Mode, off, n int64,
) (chunk, error) {
	conn, err := r.conn(m)
	if err != nil {
		return chunk{}, err
	}

	if err := r.peers.Download.Wait(ctx, n); err != nil {
		return chunk{}, err
	}

	token, _ := r.pullToken(ctx, w.access()) // even without a token, the peer can serve cached data
	head := &transferpb.PieceReply{}
	reply := &bulk.Message{Head: head}
	err = conn.Invoke(ctx, transferpb.Transfer_Range_FullMethodName, &transferpb.RangeRequest{
		Digest:     w.Digest.String(),
		Upstream:   w.Repository.Upstream,
		Repository: w.Repository.Path,
		Size:       w.Size,
		Offset:     off,
		Length:     n,
		Token:      token,
		Node:       r.cfg.Self.ID,
		Mode:       mode,
	}, reply)
	if err != nil {
		return chunk{}, fmt.Errorf("%w: %w", search.ErrInterrupted, err)
	}
	defer reply.Free()
	r.peers.MarkAlive(m.ID)

	got := int64(reply.Data.Len())
	switch {
	case head.GetError() != nil:
		return chunk{}, peers.DecodeError(head.GetError(), m.Label(), w.Digest)
	case head.GetStatus() != transferpb.PieceReply_STATUS_OK:
		return chunk{}, search.ErrDeclined
	case got > n:
		return chunk{}, fmt.Errorf("%w: %s sent %d of %d bytes", search.ErrDeclined, m.Label(), got, n)
	}

	r.traffic.Origins.Add(w.Digest, m.ID, got)
	r.traffic.AddReceived(got, m.Zone)
	return chunk{data: reply.Data.Materialize(), size: head.GetSize(), sender: m.ID}, nil
}

// handleRange reads a blob range for a peer, using the peer's token. Read errors are returned in the reply. The status
// is STATUS_ABSENT if the request is invalid or cannot be served in the requested mode.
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
		head.Status = transferpb.PieceReply_STATUS_OK
		head.Size = c.size
		reply.Data = mem.BufferSlice{mem.SliceBuffer(c.data)}
		mgr.traffic.SentBytes.Add(int64(len(c.data)))
	}

	return reply, nil
}

var errInvalidRange = errors.New("invalid range request")

func (mgr *Manager) readRange(ctx context.Context, q *transferpb.RangeRequest) (chunk, error) {
	d, repo, err := mgr.parseTarget(q.GetDigest(), q.GetUpstream(), q.GetRepository())
	off, n := q.GetOffset(), q.GetLength()
	if err != nil || q.GetNode() == "" || off < 0 || off > piece.MaxBlobSize || n < 0 || n > piece.MaxSize {
		return chunk{}, errInvalidRange
	}

	w := BlobRequest{Repository: repo, Digest: d, Size: max(0, q.GetSize()), node: q.GetNode(), token: q.GetToken()}
	switch mode := q.GetMode(); {
	case mode == transferpb.RangeRequest_MODE_IN_ORDER:
		return mgr.readInOrder(ctx, w, off, n)
	case mode == transferpb.RangeRequest_MODE_UPSTREAM && !mgr.isHosted(repo) && mgr.hasEgress():
		return mgr.readUnstored(ctx, w, off, n)
	}

	return chunk{}, errInvalidRange
}

// readUnstored reads up to n bytes at offset off directly from the upstream, without storing them.
func (mgr *Manager) readUnstored(ctx context.Context, w BlobRequest, off, n int64) (chunk, error) {
	body, err := mgr.upstreams.Open(ctx, w.access(), w.Digest, off, n)
	if err != nil {
		return chunk{}, err
	}
	defer func() { _ = body.Close() }()
	data, err := mgr.readUpTo(body, w.Digest, n)
	return chunk{data: data, size: body.Size}, err
}

// readUpTo reads n bytes from an upstream response, or fewer at EOF.
func (mgr *Manager) readUpTo(body io.Reader, d oci.Digest, n int64) ([]byte, error) {
	data := bytes.NewBuffer(make([]byte, 0, n+bytes.MinRead))
	_, err := data.ReadFrom(io.LimitReader(body, n))
	mgr.traffic.AddUpstream(d, data.Len())
	return data.Bytes(), err
}
