package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
)

// maxDocument is the largest answer of a peer in bytes: a list of tags from a registry that does not page.
const maxDocument = 17 << 20

// Ask sends q to the server that owns key, and returns its answer or its error, such as oci.ErrNotFound. Gossip only suggests whom to
// ask. The table of roles sends the question to no node without a server's certificate.
//
// Ask calls here in three cases: this node is that server; only a client of this node can read the repository; no server can
// answer, and this node may read the upstream. Otherwise the error for the last case is oci.ErrUnavailable.
func (t *Tracker) Ask(ctx context.Context, key string, q Question, here func(context.Context) (Answer, error)) (Answer, error) {
	var answer Answer
	err := t.AskOwner(ctx, Search{
		Owner: func(view *ring.View, without []string) string { return t.ServerOwner(view, key, without) },
		Limit: t.documents,
		Ask: func(ctx context.Context, m member.Member, _ []string) (err error) {
			if q.Token == "" && !q.Anonymous {
				if q.Token, err = t.pullToken(ctx, q.Repository); err != nil {
					return &MovedError{t.cfg.Self.ID} // a client's login stays on its node
				}
			}
			answer, err = t.askServer(ctx, m, q)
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

// askServer asks one server, and once more when the call fails although the server is alive. Its errors are those that AskOwner acts on.
func (t *Tracker) askServer(ctx context.Context, m member.Member, q Question) (Answer, error) {
	var err error
	for range 2 {
		var reply *trackerpb.DocumentReply
		err = t.parts.Peers.Watch(ctx, m, func(ctx context.Context) (err error) {
			reply, err = t.callDocument(ctx, m, q)
			return err
		})
		if err == nil {
			_ = t.parts.Peers.Download.Spend(int64(len(reply.GetBody()))) // a client waits: pieces make up for it
			return t.checkedAnswer(m.ID, q, reply)
		}
		if ctx.Err() != nil {
			return Answer{}, context.Cause(ctx)
		}
		if errors.Is(err, peers.ErrSilent) || !t.parts.Peers.Reachable(ctx, m) {
			t.parts.Peers.MarkLost(ctx, m.ID)
			return Answer{}, &LostError{m.ID, err}
		}
	}
	return Answer{}, fmt.Errorf("%w: %w", oci.FarmError("the server "+m.Label()+" does not answer"), err)
}

// checkedAnswer decodes the reply to q, and checks a manifest against its digest (P2).
func (t *Tracker) checkedAnswer(id string, q Question, reply *trackerpb.DocumentReply) (Answer, error) {
	a, err := decodeAnswer(id, reply)
	if err != nil || q.Kind != GetManifest || q.CheckToken {
		return a, err
	}
	a.Digest = q.Reference.Digest
	if !t.isManifest(id, a.Digest, a.Body) {
		return Answer{}, &FalseError{id, &oci.MismatchError{Digest: a.Digest, Piece: -1}}
	}
	return a, nil
}

// isManifest reports whether raw, which the node id has sent, has the digest d. If not, that node does not count as a holder of d for
// some time.
func (t *Tracker) isManifest(id string, d oci.Digest, raw []byte) bool {
	if oci.FromBytes(d.Algorithm(), raw) == d {
		return true
	}
	t.log.Error("a node sent another manifest than the one asked for", slog.String("peer", id), slog.String("digest", d.String()))
	t.liars.Add(liar{d, id})
	return false
}

// AskServers returns what the other servers have cached for q. It waits for Config.AskTimeout at most.
func (t *Tracker) AskServers(ctx context.Context, q Question) []Answer {
	q.CachedOnly = true
	ctx, cancel := t.parts.Peers.Latency.WithTimeout(ctx, t.cfg.AskTimeout)
	defer cancel()
	var mu sync.Mutex
	var answers []Answer
	var g errgroup.Group
	g.SetLimit(peers.MaxParallel)
	lost := t.parts.Peers.Lost()
	for _, m := range t.parts.Members.Others() {
		if !t.IsServer(m.ID) || slices.Contains(lost, m.ID) {
			continue
		}
		g.Go(func() error {
			reply, err := t.callDocument(ctx, m, q)
			if err != nil && ctx.Err() == nil && t.parts.Peers.Reachable(ctx, m) { // it may have restarted
				reply, err = t.callDocument(ctx, m, q)
			}
			if err != nil {
				return nil
			}
			if a, err := decodeAnswer(m.ID, reply); err == nil {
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

func (t *Tracker) callDocument(ctx context.Context, m member.Member, q Question) (*trackerpb.DocumentReply, error) {
	c, err := t.client(m)
	if err != nil {
		return nil, err
	}
	return c.Document(ctx, encodeQuestion(q), grpc.MaxCallRecvMsgSize(maxDocument))
}

// maxHolders is how many holders are asked for a manifest in each step of AskHolders.
const maxHolders = 3

// AskHolders gets the manifest d from any node that has it; the digest proves the bytes. It asks the known holders, then those that the
// digest's owner on the ring names. At last it asks all members, but only when that owner may not know every holder, or with everywhere.
func (t *Tracker) AskHolders(ctx context.Context, d oci.Digest, everywhere bool) (manifest []byte, ok bool) {
	asked := t.liarsAbout(d)
	askSome := func(ids []string) bool {
		ids = slices.DeleteFunc(ids, func(id string) bool { return slices.Contains(asked, id) })
		for _, id := range ids[:min(len(ids), maxHolders)] {
			asked = append(asked, id)
			if manifest, ok = t.askHolder(ctx, id, d); ok {
				return true
			}
		}
		return false
	}
	if askSome(t.Holders(d, t.Lost(), maxHolders)) {
		return manifest, true
	}
	named, complete := t.askOwnerForHolders(ctx, d)
	if askSome(named) {
		return manifest, true
	}
	if complete && !everywhere {
		return nil, false
	}
	var found []string
	for _, h := range t.locate(ctx, d, t.whoMayKnow(d, everywhere), nil) {
		if h.Whole || h.lastResort {
			found = append(found, h.Node.ID)
		}
	}
	askSome(found)
	return manifest, ok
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
	ids = found[0].holders
	if found[0].Whole || found[0].lastResort {
		ids = append([]string{owner.ID}, ids...)
	}
	return ids, found[0].settled
}

// askHolder asks one node for a manifest, for Config.HolderTimeout at most. A node that does not have it no longer counts as a holder.
func (t *Tracker) askHolder(ctx context.Context, id string, d oci.Digest) ([]byte, bool) {
	m, ok := t.parts.Members.Lookup(id)
	if !ok {
		return nil, false
	}
	c, err := t.client(m)
	if err != nil {
		return nil, false
	}
	ctx, cancel := t.parts.Peers.Latency.WithTimeout(ctx, t.cfg.HolderTimeout)
	defer cancel()
	q, limit := &trackerpb.ManifestRequest{Digest: d.String()}, grpc.MaxCallRecvMsgSize(maxDocument)
	reply, err := c.Manifest(ctx, q, limit)
	if status.Code(err) == codes.Unavailable && t.parts.Peers.Reachable(ctx, m) { // it may have restarted
		reply, err = c.Manifest(ctx, q, limit)
	}
	if status.Code(err) == codes.NotFound {
		t.holders.remove(d, id)
	}
	if err != nil || !t.isManifest(id, d, reply.GetBody()) {
		return nil, false
	}
	_ = t.parts.Peers.Download.Spend(int64(len(reply.GetBody())))
	return reply.GetBody(), true
}

// client returns the client for calls to a node, bound to its id. It sends nothing yet.
func (t *Tracker) client(m member.Member) (trackerpb.TrackerClient, error) {
	c, err := t.parts.Peers.Conn(m.PeerAddr)
	if err != nil {
		return nil, err
	}
	return trackerpb.NewTrackerClient(peerid.Bind(c, m.ID)), nil
}

// liarsAbout returns the nodes that have lately sent wrong bytes for a manifest.
func (t *Tracker) liarsAbout(d oci.Digest) []string {
	var ids []string
	for _, l := range t.liars.Keys() {
		if l.digest == d {
			ids = append(ids, l.node)
		}
	}
	return ids
}
