package transfer

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/support/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// Every byte of a new blob passes twice through the link of the node that downloads it. Before a large download, a node
// therefore checks that its link is not much slower than its peers' links, and otherwise leaves the download to its
// successor. Unlike a trial, this check sends nothing over the internet (ADR 56).

const (
	// minCheckedBlob is the size in bytes from which a download is worth a link check.
	minCheckedBlob = probeBytes
	// probeBytes is how much data a probe sends in each direction.
	probeBytes = 256 << 10
	// minSlowProbe is the time within which a probe counts as fast without a comparison. maxProbe limits the wait.
	minSlowProbe, maxProbe = 30 * time.Millisecond, 200 * time.Millisecond
	// slowLinkFactor is how many times faster the link between two peers must be for this node's link to count as slow.
	slowLinkFactor = 3
	// uniformLinkTTL replaces timing.HintTTL if the peers' link is about as slow as this node's. It limits the cost of
	// checks if all links are slow.
	uniformLinkTTL = time.Minute
)

var (
	errSlowLink     = errors.New("this node's link is much slower than its peers' links")
	errProbeLimited = status.Error(codes.ResourceExhausted, "the rate limit leaves no room for a probe")
)

// A linkCheck holds the result of the latest check of this node's link.
type linkCheck struct {
	running singleflight.Group
	last    atomic.Pointer[linkResult]
}

type linkResult struct {
	isSlow  bool
	expires time.Time
}

// wasSlow reports whether a recent check has found the link slow. It does not block.
func (c *linkCheck) wasSlow() bool {
	last := c.last.Load()
	return last != nil && last.isSlow && time.Now().Before(last.expires)
}

// hasSlowLink reports whether this node's link is much slower than the links of other nodes in its zone. Unless it has
// a recent result, it blocks for a few milliseconds on a fast link, and for up to a second otherwise.
func (r *resources) hasSlowLink(ctx context.Context) bool {
	_, _, _ = r.ownLink.running.Do("", func() (any, error) {
		if last := r.ownLink.last.Load(); last == nil || time.Now().After(last.expires) {
			r.ownLink.last.Store(new(r.checkLink(context.WithoutCancel(ctx))))
		}
		return nil, nil
	})
	return r.ownLink.wasSlow()
}

// checkLink probes the link to one peer. If that is slow, it asks a second peer to probe the first, which is slow too
// if the cause is that peer or affects all hosts. Otherwise, a probe of the second peer confirms the result.
func (r *resources) checkLink(ctx context.Context) linkResult {
	witnesses := r.linkWitnesses()
	if len(witnesses) < 2 || r.peers.IsCPUStarved() { // an overloaded host would measure its CPU
		return linkResult{}
	}

	var asking sync.WaitGroup
	defer asking.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var others time.Duration
	asking.Go(func() { // ask early, because transfers soon fill the queue of a slow link
		if sleep.For(ctx, minSlowProbe) == nil {
			others = r.askToProbe(ctx, witnesses[1], witnesses[0])
		}
	})

	own := r.timeOwnLink(ctx, witnesses[0])
	if own < minSlowProbe {
		return linkResult{expires: time.Now().Add(timing.HintTTL)}
	}

	asking.Wait()
	var again time.Duration
	if others > 0 && slowLinkFactor*others < maxProbe {
		again = r.timeOwnLink(ctx, witnesses[1])
	}
	own = max(own, again) // the first probe may have been shortened by a burst, or the second by other transfers
	if 3*others > 2*own && !r.peers.IsCPUStarved() {
		return linkResult{expires: time.Now().Add(uniformLinkTTL)}
	}
	if again < minSlowProbe || own < slowLinkFactor*others || r.peers.IsCPUStarved() {
		return linkResult{expires: time.Now().Add(timing.HintTTL)}
	}

	r.log.Warn("leaving downloads to other nodes, because this host's network link is slow",
		slog.Int("mbit_per_second", megabits(own)), slog.Int("peers_mbit_per_second", megabits(others)))
	return linkResult{isSlow: true, expires: time.Now().Add(timing.HintTTL)}
}

// megabits converts the duration of a probe to a rate in Mbit/s.
func megabits(probe time.Duration) int { return int(8 * probeBytes / probe.Seconds() / 1e6) }

// timeOwnLink is like probe, but ignores errors. A failure, for example at an older peer, is fast and therefore no
// evidence.
func (r *resources) timeOwnLink(ctx context.Context, to member.Member) time.Duration {
	took, _ := r.probe(ctx, to)
	return took
}

// linkWitnesses returns the responsive peers in this node's zone, in random order. Those that are connected come first.
func (r *resources) linkWitnesses() []member.Member {
	var connected, others []member.Member
	for _, id := range r.usableInZone(slices.Collect(r.members.View().IDs()), "") {
		switch m, _ := r.members.Lookup(id); {
		case r.peers.StatusOf(id) != peers.Responsive:
		case r.peers.Connected(m.PeerAddr):
			connected = append(connected, m)
		default:
			others = append(others, m)
		}
	}

	for _, group := range [][]member.Member{connected, others} {
		rand.Shuffle(len(group), func(i, j int) { group[i], group[j] = group[j], group[i] })
	}
	return append(connected, others...)
}

func (r *resources) sendProbe(
	ctx context.Context, to member.Member, q *transferpb.ProbeRequest,
) (*transferpb.ProbeReply, error) {
	conn, err := r.conn(to)
	if err != nil {
		return nil, err
	}
	return transferpb.NewTransferClient(conn).Probe(ctx, q)
}

// probe returns how long the link to a peer takes for probeBytes. It repeats a fast measurement, because a rate limit
// usually lets a short burst through.
func (r *resources) probe(ctx context.Context, to member.Member) (time.Duration, error) {
	if took, err := r.probeOnce(ctx, to); err != nil || took >= minSlowProbe {
		return took, err
	}
	return r.probeOnce(ctx, to)
}

// probeOnce concurrently sends probeBytes to a peer and receives the same amount. It returns the time that the slower
// direction takes, up to maxProbe. Other transfers may share the link, so their bytes count too.
func (r *resources) probeOnce(ctx context.Context, to member.Member) (time.Duration, error) {
	if err := chargeProbe(r.peers.Upload, r.peers.Download); err != nil {
		return 0, err
	}

	ctx, cancel := context.WithTimeout(ctx, maxProbe)
	defer cancel()

	var both errgroup.Group
	measure := func(took *time.Duration, q *transferpb.ProbeRequest, totalBytes func() int64) {
		both.Go(func() error {
			start, before := time.Now(), totalBytes()
			_, err := r.sendProbe(ctx, to, q)
			*took = time.Since(start) * probeBytes / time.Duration(max(probeBytes, totalBytes()-before))
			return err
		})
	}

	var up, down time.Duration
	measure(&up, &transferpb.ProbeRequest{Padding: make([]byte, probeBytes)}, r.traffic.SentBytes.Load)
	measure(&down, &transferpb.ProbeRequest{WantsPadding: true}, func() int64 {
		return r.peers.Received() + r.traffic.UpstreamBytes.Load()
	})
	err := both.Wait()
	return max(up, down), err
}

// chargeProbe charges probeBytes to each limit. It never waits, because a delay would look like a slow link.
func chargeProbe(limits ...peers.Limiter) error {
	if slices.ContainsFunc(limits, func(l peers.Limiter) bool { return l.Delay() > 0 }) {
		return errProbeLimited
	}
	for _, l := range limits {
		l.Spend(probeBytes)
	}
	return nil
}

// askToProbe returns how long a probe takes between two peers, or 0 if it fails.
func (r *resources) askToProbe(ctx context.Context, from, to member.Member) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, 3*maxProbe)
	defer cancel()
	reply, _ := r.sendProbe(ctx, from, &transferpb.ProbeRequest{Target: to.ID})
	return time.Duration(reply.GetDurationNs())
}

// Probe handles a peer's link check. It exchanges padding with that peer, or with the member that the peer specifies.
func (mgr *Manager) Probe(ctx context.Context, q *transferpb.ProbeRequest) (*transferpb.ProbeReply, error) {
	mgr.peers.Download.Spend(int64(len(q.GetPadding())))
	if q.GetWantsPadding() {
		if err := chargeProbe(mgr.peers.Upload); err != nil {
			return nil, err
		}
		return &transferpb.ProbeReply{Padding: make([]byte, probeBytes)}, nil
	}
	if q.GetTarget() == "" {
		return &transferpb.ProbeReply{}, nil
	}

	target, ok := mgr.members.Lookup(q.GetTarget())
	if !ok {
		return nil, status.Error(codes.NotFound, "no such member")
	}

	var took time.Duration
	_, err := mgr.sendProbe(ctx, target, &transferpb.ProbeRequest{}) // connect first, so that this time does not count
	if err == nil {
		took, err = mgr.probe(ctx, target)
	}
	if err != nil {
		return nil, status.Error(codes.Unavailable, "the target did not respond")
	}
	return &transferpb.ProbeReply{DurationNs: int64(took)}, nil
}
