package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/search"
)

// maxDocument is the maximum size of a peer's response in bytes. It is large enough for an unpaginated tag list.
const maxDocument = 17 << 20

// QueryOwner sends q to the server that owns key and returns its response or error, such as oci.ErrNotFound. If that
// server cannot reach the upstream, or receives status 403, 429 or 5xx, the query fails over to the next server.
// QueryOwner uses gossip to find servers, but requires each to present a server certificate.
//
// If this node is the owner or no peer can access the repository, QueryOwner calls local to answer the query. It also
// calls local after all servers have failed, unless upstream fallback is disabled.
func (t *Tracker) QueryOwner(
	ctx context.Context, key string, q Query, local func(context.Context, search.Attempt) (Response, error),
) (Response, error) {
	var first atomic.Pointer[Response]
	keep := func(response Response, err error) error {
		if err == nil {
			first.CompareAndSwap(nil, &response)
		}
		return err
	}

	err := t.RunSearch(ctx, search.Request{
		Owner: func(view *ring.View, without []string) string { return t.serverFor(view, key, q, without) },
		Remote: func(ctx context.Context, m member.Member, _ []string) error {
			return keep(t.queryServer(ctx, m, q))
		},
		Local:      func(ctx context.Context, a search.Attempt) error { return keep(local(ctx, a)) },
		HedgeDelay: q.HedgeDelay,
		// With repeated hedging, a slow upstream ends up being queried by every node. Allow that only for tags, because
		// manifest requests count against rate limits and verifying a blob may require downloading it.
		RepeatHedge: q.Kind == ResolveTag,
		SecondTry: func(err error, _ bool) bool {
			_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
			return isLimited || errors.Is(err, oci.ErrServerStatus)
		},
	})
	if err != nil {
		return Response{}, err
	}

	return *first.Load(), nil
}

// serverFor returns the server to send q to, excluding the given nodes. This is the owner of key, which usually
// identifies the repository. After a failover, manifest requests are routed by digest instead, which spreads them over
// all servers. This helps because upstreams apply rate limits per address.
func (t *Tracker) serverFor(view *ring.View, key string, q Query, without []string) string {
	if q.Kind == GetManifest && slices.Contains(without, t.serverOwner(view, key, t.gone())) {
		key = q.Reference.Digest.String()
	}
	return t.serverOwner(view, key, without)
}

// IsOwnedByServer reports whether a server is expected to download the blob d. Like IsServer, it is only a hint.
func (t *Tracker) IsOwnedByServer(d oci.Digest) bool {
	return t.IsServer(t.deps.Members.View().OwnerWithout(d, t.Lost()...))
}

// queryServer sends q to one server. Its errors follow the conventions of search.Request.Remote.
func (t *Tracker) queryServer(ctx context.Context, m member.Member, q Query) (_ Response, err error) {
	if q.Token == "" && !q.Anonymous {
		if q.Token, err = t.pullToken(ctx, q.Repository); err != nil {
			return Response{}, &search.MovedError{Node: t.cfg.Self.ID} // client credentials never leave the node
		}
	}

	client, err := t.client(m)
	if err != nil {
		return Response{}, err
	}

	reply, err := client.Document(ctx, encodeQuery(q), grpc.MaxCallRecvMsgSize(maxDocument))
	if err != nil {
		return Response{}, fmt.Errorf("%w: server %s: %w", search.ErrInterrupted, m.Label(), err)
	}

	t.deps.Peers.MarkAlive(m.ID)
	_ = t.deps.Peers.Download.Spend(int64(len(reply.GetBody()))) // charge the rate limit, but don't block the client
	return t.checkedResponse(m, q, reply)
}

// checkedResponse decodes the reply to q, and checks a manifest against its digest (P2).
func (t *Tracker) checkedResponse(m member.Member, q Query, reply *trackerpb.DocumentReply) (Response, error) {
	a, err := decodeResponse(m.Label(), reply)
	if err != nil || q.Kind != GetManifest || q.CheckToken || q.Background {
		return a, err
	}

	a.Digest = q.Reference.Digest
	if !t.verifyManifest(m.ID, a.Digest, a.Body) {
		mismatch := &oci.MismatchError{Digest: a.Digest, Piece: -1}
		return Response{}, &search.CorruptPeerDataError{Node: m.ID, Err: mismatch}
	}

	return a, nil
}

// verifyManifest reports whether raw matches the digest d. If not, it distrusts the node that sent raw.
func (t *Tracker) verifyManifest(id string, d oci.Digest, raw []byte) bool {
	if oci.FromBytes(d.Algorithm(), raw) == d {
		return true
	}
	t.log.Error("peer sent a manifest that does not match the requested digest", slog.String("peer", id),
		slog.String("digest", d.String()))
	t.Distrust(d, id)
	return false
}

// QueryServers returns the other servers' cached responses to q.
func (t *Tracker) QueryServers(ctx context.Context, q Query) []Response {
	q.CachedOnly = true
	return queryAll(t.liveServers(), func(m member.Member) (Response, error) {
		var reply *trackerpb.DocumentReply
		err := t.call(ctx, m, func(ctx context.Context, client trackerpb.TrackerClient) (err error) {
			reply, err = client.Document(ctx, encodeQuery(q), grpc.MaxCallRecvMsgSize(maxDocument))
			return err
		})
		if err != nil {
			return Response{}, err
		}
		return decodeResponse(m.Label(), reply)
	})
}

// maxHolders is how many holders are tried in each step of FetchManifest.
const maxHolders = 3

// ownerWaitShare divides the hedge delay to get the time for which FetchManifest queries only the owner.
const ownerWaitShare = 5

// FetchManifest fetches manifest d from a peer and verifies its digest. It tries the known holders first, then the
// holders reported by the digest's owner. If allMembers is set or the owner's records are incomplete, it also searches
// the members selected by nodesToQuery. In a large farm, that is only a subset of the members.
func (t *Tracker) FetchManifest(ctx context.Context, d oci.Digest, allMembers bool) (manifest []byte, ok bool) {
	tried := t.Distrusted(d)
	trySome := func(ids []string) bool {
		ids = slices.DeleteFunc(ids, func(id string) bool { return slices.Contains(tried, id) })
		for _, id := range ids[:min(len(ids), maxHolders)] {
			tried = append(tried, id)
			if manifest, ok = t.fetchFromHolder(ctx, id, d); ok {
				return true
			}
		}
		return false
	}

	if trySome(t.Holders(d, t.Lost(), maxHolders)) {
		return manifest, true
	}

	// The search below queries the owner again, so do not wait until the owner counts as unresponsive.
	briefly, cancel := context.WithTimeout(ctx, t.deps.Peers.HedgeDelay()/ownerWaitShare)
	defer cancel()
	listed, complete := t.queryOwnerForHolders(briefly, d)
	if trySome(listed) {
		return manifest, true
	}
	if complete && !allMembers {
		return nil, false
	}

	var found, reported []string
	for _, h := range t.locate(ctx, d, t.nodesToQuery(d, allMembers), nil, tried) {
		if h.Whole {
			found = append(found, h.Node.ID)
		}
		reported = append(reported, h.holders...)
	}

	reported = slices.DeleteFunc(reported, func(id string) bool { return slices.Contains(found, id) })
	trySome(append(found, reported...))
	return manifest, ok
}

// IsHeld reports whether any live node has stored the blob or manifest d.
func (t *Tracker) IsHeld(ctx context.Context, d oci.Digest) bool {
	if t.isStored(d) || len(t.Holders(d, nil, 1)) > 0 {
		return true
	}
	if listed, complete := t.queryOwnerForHolders(ctx, d); len(listed) > 0 || complete {
		return len(listed) > 0
	}
	return t.FindHolder(ctx, d, nil, false) != ""
}

// queryOwnerForHolders asks the owner of d which nodes have the blob, and reports whether the owner's records are
// complete. The result is empty if this node is the owner or the owner does not respond.
func (t *Tracker) queryOwnerForHolders(ctx context.Context, d oci.Digest) (ids []string, complete bool) {
	owner, ok := t.deps.Members.Lookup(t.deps.Members.View().Owner(d))
	if !ok || owner.ID == t.cfg.Self.ID || t.isGone(owner.ID) {
		return nil, false
	}

	found := t.locate(ctx, d, []member.Member{owner}, nil, nil)
	if len(found) == 0 {
		return nil, false
	}

	ids = found[0].holders
	if found[0].Whole {
		ids = append([]string{owner.ID}, ids...)
	}
	return ids, found[0].settled
}

// fetchFromHolder requests a manifest from one node and verifies it. If the node does not have the manifest, it is
// removed from the list of holders.
func (t *Tracker) fetchFromHolder(ctx context.Context, id string, d oci.Digest) ([]byte, bool) {
	m, ok := t.deps.Members.Lookup(id)
	if !ok {
		return nil, false
	}

	var reply *trackerpb.ManifestReply
	err := t.call(ctx, m, func(ctx context.Context, client trackerpb.TrackerClient) (err error) {
		reply, err = client.Manifest(ctx, &trackerpb.ManifestRequest{Digest: d.String()},
			grpc.MaxCallRecvMsgSize(maxDocument))
		return err
	})
	if status.Code(err) == codes.NotFound {
		t.holders.remove(d, id)
	}
	if err != nil || !t.verifyManifest(id, d, reply.GetBody()) {
		return nil, false
	}

	_ = t.deps.Peers.Download.Spend(int64(len(reply.GetBody())))
	return reply.GetBody(), true
}
