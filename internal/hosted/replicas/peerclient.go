package replicas

import (
	"context"
	"fmt"
	"sync"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// A peerClient calls the Copies service of other nodes. It may be used by many goroutines at once.
type peerClient struct {
	cfg       Config
	store     *blobstore.Store
	conn      func(address string) (grpc.ClientConnInterface, error)
	reachable func(context.Context, member.Member) bool
	buffers   *bufferPool
	slow      *slowNodes
}

// client returns a client for the Copies service of a node. It does not connect yet. Its calls fail when another node is
// at the address: a member that gossips false ones could otherwise confirm all copies of a blob. client fails when the
// address is invalid.
func (c *peerClient) client(node member.Member) (copiespb.CopiesClient, error) {
	conn, err := c.conn(node.PeerAddr)
	if err != nil {
		return nil, err
	}
	return copiespb.NewCopiesClient(peerid.Bind(conn, node.ID)), nil
}

// offer asks a node which of the given blobs it has, at most 1,000. The node marks those as hosted and as used now. offer fails
// when the node does not answer within Config.StallTimeout, or names a blob that it was not asked about. A timeout marks the node
// as slow.
func (c *peerClient) offer(ctx context.Context, to member.Member, digests []oci.Digest) (have map[oci.Digest]bool, err error) {
	have, _, err = c.offerWithSizes(ctx, to, digests)
	return have, err
}

// offerWithSizes is like offer, and also returns the sizes in the node's reply. A node of an older release sends none.
func (c *peerClient) offerWithSizes(ctx context.Context, to member.Member, digests []oci.Digest) (have map[oci.Digest]bool, sizes []int64, err error) {
	ctx, cancel := c.withStallTimeout(ctx)
	defer cancel()
	client, err := c.client(to)
	if err != nil {
		return nil, nil, err
	}
	reply, err := client.Offer(ctx, &copiespb.OfferRequest{Digests: texts(digests)})
	if err != nil {
		err = c.stalled(ctx, to, err)
		return nil, nil, fmt.Errorf("offer %d blobs to %s: %w", len(digests), to.ID, err)
	}
	have = digestSet(reply.GetHave())
	asked := make(map[oci.Digest]bool, len(digests))
	for _, d := range digests {
		asked[d] = true
	}
	for d := range have {
		if !asked[d] {
			return nil, nil, fmt.Errorf("offer %d blobs to %s: it answers with %s", len(digests), to.ID, d)
		}
	}
	return have, reply.GetSizes(), nil
}

// addNote asks a node to merge a recovery note into the one beside its copy of manifest d. It fails with
// oci.ErrNotFound when the node has no copy, and with another error when the node does not answer within
// Config.StallTimeout or cannot write the note. With an empty note it does nothing.
func (c *peerClient) addNote(ctx context.Context, to member.Member, d oci.Digest, note []byte) error {
	if len(note) == 0 {
		return nil
	}
	absent, err := c.addNotes(ctx, to, []*copiespb.AddNotesRequest_Item{{Digest: d.String(), Note: note}})
	if err == nil && len(absent) > 0 {
		err = oci.ErrNotFound
	}
	if err != nil {
		return fmt.Errorf("add a recovery note to %s on %s: %w", d, to.ID, err)
	}
	return nil
}

// addNotes sends recovery notes for several manifests to a node in one message. It returns the digests of the manifests that the
// node does not have. It fails when the node does not answer within Config.StallTimeout, or cannot write a note. A timeout marks
// the node as slow.
func (c *peerClient) addNotes(ctx context.Context, to member.Member, items []*copiespb.AddNotesRequest_Item) (absent []string, err error) {
	ctx, cancel := c.withStallTimeout(ctx)
	defer cancel()
	client, err := c.client(to)
	if err != nil {
		return nil, err
	}
	reply, err := client.AddNotes(ctx, &copiespb.AddNotesRequest{Items: items})
	if err != nil {
		err = c.stalled(ctx, to, err)
	}
	return reply.GetAbsent(), err
}

// maxNotesBytes is the size of the notes in one message, to which one more note may be added.
const maxNotesBytes = 1 << 20

// copyNotes sends this node's recovery notes of the given manifests to another node that has the same manifests.
// Digests without a note are skipped. It stops and fails when the node does not answer or cannot write a note.
func (c *peerClient) copyNotes(ctx context.Context, to member.Member, digests map[oci.Digest]bool) (err error) {
	var items []*copiespb.AddNotesRequest_Item
	size := 0
	for d := range digests {
		note := c.store.Note(d)
		if len(note) == 0 {
			continue
		}
		items = append(items, &copiespb.AddNotesRequest_Item{Digest: d.String(), Note: note})
		if size += len(note); size >= maxNotesBytes || len(items) == maxItems {
			if _, err := c.addNotes(ctx, to, items); err != nil {
				return err
			}
			items, size = nil, 0
		}
	}
	if len(items) > 0 {
		_, err = c.addNotes(ctx, to, items)
	}
	return err
}

// send streams blob d with its recovery note from this node's disk to another node. pace limits the rate of a repair;
// nil means that a client waits for the copy.
//
// Without an error, the status says whether the receiver has stored the blob, had it already, or refused it. An error means that
// this node does not have the blob or cannot read it, that the receiver cannot be reached or stopped answering, or that ctx
// ended. A stall marks the receiver as slow; any status clears the mark.
func (c *peerClient) send(ctx context.Context, to member.Member, d oci.Digest, pace *rate.Limiter) (copiespb.StoreReply_Status, error) {
	info, err := c.store.Stat(d)
	if err != nil {
		return 0, err
	}
	source, err := openBlob(c.store, d)
	if err != nil {
		return 0, err
	}
	defer func() { _ = source.close() }()
	s := &sending{client: c, to: to, pace: pace, messageBytes: c.cfg.MessageBytes, head: &copiespb.StoreRequest_Head{
		Digest: d.String(), Size: info.Size, MediaType: info.MediaType, Note: c.store.Note(d),
		Algorithm: d.Algorithm(), Repair: pace != nil,
	}}
	if pace != nil && c.cfg.RepairRate > 0 { // at least one message a second, or the receiver sees a stall
		s.messageBytes = int(min(int64(s.messageBytes), max(c.cfg.RepairRate, 4<<10)))
	}
	status, err := s.run(ctx, source)
	c.slow.record(to.ID, err)
	if err != nil {
		return 0, fmt.Errorf("send %s to %s: %w", d, to.ID, err)
	}
	return status, nil
}

// forward sends an upload to another node while its client is still sending it. Without an error, the status says whether the
// receiver has stored the blob, had it already, or refused it. It fails when the upload ends without a blob or cannot be read,
// when the receiver cannot be reached or stops answering, and when ctx ends. A stall marks the receiver as slow; any status
// clears the mark.
func (c *peerClient) forward(ctx context.Context, to member.Member, uploadID string) (copiespb.StoreReply_Status, error) {
	f, err := c.store.FollowUpload(uploadID)
	if err != nil {
		return 0, err
	}
	defer func() { _ = f.Close() }()
	s := &sending{client: c, to: to, messageBytes: c.cfg.MessageBytes, head: &copiespb.StoreRequest_Head{Size: -1, Algorithm: f.Algorithm()}}
	status, err := s.run(ctx, newUploadSource(f, c.cfg))
	c.slow.record(to.ID, err)
	return status, err
}

// A bufferPool holds the buffers of outgoing messages. gRPC returns a buffer when its bytes are on the network.
type bufferPool struct{ pool sync.Pool }

// Get returns a buffer of n bytes.
func (p *bufferPool) Get(n int) *[]byte {
	if buf, ok := p.pool.Get().(*[]byte); ok && cap(*buf) >= n {
		*buf = (*buf)[:n]
		return buf
	}
	buf := make([]byte, n)
	return &buf
}

// Put takes a buffer back.
func (p *bufferPool) Put(buf *[]byte) { p.pool.Put(buf) }

// texts returns digests as they are sent.
func texts(digests []oci.Digest) []string {
	out := make([]string, len(digests))
	for i, d := range digests {
		out[i] = d.String()
	}
	return out
}

// digestSet returns the digests that a peer has sent. Invalid ones are left out.
func digestSet(texts []string) map[oci.Digest]bool {
	out := make(map[oci.Digest]bool, len(texts))
	for _, text := range texts {
		if d, err := oci.ParseDigest(text); err == nil {
			out[d] = true
		}
	}
	return out
}
