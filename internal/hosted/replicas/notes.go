package replicas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

const (
	// firstNotesRefresh is the time after the start of a node at which it updates its notes. They lack what has changed
	// while the node was down.
	firstNotesRefresh = 20 * time.Second
	// maxCalls is the number of nodes that are called at the same time.
	maxCalls = 16
	// maxNotesOfNode is the size of all notes that are accepted from one node, in bytes.
	maxNotesOfNode = 256 << 20
	// noteOverhead is the memory that ManifestNotes needs for one note besides its content, in bytes. It counts against
	// maxNotesOfNode for an ordinary member, which could send millions of tiny notes.
	noteOverhead = 1 << 10
	// notesTimeout bounds the time for reading the notes of one node.
	notesTimeout = 5 * time.Minute
)

// refreshNotes updates the recovery notes of all manifests on this node from the catalog: soon after the start, and then about
// every Config.NotesEvery, with random delays. Errors are only logged. It blocks until ctx ends and returns the cause.
func (r *Replicator) refreshNotes(ctx context.Context) error {
	for wait := min(firstNotesRefresh, r.cfg.NotesEvery); ; wait = r.cfg.NotesEvery {
		if err := sleep.For(ctx, wait/2+rand.N(wait)); err != nil {
			return err
		}
		if err := r.refreshNotesOf(ctx, r.local.manifests()); err != nil && ctx.Err() == nil {
			r.log.Debug("recovery notes not updated", slog.Any("error", err))
		}
	}
}

// checkClaims replaces the recovery notes that ordinary members have sent with the catalog's notes, on disk. Every
// checkClaimsEvery it handles the notes that are at least that old. It logs errors of the catalog or the disk, and
// tries again in the next round. It blocks until ctx ends and returns the cause.
func (r *Replicator) checkClaims(ctx context.Context) error {
	for {
		if err := sleep.For(ctx, checkClaimsEvery); err != nil {
			return err
		}
		if err := r.refreshNotesOf(ctx, r.local.claims.manifests(time.Now().Add(-checkClaimsEvery))); err != nil && ctx.Err() == nil {
			r.log.Debug("new recovery notes not checked", slog.Any("error", err))
		}
	}
}

// refreshNotesOf reads the notes of manifests from the catalog and merges them into the recovery notes on disk. They
// replace notes of ordinary members that are older than checkClaimsEvery. It skips manifests that are not on this node. It
// fails when the catalog cannot be asked or a note cannot be written; notes written before stay.
// Without a quorum, it also skips manifests that ordinary members have brought.
func (r *Replicator) refreshNotesOf(ctx context.Context, manifests []oci.Digest) error {
	before := time.Now().Add(-checkClaimsEvery)
	for some := range slices.Chunk(manifests, linkedBatch) {
		// The notes may come from an old replica. A member must not revive a deleted image by sending its manifest.
		brought := r.local.unlinked.broughtOrArriving
		if i := slices.IndexFunc(some, brought); i >= 0 {
			if _, err := r.catalog.Linked(ctx, some[i:i+1]); err != nil {
				some = slices.DeleteFunc(some, brought)
			}
		}
		notes, err := r.catalog.Notes(ctx, some)
		if err != nil {
			return err
		}
		for _, d := range some {
			if err := r.local.refreshNote(d, notes[d], before); err != nil && !errors.Is(err, oci.ErrNotFound) {
				return fmt.Errorf("update the recovery note of %s: %w", d, err)
			}
		}
		r.local.claims.forget(some, before)
	}
	return nil
}

// manifests returns the hosted blobs on this node that may be manifests or have recovery notes. Only the catalog can tell: an
// ordinary member may send a manifest without its note.
func (l *localCopies) manifests() (digests []oci.Digest) {
	l.store.EachHosted(func(d oci.Digest, size int64) bool {
		if size <= oci.MaxManifestBytes || l.hasNotes(d) {
			digests = append(digests, d)
		}
		return true
	})
	return digests
}

// hasNotes reports whether manifest d has recovery notes on this node, known or claimed ones.
func (l *localCopies) hasNotes(d oci.Digest) bool {
	return len(l.store.Note(d)) > 0 || len(l.store.Claims(d)) > 0
}

// A ManifestNote is the recovery note of one manifest for which one node vouches.
type ManifestNote struct {
	// Node is the ID of the node that vouches. A trusted node vouches for what it knows from the catalog or from other
	// trusted nodes. An ordinary member vouches for the notes beside its own copies, and for those that it has sent to
	// trusted nodes. Such a note may be forged.
	Node      string
	Claimed   bool // Node has sent the note to another node, at an unknown time
	Digest    oci.Digest
	MediaType string
	Size      int64
	Note      []byte
}

// ManifestNotes reads the recovery notes from all nodes that are up, and returns them sorted by digest and node. answered has
// the IDs of the nodes that have sent all their notes. ManifestNotes works without a quorum of the catalog. Other nodes answer only
// trusted nodes. The error joins a *NodeError for each node that failed (see NodeErrors); the notes that were read are returned all the same.
func (r *Replicator) ManifestNotes(ctx context.Context) (notes []ManifestNote, answered []string, err error) {
	type key struct {
		node    string
		digest  oci.Digest
		claimed bool
	}
	var mu sync.Mutex
	all := make(map[key]ManifestNote)
	add := func(k key, item *copiespb.ListNotesReply_Item, note []byte) {
		mu.Lock()
		defer mu.Unlock()
		note = r.local.mergeNotes(all[k].Note, note)
		if len(note) > 0 {
			all[k] = ManifestNote{Node: k.node, Claimed: k.claimed, Digest: k.digest, MediaType: item.GetMediaType(), Size: item.GetSize(), Note: note}
		}
	}
	err = r.onAllNodes(ctx, func(ctx context.Context, node member.Member) error {
		err := r.readNotes(ctx, node, func(item *copiespb.ListNotesReply_Item, d oci.Digest) {
			add(key{node.ID, d, false}, item, item.GetNote())
			if node.ID == r.cfg.Node || r.trusted(node.ID) { // an ordinary member could invent claims of others
				for from, claim := range item.GetClaims() {
					add(key{from, d, true}, item, claim)
				}
			}
		})
		if err == nil {
			mu.Lock()
			defer mu.Unlock()
			answered = append(answered, node.ID)
		}
		return err
	})
	return slices.SortedFunc(maps.Values(all), func(a, b ManifestNote) int {
		return cmp.Or(strings.Compare(a.Digest.String(), b.Digest.String()), strings.Compare(a.Node, b.Node))
	}), answered, err
}

// readNotes calls f for every manifest with recovery notes on a node, which may be this one. It fails when the node
// cannot be reached, has not sent all after notesTimeout, or sends an invalid note or more than maxNotesOfNode bytes,
// and when ctx ends. f may have been called for some notes before.
func (r *Replicator) readNotes(ctx context.Context, node member.Member, f func(*copiespb.ListNotesReply_Item, oci.Digest)) error {
	if node.ID == r.cfg.Node {
		r.local.eachNote(func(item *copiespb.ListNotesReply_Item, d oci.Digest) bool {
			f(item, d)
			return ctx.Err() == nil
		})
		return ctx.Err()
	}
	ctx, cancel := context.WithTimeout(ctx, notesTimeout)
	defer cancel()
	client, err := r.peers.client(node)
	if err != nil {
		return err
	}
	stream, err := client.ListNotes(ctx, &copiespb.ListNotesRequest{})
	if err != nil {
		return err
	}
	seen := make(map[oci.Digest]bool)
	for bytes := 0; bytes < maxNotesOfNode; {
		reply, err := stream.Recv()
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		for _, item := range reply.GetItems() {
			d, err := oci.ParseDigest(item.GetDigest())
			if size := max(len(item.GetNote()), total(item.GetClaims())); err != nil || seen[d] || size > blobstore.MaxNoteBytes {
				return fmt.Errorf("invalid or repeated recovery note of %d bytes for %.80q", size, item.GetDigest())
			}
			seen[d] = true
			f(item, d)
		}
		bytes += proto.Size(reply) + 1
		if !r.trusted(node.ID) {
			bytes += noteOverhead * len(reply.GetItems())
		}
	}
	return errors.New("too many recovery notes")
}

// eachNote calls f for every hosted manifest on this node that has recovery notes, until f returns false. It skips
// manifests that cannot be read.
func (l *localCopies) eachNote(f func(*copiespb.ListNotesReply_Item, oci.Digest) bool) {
	l.store.EachHosted(func(d oci.Digest, size int64) bool {
		info, err := l.store.Stat(d)
		if err != nil || !l.hasNotes(d) {
			return true
		}
		return f(&copiespb.ListNotesReply_Item{
			Digest: d.String(), MediaType: info.MediaType, Size: size, Note: l.store.Note(d), Claims: l.store.Claims(d),
		}, d)
	})
}

// ListNotes sends a trusted node the recovery notes of all hosted manifests on this node, in messages of 1 to 3 MiB. It
// fails with codes.PermissionDenied for an ordinary member, and when the stream does.
func (s *server) ListNotes(_ *copiespb.ListNotesRequest, stream grpc.ServerStreamingServer[copiespb.ListNotesReply]) error {
	if err := s.r.trusted.check(stream.Context()); err != nil {
		return err
	}
	reply, size := &copiespb.ListNotesReply{}, 0
	var err error
	s.r.local.eachNote(func(item *copiespb.ListNotesReply_Item, _ oci.Digest) bool {
		reply.Items = append(reply.Items, item)
		if size += proto.Size(item); size >= maxNotesBytes {
			err = stream.Send(reply)
			reply, size = &copiespb.ListNotesReply{}, 0
		}
		return err == nil
	})
	if err == nil && len(reply.GetItems()) > 0 {
		err = stream.Send(reply)
	}
	return err
}

// A NodeError says that one node failed at something that all nodes were asked to do.
type NodeError struct {
	Node string // its ID
	Err  error
}

func (e *NodeError) Error() string { return "node " + e.Node + ": " + e.Err.Error() }

func (e *NodeError) Unwrap() error { return e.Err }

// NodeErrors splits an error of ManifestNotes or CollectFarm into the errors of the single nodes. It returns nil for
// nil and for any other error.
func NodeErrors(err error) []*NodeError {
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok {
		return nil
	}
	var out []*NodeError
	for _, one := range joined.Unwrap() {
		if e, ok := errors.AsType[*NodeError](one); ok {
			out = append(out, e)
		}
	}
	return out
}

// onAllNodes calls do for this node and for all others that are up, at most maxCalls at the same time. It waits for all
// calls, also when some fail. The error joins a *NodeError for each call that failed.
func (r *Replicator) onAllNodes(ctx context.Context, do func(context.Context, member.Member) error) error {
	nodes := append([]member.Member{{ID: r.cfg.Node}}, r.farm.Others()...)
	errs := make([]error, len(nodes))
	var g errgroup.Group
	g.SetLimit(maxCalls)
	for i, node := range nodes {
		g.Go(func() error {
			if err := do(ctx, node); err != nil {
				errs[i] = &NodeError{node.ID, err}
			}
			return nil
		})
	}
	_ = g.Wait()
	return errors.Join(errs...)
}
