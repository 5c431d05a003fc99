package replicas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

const (
	// maxCompared is the number of digests in one message.
	maxCompared    = 4096
	compareTimeout = 10 * time.Second
	// While two summaries differ and neither changes, nodes exchange all digests again after relistAfter times Config.CompareEvery.
	relistAfter = 10
	// relistEqualAfter is that factor for equal summaries. A member can send blobs that make different sets look equal.
	relistEqualAfter = 60
)

// errOtherRing means that two nodes cannot compare their summaries, because they use different rings or catalogs.
var errOtherRing = errors.New("the node uses another ring")

// A comparison says which of this node's blobs another node should have and does not.
type comparison struct {
	own, theirs summary   // of the blobs that belong on both nodes
	listed      time.Time // when the digests behind the summaries were exchanged
	missing     map[oci.Digest]*missingCopy
}

// A missingCopy is a blob that a node should have and does not.
type missingCopy struct {
	since time.Time // when it was noticed
	retry time.Time // no attempt is made before this time
}

// comparePeer compares hosted blobs with the node in share, and updates p.differs. It fails like compare.
// While the rings differ, it returns a comparison together with errOtherRing, once in each Config.CompareEvery. That
// comparison is good for repairs, but not for demotions.
func (c *peerClient) comparePeer(ctx context.Context, l *layout, share *peerShare, p *peerState) (*comparison, error) {
	found, err := c.compare(ctx, l, share, p.found)
	switch {
	case err == nil:
		p.differs = time.Time{}
	case !errors.Is(err, errOtherRing):
	case p.differs.IsZero():
		// Wait first: a node that has just started may know few members, and would send them all its blobs.
		p.differs = time.Now()
	case time.Since(p.differs) >= c.cfg.CompareEvery:
		// One member can keep the rings different for ever, by telling each node something else about itself.
		p.differs = time.Now()
		found, _ = c.compareAnyRing(ctx, l, share, p.found)
	}
	return found, err
}

// compare finds out which of this node's blobs the node in share does not have but should. When the summaries of both nodes are
// equal, it sends all digests only once in relistEqualAfter comparisons. old is the last comparison with that node, or nil. It fails
// with errOtherRing when the node uses another ring, and with another error when the node does not answer within compareTimeout.
func (c *peerClient) compare(ctx context.Context, l *layout, share *peerShare, old *comparison) (*comparison, error) {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	if old == nil {
		old = &comparison{listed: time.Now()}
	}
	reply, err := c.askCompare(ctx, share.node, &copiespb.CompareRequest{RingHash: l.ringHash(), Shared: share.summary.proto()})
	if err != nil {
		return nil, err
	}
	found := &comparison{
		own: share.summary, theirs: summaryFrom(reply.GetShared()), listed: time.Now(), missing: make(map[oci.Digest]*missingCopy),
	}
	unknown := l.digests(share.others)
	switch {
	case found.own == found.theirs && time.Since(old.listed) < relistEqualAfter*c.cfg.CompareEvery:
		found.listed = old.listed
		unknown = slices.AppendSeq(unknown, maps.Keys(old.missing)) // their repairs may still wait
	case found.own == old.own && found.theirs == old.theirs && time.Since(old.listed) < relistAfter*c.cfg.CompareEvery:
		found.listed = old.listed
		for d, m := range old.missing {
			if slices.Contains(share.shared, l.view.Partition(d)) {
				found.missing[d] = m
			}
		}
	default:
		unknown = append(unknown, l.digests(share.shared)...)
	}
	return c.lookUp(ctx, share.node, l.ringHash(), unknown, found, old)
}

// compareAnyRing is like compare, but also works when the node uses another ring. Summaries mean nothing then, so it sends
// all digests in share. It fails with errOtherRing when the node uses another catalog or runs v0.1.0.
func (c *peerClient) compareAnyRing(ctx context.Context, l *layout, share *peerShare, old *comparison) (*comparison, error) {
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	found := &comparison{missing: make(map[oci.Digest]*missingCopy)}
	digests := l.digests(slices.Concat(share.shared, share.others))
	return c.lookUp(ctx, share.node, anyRingHash(l.catalog), digests, found, cmp.Or(old, &comparison{}))
}

// lookUp asks a node which of the digests it has, adds the others to found.missing, and returns found. old is the previous comparison;
// see addMissing. hash is the ring hash for the requests. It fails like askCompare, and then returns nil.
func (c *peerClient) lookUp(ctx context.Context, node member.Member, hash uint64, digests []oci.Digest, found, old *comparison) (*comparison, error) {
	for some := range slices.Chunk(digests, maxCompared) {
		reply, err := c.askCompare(ctx, node, &copiespb.CompareRequest{RingHash: hash, Digests: texts(some)})
		if err != nil {
			return nil, err
		}
		found.addMissing(some, digestSet(reply.GetHave()), old)
	}
	return found, nil
}

// addMissing adds those digests in asked that are not in have to c.missing. A digest that is missing in old as well
// keeps its entry, with the time since when it is missing and the time of the next attempt.
func (c *comparison) addMissing(asked []oci.Digest, have map[oci.Digest]bool, old *comparison) {
	for _, d := range asked {
		switch {
		case have[d]:
		case old.missing[d] != nil:
			c.missing[d] = old.missing[d]
		default:
			c.missing[d] = &missingCopy{since: time.Now()}
		}
	}
}

// askCompare sends q to a node, after it has filled in the sender. It fails with errOtherRing when the reply has another
// ring hash than q, and with another error when the node does not answer.
func (c *peerClient) askCompare(ctx context.Context, node member.Member, q *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	client, err := c.client(node)
	if err != nil {
		return nil, err
	}
	q.Node = c.cfg.Node
	reply, err := client.Compare(ctx, q)
	if err == nil && reply.GetRingHash() != q.GetRingHash() {
		err = errOtherRing
	}
	if err != nil {
		return nil, fmt.Errorf("compare blobs with %s: %w", node.ID, err)
	}
	return reply, nil
}

// Compare tells a peer which hosted blobs this node has. The reply has a summary of the blobs that both nodes must
// keep, and lists those of the peer's digests that are hosted here. When the two nodes use different rings, or this
// node is about to change its own, the reply has neither. A request with anyRingHash gets the list on any ring, and no summary.
//
// Compare fails when the peer gives the ID of another node, when a digest is invalid, or when there are too many.
func (s *server) Compare(ctx context.Context, q *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	if err := peerid.Check(ctx, q.GetNode()); err != nil {
		return nil, err
	}
	digests, err := parseDigests(q.GetDigests(), maxCompared)
	if err != nil {
		return nil, err
	}
	hash := ringHash(s.r.farm.View(), s.r.catalog.ID())
	l := s.r.repairer.layout.Load()
	switch {
	case q.GetRingHash() == anyRingHash(s.r.catalog.ID()):
		return &copiespb.CompareReply{RingHash: q.GetRingHash(), Have: s.hostedAmong(digests)}, nil
	case l == nil || l.ringHash() != hash: // the layout is about to change
		return &copiespb.CompareReply{}, nil
	case q.GetRingHash() != hash:
		return &copiespb.CompareReply{RingHash: hash}, nil
	}
	reply := &copiespb.CompareReply{RingHash: hash, Shared: summary{}.proto(), Have: s.hostedAmong(digests)}
	if share := l.peers[q.GetNode()]; share != nil {
		reply.Shared = share.summary.proto()
	}
	return reply, nil
}

// hostedAmong returns the digests that this node keeps as hosted blobs, as strings.
func (s *server) hostedAmong(digests []oci.Digest) (have []string) {
	for _, d := range digests {
		if s.r.local.hosted(d) {
			have = append(have, d.String())
		}
	}
	return have
}

// parseDigests parses the digests of a request. It fails with codes.InvalidArgument when one is invalid or there are more
// than limit.
func parseDigests(texts []string, limit int) ([]oci.Digest, error) {
	if len(texts) > limit {
		return nil, status.Errorf(codes.InvalidArgument, "%d digests; at most %d are allowed", len(texts), limit)
	}
	digests := make([]oci.Digest, len(texts))
	for i, text := range texts {
		var err error
		if digests[i], err = oci.ParseDigest(text); err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
	}
	return digests, nil
}
