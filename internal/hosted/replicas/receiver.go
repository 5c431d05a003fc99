package replicas

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// A receiver stores the blobs that peers send to this node. It hashes every blob and keeps only complete ones with the
// right digest.
type receiver struct {
	cfg    Config
	local  *localCopies
	limit  *incomingLimit
	stored func(oci.Digest)
	log    *slog.Logger

	received, receivedBytes, refused atomic.Int64
}

func newReceiver(cfg Config, local *localCopies, stored func(oci.Digest), log *slog.Logger) *receiver {
	return &receiver{cfg: cfg, local: local, limit: newIncomingLimit(cfg.MaxIncoming), stored: stored, log: log}
}

// addStats fills in what the receiver counts.
func (r *receiver) addStats(s *Stats) {
	s.Incoming = r.limit.total()
	s.Received, s.ReceivedBytes, s.Refused = r.received.Load(), r.receivedBytes.Load(), r.refused.Load()
}

// A blobHead is what a peer says about a blob before it sends the bytes.
type blobHead struct {
	digest    oci.Digest // zero while the client is still uploading
	size      int64      // bytes; -1 while the client is still uploading
	mediaType string
	note      []byte
	algorithm string
	repair    bool // no client waits for the copy
}

// parseHead converts the first message of a stream. A sender that does not know the digest yet sends the hash algorithm
// instead; the size is then -1. It fails when there is no head, when the digest or the algorithm is invalid, when the
// size is below -1, or when the recovery note is too long.
func parseHead(h *copiespb.StoreRequest_Head) (blobHead, error) {
	head := blobHead{size: h.GetSize(), mediaType: h.GetMediaType(), note: h.GetNote(), algorithm: h.GetAlgorithm(), repair: h.GetRepair()}
	switch {
	case h == nil:
		return blobHead{}, errors.New("a stream without a head")
	case head.size < -1:
		return blobHead{}, fmt.Errorf("blob of %d bytes", head.size)
	case len(head.note) > blobstore.MaxNoteBytes:
		return blobHead{}, fmt.Errorf("recovery note of %d bytes", len(head.note))
	}
	if h.GetDigest() == "" {
		head.size = -1
		if head.algorithm != oci.SHA256 && head.algorithm != oci.SHA512 {
			return blobHead{}, fmt.Errorf("algorithm %.40q", head.algorithm)
		}
		return head, nil
	}
	var err error
	head.digest, err = oci.ParseDigest(h.GetDigest())
	head.algorithm = head.digest.Algorithm()
	return head, err
}

// Store receives one blob from a peer. The reply's status says whether the blob was stored, was here already, or why it
// was refused. Store returns an error instead of a reply when the head of the stream is invalid, when the peer sends
// nothing for Config.StallTimeout, or when the stream ends before the whole blob has arrived.
func (s *server) Store(stream grpc.ClientStreamingServer[copiespb.StoreRequest, copiespb.StoreReply]) error {
	r := s.r.receiver
	messages := readMessages(stream, r.cfg.StallTimeout)
	defer messages.close()
	first, err := messages.next(stream.Context())
	if err != nil {
		return err
	}
	first.Free()
	head, err := parseHead(first.request().GetHead())
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	result, err := r.receive(stream.Context(), messages, head, s.r.trusted.ordinaryCaller(stream.Context()))
	if result == copiespb.StoreReply_STATUS_UNSPECIFIED {
		return status.Error(codes.Aborted, err.Error())
	}
	reply := &copiespb.StoreReply{Status: result}
	if err != nil {
		reply.Text = err.Error()
	}
	return stream.SendAndClose(reply)
}

// receive stores the blob that a peer sends, and returns the status for the reply. If this node has the blob already,
// it only marks it as hosted and adds the recovery note. from is the sender if that is an ordinary member, or "".
//
// BUSY means that the sender's quota or the limit of incoming blobs is reached, or that disk space will be free soon. To free
// space, receive may cancel the transfers of another ordinary member. The error is the reason for a status other than STORED,
// PRESENT and BUSY. With STATUS_UNSPECIFIED the peer has not sent the whole blob and gets no reply.
func (r *receiver) receive(ctx context.Context, messages *messageReader, head blobHead, from string) (copiespb.StoreReply_Status, error) {
	if !r.local.hosted(head.digest) && !r.local.unlinked.allows(ctx, from) {
		return copiespb.StoreReply_STATUS_BUSY, nil
	}
	if !head.digest.IsZero() {
		err := r.local.keep(head.digest, from)
		if err == nil {
			err = r.addNote(head.digest, head, from)
		}
		if err == nil {
			return copiespb.StoreReply_STATUS_PRESENT, nil
		}
		if !errors.Is(err, oci.ErrNotFound) {
			return statusOf(err), err
		}
	}
	b := incomingBlob{head.digest, head.class(r.cfg.MessageBytes), from}
	if !r.limit.begin(b) {
		return copiespb.StoreReply_STATUS_BUSY, nil
	}
	defer r.limit.end(b)
	d, size, err := r.store(ctx, messages, head, from)
	if errors.Is(err, errMadeRoom) || errors.Is(err, blobstore.ErrNotStored) && r.canWait(ctx, from, head.size) {
		return copiespb.StoreReply_STATUS_BUSY, nil
	}
	if err != nil {
		r.refused.Add(1)
		r.log.LogAttrs(ctx, slog.LevelInfo, "copy from a peer not stored", slog.String("digest", d.String()), slog.Any("error", err))
		return statusOf(err), err
	}
	r.received.Add(1)
	r.receivedBytes.Add(size)
	r.stored(d)
	return copiespb.StoreReply_STATUS_STORED, nil
}

// canWait reports whether the sender should retry a blob that did not fit on the disk. That is so when canWait has cancelled another
// ordinary member's transfers (see unlinkedCopies.makeRoom), or when enough unlinked blobs of other members can soon be evicted. size is
// -1 when it is not known.
func (r *receiver) canWait(ctx context.Context, from string, size int64) bool {
	return len(r.local.unlinked.makeRoom(from, max(0, size))) > 0 || r.local.unlinked.soonFree(ctx, from) >= max(1, size)
}

// addNote adds the recovery note in the head of a stream to those beside manifest d. It ignores the note of a repair by
// an ordinary member, and has the note read from the catalog soon. It fails when the disk does not store the note, and with
// errManyClaims when the member has too many claims here.
func (r *receiver) addNote(d oci.Digest, head blobHead, from string) error {
	if head.repair && from != "" && len(head.note) > 0 {
		r.local.claims.requestCheck(d, from)
		return nil
	}
	return r.local.addNote(d, from, head.note)
}

// errIncomplete means that a peer did not send the whole blob.
var errIncomplete = errors.New("the blob was not sent to its end")

// statusOf converts an error into the status that the sender gets: MISMATCH for a wrong digest or size, NO_SPACE when
// the disk takes no more, and FAILED for any other error. For an incomplete stream it returns UNSPECIFIED: the sender
// gets no status.
func statusOf(err error) copiespb.StoreReply_Status {
	_, mismatch := errors.AsType[*oci.MismatchError](err)
	switch {
	case mismatch:
		return copiespb.StoreReply_STATUS_MISMATCH
	case errors.Is(err, blobstore.ErrNotStored):
		return copiespb.StoreReply_STATUS_NO_SPACE
	case errors.Is(err, errIncomplete):
		return copiespb.StoreReply_STATUS_UNSPECIFIED
	}
	return copiespb.StoreReply_STATUS_FAILED
}

// store writes a blob to disk while it arrives, checks its digest, and marks it as hosted. Without an error, the blob
// and its recovery note are on disk, synced. It fails when the stream is incomplete, when size or digest are wrong, when
// the disk does, and with errMadeRoom when somebody else needs the space. The received bytes are then deleted, unless
// only the note could not be merged: the blob stays in that case.
func (r *receiver) store(ctx context.Context, messages *messageReader, head blobHead, from string) (d oci.Digest, size int64, err error) {
	reserve := head.size
	if from != "" { // a false size would evict the cache, so an ordinary member gets space as its bytes arrive
		reserve = -1
	}
	upload, err := r.local.store.StartPeerUpload(head.algorithm, reserve)
	if err != nil {
		return head.digest, 0, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer r.local.unlinked.begin(from, func() int64 { return max(min(head.size, r.cfg.MaxUnlinked), upload.Offset()) }, cancel)()
	defer func() { _ = upload.Close() }() // removes the bytes unless they were committed
	end, err := readBytes(ctx, messages, head, upload)
	if err != nil {
		return head.digest, 0, err
	}
	if d, err = checkEnd(head, upload.Offset(), end); err != nil {
		return d, 0, err
	}
	origin := blobstore.Origin{Hosted: true}
	if from == "" { // an ordinary member could make clients refuse a manifest by a false media type
		origin.MediaType, origin.Note = head.mediaType, head.note // the note here saves a second write
	}
	wasOwn := r.local.isOwn(d) // any other blob may be demoted during the commit
	if !wasOwn {
		defer r.local.unlinked.beginCommit(d, from)()
	}
	if err := upload.Commit(ctx, d, origin); err != nil {
		return d, 0, err
	}
	if !wasOwn {
		_ = r.local.usage.locked(d, func(uses) error { // or a demotion that has begun would forget the blob
			r.local.unlinked.add(d, from, upload.Offset())
			return nil
		})
	}
	if err := r.local.keep(d, from); err != nil {
		return d, 0, err
	}
	return d, upload.Offset(), r.addNote(d, head, from)
}

// readBytes appends the received bytes to upload until the end message arrives, and returns that message. It fails with
// errIncomplete when the stream ends, stalls or breaks before, with an *oci.MismatchError when more bytes arrive than
// the head says, and when upload cannot be written.
func readBytes(ctx context.Context, messages *messageReader, head blobHead, upload *blobstore.Upload) (*copiespb.StoreRequest_End, error) {
	var end *copiespb.StoreRequest_End
	err := upload.AppendChunks(ctx, func(ctx context.Context) (blobstore.Chunk, error) {
		m, err := messages.next(ctx)
		if err != nil {
			return blobstore.Chunk{}, fmt.Errorf("%w: %w", errIncomplete, err)
		}
		if end = m.request().GetEnd(); end != nil {
			m.Free()
			return blobstore.Chunk{}, io.EOF
		}
		if head.size >= 0 && upload.Offset()+int64(m.Data.Len()) > head.size {
			m.Free()
			return blobstore.Chunk{}, &oci.MismatchError{Digest: head.digest, Piece: -1}
		}
		return chunk(m), nil
	})
	return end, err
}

// chunk returns the bytes of a message in the buffers in which they arrived, so that they are not copied.
func chunk(m message) blobstore.Chunk {
	parts := make([][]byte, len(m.Data))
	for i, part := range m.Data {
		parts[i] = part.ReadOnlyData()
	}
	return blobstore.Chunk{Parts: parts, Free: m.Free}
}

// checkEnd returns the digest that the sender names at the end of the stream. size is the number of bytes received. It
// fails when that digest is invalid, and with an *oci.MismatchError when head and end name different digests, or a size
// other than size. It does not hash the bytes.
func checkEnd(head blobHead, size int64, end *copiespb.StoreRequest_End) (oci.Digest, error) {
	d, err := oci.ParseDigest(end.GetDigest())
	if err != nil {
		return head.digest, err
	}
	if end.GetSize() != size || head.size >= 0 && head.size != size || !head.digest.IsZero() && head.digest != d {
		return d, &oci.MismatchError{Digest: d, Piece: -1}
	}
	return d, nil
}
