package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
)

// maxDocument is the largest answer of a peer in bytes: a list of tags from a registry that does not page.
const maxDocument = 17 << 20

// Ask gets a document from the trusted node that owns it. The position of key on the ring decides which node that is. Ask
// fails with the error of the node that has answered, such as oci.ErrNotFound, and with oci.ErrUnavailable when none can.
//
// Ask calls here in three cases: this node is the owner; only a client of this node can read the repository; no owner can
// answer, and this node may read the upstream. A manifest is checked against its digest. A node that sends another one is not
// asked for it again.
func (t *Tracker) Ask(ctx context.Context, key string, q Question, here func(context.Context) (Answer, error)) (Answer, error) {
	var answer Answer
	err := t.AskOwner(ctx, Search{
		Owner:   func(view *ring.View, without []string) string { return t.ServerOwner(view, key, without) },
		Without: t.liarsAbout(manifestIn(q)), Limit: t.documents,
		Ask: func(ctx context.Context, m member.Member, _ []string) (err error) {
			if q.Token == "" && q.Kind != GetVisibility { // the upstream is asked for that without a credential
				if q.Token, err = t.pullToken(ctx, q.Repository); err != nil {
					return &MovedError{t.cfg.Self.ID}
				}
			}
			answer, err = t.askNode(ctx, m, q)
			if q.Token == "" && errors.Is(err, oci.ErrUnauthorized) && !t.IsServer(t.cfg.Self.ID) {
				return &MovedError{t.cfg.Self.ID} // the other node has read nothing for an ordinary member with the farm's credential
			}
			return err
		},
		Here: func(ctx context.Context, _ []string, _ bool) (err error) {
			answer, err = here(ctx)
			return err
		},
	})
	if err != nil {
		return Answer{}, err
	}
	return answer, nil
}

// maxHolders is how many holders are asked for a manifest before the upstream is.
const maxHolders = 3

// AskHolders gets a manifest from a node that has it cached, trusted or not. An owner calls it before it reads the upstream.
// It asks the known holders, then those that the digest's owner on the ring names. At last it asks all members, but only when
// that owner may not know every holder, or when everywhere is true. ok is false when no node has sent the manifest. A node
// that answers "not found" is removed from the known holders.
func (t *Tracker) AskHolders(ctx context.Context, d oci.Digest, q Question, everywhere bool) (a Answer, ok bool) {
	q.CachedOnly = true
	asked := t.liarsAbout(d)
	ask := func(ids []string) bool {
		for left := maxHolders; len(ids) > 0 && left > 0; ids = ids[1:] {
			if slices.Contains(asked, ids[0]) {
				continue
			}
			var err error
			if a, err = t.askHolder(ctx, ids[0], q); err == nil {
				return true
			}
			if errors.Is(err, oci.ErrNotFound) {
				t.holders.remove(d, ids[0])
			}
			asked = append(asked, ids[0])
			left--
		}
		return false
	}
	if ask(t.Holders(d, t.Lost(), maxHolders)) {
		return a, true
	}
	named, complete := t.askOwnerForHolders(ctx, d)
	if ask(named) {
		return a, true
	}
	if complete && !everywhere {
		return Answer{}, false
	}
	var found []string
	for _, h := range t.locate(ctx, d, t.whoMayKnow(d, everywhere), nil) {
		if h.Whole {
			found = append(found, h.Node.ID)
		}
	}
	if ask(found) {
		return a, true
	}
	return Answer{}, false
}

// askOwnerForHolders asks the digest's owner on the ring which nodes have the whole blob. complete is true when the owner knows
// all of them. It returns nothing when this node is the owner, and when the owner does not answer.
func (t *Tracker) askOwnerForHolders(ctx context.Context, d oci.Digest) (ids []string, complete bool) {
	owner, ok := t.parts.Members.Lookup(t.parts.Members.View().Owner(d))
	if !ok || owner.ID == t.cfg.Self.ID || t.isGone(owner.ID) {
		return nil, false
	}
	found := t.locate(ctx, d, []member.Member{owner}, nil)
	if len(found) == 0 {
		return nil, false
	}
	if ids = found[0].holders; found[0].Whole {
		ids = append([]string{owner.ID}, ids...)
	}
	return ids, found[0].settled
}

// askHolder asks one node for a document, for Config.HolderTimeout at most. It fails with a LostError when the node cannot be
// reached, with a FalseError when it sends another manifest, and otherwise with the error in its reply.
func (t *Tracker) askHolder(ctx context.Context, id string, q Question) (Answer, error) {
	m, ok := t.parts.Members.Lookup(id)
	if !ok {
		return Answer{}, &LostError{id, errors.New("it is not a member")}
	}
	ctx, cancel := t.parts.Peers.Latency.WithTimeout(ctx, t.cfg.HolderTimeout)
	defer cancel()
	return t.askNode(ctx, m, q)
}

// AskMembers asks all other trusted nodes for what they have cached of a document. It waits for Config.AskTimeout at most and
// returns the answers that have come. Nodes without the document are left out.
func (t *Tracker) AskMembers(ctx context.Context, q Question) []Answer {
	q.CachedOnly = true
	ctx, cancel := t.parts.Peers.Latency.WithTimeout(ctx, t.cfg.AskTimeout)
	defer cancel()
	var mu sync.Mutex
	var answers []Answer
	var g errgroup.Group
	g.SetLimit(peers.MaxParallel)
	for _, m := range t.parts.Members.Others() {
		if !t.IsServer(m.ID) {
			continue
		}
		g.Go(func() error {
			reply, err := t.call(ctx, m, q)
			if err != nil && ctx.Err() == nil && t.parts.Peers.Reachable(ctx, m) { // it may have restarted
				reply, err = t.call(ctx, m, q)
			}
			if err != nil {
				return nil
			}
			if a, err := t.decodeAnswer(m.ID, q, reply); err == nil {
				mu.Lock()
				defer mu.Unlock()
				answers = append(answers, a)
			}
			return nil
		})
	}
	_ = g.Wait() // none fails
	return answers
}

// askNode asks one node for a document, and once more when the call fails although the node is alive. It returns a
// LostError when the node cannot be reached, and adds it to the list of lost nodes. It returns a FalseError when the node
// sends another manifest, oci.ErrUnavailable when both calls fail, and otherwise the error in the reply.
func (t *Tracker) askNode(ctx context.Context, m member.Member, q Question) (Answer, error) {
	var err error
	for range 2 {
		var reply *trackerpb.DocumentReply
		err = t.parts.Peers.Watch(ctx, m, func(ctx context.Context) error {
			var err error
			reply, err = t.call(ctx, m, q)
			return err
		})
		if err == nil {
			_ = t.parts.Peers.Download.Spend(int64(len(reply.GetBody()))) // a client waits: pieces make up for it
			return t.decodeAnswer(m.ID, q, reply)
		}
		if ctx.Err() != nil {
			return Answer{}, context.Cause(ctx)
		}
		if errors.Is(err, peers.ErrSilent) || !t.parts.Peers.Reachable(ctx, m) {
			t.parts.Peers.MarkLost(ctx, m.ID)
			return Answer{}, &LostError{m.ID, err}
		}
	}
	return Answer{}, fmt.Errorf("ask %s: %w: %w", m.ID, oci.ErrUnavailable, err)
}

// call sends a question to a node and returns the reply, which may contain an error. It fails when the node cannot be
// reached, when another node answers at its address, and when ctx ends.
func (t *Tracker) call(ctx context.Context, m member.Member, q Question) (*trackerpb.DocumentReply, error) {
	c, err := t.client(m)
	if err != nil {
		return nil, err
	}
	return c.Document(ctx, &trackerpb.DocumentRequest{
		Kind: trackerpb.DocumentRequest_Kind(q.Kind), Upstream: q.Repository.Upstream, Repository: q.Repository.Path,
		Reference: q.Reference.String(), N: int32(q.N), Last: q.Last, Accept: q.Accept, CachedOnly: q.CachedOnly,
		Token: q.Token, Blob: q.Blob,
	}, grpc.MaxCallRecvMsgSize(maxDocument))
}

// client returns the client for calls to a node. It sends nothing yet. A call fails when another node answers at the address.
// client itself fails when the address is invalid, and when this node stops.
func (t *Tracker) client(m member.Member) (trackerpb.TrackerClient, error) {
	c, err := t.parts.Peers.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}
	return trackerpb.NewTrackerClient(peerid.Bind(c, m.ID)), nil
}

// decodeAnswer converts the reply of a node. It fails with the error in the reply, and with oci.ErrUnavailable when the digest
// is malformed, or is missing for a tag (unless q.CachedOnly). It fails with a FalseError when the body is not the manifest
// that q names; the node is then not asked for that manifest again for some time.
//
// From an ordinary member it accepts manifests only, and of these only what the digest proves. All else from such a member is
// an oci.ErrUnavailable.
func (t *Tracker) decodeAnswer(id string, q Question, reply *trackerpb.DocumentReply) (Answer, error) {
	if reply.GetError() != nil {
		return Answer{}, peers.DecodeError(reply.GetError(), id, oci.Digest{})
	}
	trusted := t.IsServer(id)
	if !trusted && q.Kind != GetManifest {
		return Answer{}, fmt.Errorf("%s is no trusted node: %w", id, oci.ErrUnavailable)
	}
	a := Answer{
		MediaType: reply.GetMediaType(), Size: reply.GetSize(), Body: reply.GetBody(), Link: reply.GetLink(),
		Stale: reply.GetStale(), Filtered: reply.GetFiltered(), Linked: reply.GetLinked(),
		Age: milliseconds(reply.GetAgeMs()), Via: append(reply.GetVia(), id),
		Visibility: Visibility(reply.GetVisibility()), FarmMayRead: reply.GetFarmMayRead(),
		VisibilityAge: milliseconds(reply.GetVisibilityAgeMs()),
	}
	var err error
	if reply.GetDigest() != "" {
		if a.Digest, err = oci.ParseDigest(reply.GetDigest()); err != nil {
			return Answer{}, fmt.Errorf("%s answers with a malformed digest: %w", id, errors.Join(oci.ErrUnavailable, err))
		}
	}
	if q.Kind == ResolveTag && a.Digest.IsZero() && !q.CachedOnly { // a cache may say that there is no such tag
		return Answer{}, fmt.Errorf("%s answers with a tag without digest: %w", id, oci.ErrUnavailable)
	}
	if q.Kind != GetManifest {
		return a, nil
	}
	d := q.Reference.Digest
	if d.IsZero() || oci.FromBytes(d.Algorithm(), a.Body) != d {
		t.log.Error("a node sent another manifest than the one asked for", slog.String("peer", id), slog.String("digest", d.String()))
		t.liars.Add(liar{d, id})
		return Answer{}, &FalseError{id, &oci.MismatchError{Digest: d, Piece: -1}}
	}
	if a.Digest = d; !trusted {
		return Answer{Digest: d, MediaType: oci.DetectManifestType(a.Body), Size: int64(len(a.Body)), Body: a.Body}, nil
	}
	return a, nil
}

// manifestIn returns the digest of the manifest that q asks for, or the zero digest for other kinds of questions.
func manifestIn(q Question) oci.Digest {
	if q.Kind != GetManifest {
		return oci.Digest{}
	}
	return q.Reference.Digest
}

// liarsAbout returns the nodes that have lately sent wrong bytes for a digest, or do not have what they have announced.
func (t *Tracker) liarsAbout(d oci.Digest) []string {
	var ids []string
	for _, l := range t.liars.Keys() {
		if l.digest == d {
			ids = append(ids, l.node)
		}
	}
	return ids
}

// milliseconds returns n milliseconds, or 0 when n is negative: an answer from the future would never become old.
func milliseconds(n int64) time.Duration { return time.Duration(max(0, n)) * time.Millisecond }
