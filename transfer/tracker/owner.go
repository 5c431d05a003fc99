package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/progress"
	"github.com/pullonce/pullonce/internal/sleep"
	"github.com/pullonce/pullonce/ring"
)

const (
	// maxTries limits how many nodes in a row one search asks without any progress.
	maxTries = 32
	// maxRefusals is how many owners in a row may be unable to reach the upstream before this node tries it itself.
	maxRefusals = 2
	// manyLost is how many nodes a search may find unreachable one after the other. Then it probes many others at once: a
	// node that is cut off from its farm must reach the upstream in time.
	manyLost = 2
	// retryWait is the pause before a node is asked again that has ended a call.
	retryWait = 100 * time.Millisecond
)

// Owner returns the owner of a name, or its successor when the owner is in without. It returns "" when no node is left.
//
// The ring limits each member's load, so a ring without some members also moves a few names between the others. Such a name
// stays with its owner here, because only the owner has heard who holds it.
func Owner(view *ring.View, key string, without []string) string {
	if owner := view.OwnerOf(key); !slices.Contains(without, owner) {
		return owner
	}
	return view.OwnerOfWithout(key, without...)
}

// ServerOwner returns the owner of a name among the servers, or "" when none is left. That is the name's owner on the ring if
// it is a server, and otherwise a server with egress. All nodes choose the same one. Nodes in without do not count.
func (t *Tracker) ServerOwner(view *ring.View, key string, without []string) string {
	owner := Owner(view, key, without)
	if owner == "" || t.IsServer(owner) {
		return owner
	}
	return view.OwnerAmong(t.IsServer, key, without...)
}

// A Search describes how AskOwner finds the node that serves one name.
type Search struct {
	// Owner returns the node that owns the name when the nodes in without do not count. "" means that none is left.
	Owner func(view *ring.View, without []string) string
	// Ask asks another node. Its error decides what happens next, see AskOwner. without are the nodes that were passed over.
	Ask func(ctx context.Context, m member.Member, without []string) error
	// Here serves the name on this node, usually from the upstream. It returns the same kinds of errors as Ask. When final
	// is true it must not return a MovedError: no other node could serve.
	Here func(ctx context.Context, without []string, final bool) error

	Without  []string       // nodes that are not asked, for example because they have sent wrong bytes
	Hosted   bool           // the name has no upstream: what Here returns is final, and needs no permission to fall back
	Limit    *FallbackLimit // limits Here when no owner can be asked
	Progress func() int     // grows while the search gets on, so that it is not given up; may be nil
}

// A LostError says that a node cannot be reached.
type LostError struct {
	Node string
	Err  error
}

func (e *LostError) Error() string { return fmt.Sprintf("node %s is unreachable: %v", e.Node, e.Err) }
func (e *LostError) Unwrap() error { return e.Err }

// A MovedError says that another node serves the name.
type MovedError struct{ Node string }

func (e *MovedError) Error() string { return "node " + e.Node + " serves it" }

// A RetryError says that a node is alive but has ended the call. The same node must be asked again.
type RetryError struct {
	Node string
	Err  error
}

func (e *RetryError) Error() string { return fmt.Sprintf("node %s ended the call: %v", e.Node, e.Err) }
func (e *RetryError) Unwrap() error { return e.Err }

// A FalseError says that a node has sent something that does not match the digest. It is not asked again for that digest.
type FalseError struct {
	Node string
	Err  *oci.MismatchError
}

func (e *FalseError) Error() string { return fmt.Sprintf("sent by %s: %v", e.Node, e.Err) }
func (e *FalseError) Unwrap() error { return e.Err }

var errNoFallback = oci.FarmError("no other node can be reached, and this one may not read the upstream")

// AskOwner asks the owner of a name, then its successors, and at last serves the name on this node. It skips the nodes that
// Lost returns, but asks an impaired one when no other is left. Each step may take as long as s.Ask and s.Here take. Their errors decide who is next:
//
//   - nil: the search is over.
//   - a LostError or FalseError: the next successor.
//   - a MovedError: the node that it names.
//   - a RetryError: the same node, after a short pause.
//   - oci.ErrUnavailable: the node cannot reach the upstream. The next successor is asked; after two such answers this node
//     tries the upstream itself, if Config.UpstreamFallback allows it.
//
// AskOwner returns every other error as it is.
func (t *Tracker) AskOwner(ctx context.Context, s Search) error {
	r := &searchRun{Search: s, t: t, lost: t.parts.Peers.Lost(), refused: slices.Clone(s.Without)}
	for ; r.tries < maxTries; r.tries++ {
		id, without := r.nextNode()
		here := id == "" || id == t.cfg.Self.ID
		if here && r.hereErr != nil {
			return r.hereErr
		}
		if id == "" && r.lastErr != nil && !s.Hosted {
			return r.fallBack(ctx, r.lastErr)
		}

		var err error
		if here {
			err = r.serveHere(ctx, id, without)
		} else {
			err = r.ask(ctx, id, without)
		}
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		r.noteProgress()
		if r.reroute(ctx, id, here, err) {
			continue
		}
		if !errors.Is(err, oci.ErrUnavailable) {
			return err
		}
		if here && s.Hosted {
			return err
		}

		r.noteRefusal(id, here, err)
		if r.refusals < maxRefusals {
			continue
		}
		_, upstreamIsWrong := errors.AsType[*oci.MismatchError](err)
		if r.hereErr != nil || upstreamIsWrong {
			return err
		}
		return r.fallBack(ctx, err)
	}
	return r.serveAtLast(ctx)
}

// A searchRun is the state of one call of AskOwner.
type searchRun struct {
	Search
	t *Tracker

	lost     []string // nodes that did not answer
	refused  []string // nodes that answered, and cannot serve the name
	next     string   // the node that the last answer has named; "" for the owner
	progress int      // the last result of Search.Progress
	tries    int      // since the last progress
	refusals int      // answers with oci.ErrUnavailable since the last progress
	lastErr  error    // the last such answer
	cutOff   bool     // this node reaches no member of a large farm
	hereErr  error    // why this node cannot reach the upstream
}

// nextNode returns the node to ask now, or "" when none is left, and the nodes that the search passes over.
func (r *searchRun) nextNode() (id string, without []string) {
	without = slices.Concat(r.lost, r.refused, r.t.gone())
	slices.Sort(without)
	without = slices.Compact(without)
	id, r.next = r.next, ""
	if id != "" {
		return id, remove(without, id)
	}
	if r.cutOff {
		return "", without
	}
	view := r.t.parts.Members.View()
	withoutImpaired := slices.Concat(without, r.t.Impaired())
	if id := r.Owner(view, withoutImpaired); id != "" {
		return id, withoutImpaired
	}
	return r.Owner(view, without), without
}

func (r *searchRun) ask(ctx context.Context, id string, without []string) error {
	m, ok := r.t.parts.Members.Lookup(id)
	if !ok {
		return &LostError{id, errors.New("it is not a member")}
	}
	return r.Ask(ctx, m, without)
}

// serveHere serves the name on this node. owner is this node, or "" when no owner is left. A node that reaches nobody may be
// cut off together with many others, so its reads count as fallbacks.
func (r *searchRun) serveHere(ctx context.Context, owner string, without []string) error {
	if !r.Hosted && r.isAlone(owner) {
		leave, err := r.enterFallback(ctx)
		if err != nil {
			return err
		}
		defer leave()
		r.t.fallbacks.Add(1)
	}
	return r.Here(ctx, without, false)
}

// isAlone reports whether the ring has other members, but none of them can serve the name.
func (r *searchRun) isAlone(owner string) bool {
	others := r.t.others()
	if len(others) == 0 {
		return false
	}
	if owner == "" {
		return true
	}
	return !slices.ContainsFunc(others, func(id string) bool { return !slices.Contains(r.lost, id) && !r.t.isGone(id) })
}

// noteProgress resets the limits of a search that gets on. A long download may outlive many owners.
func (r *searchRun) noteProgress() {
	if r.Progress == nil {
		return
	}
	if now := r.Progress(); now > r.progress {
		r.progress, r.tries, r.refusals = now, 0, 0
	}
}

// reroute updates the search after the node id has answered with err, and reports whether the search must go on. A MovedError
// selects the node that it names. A RetryError selects id again, after a pause. A LostError or FalseError excludes the node. The
// result is false for other errors, and for a FalseError of this node; here says that this node has answered.
func (r *searchRun) reroute(ctx context.Context, id string, here bool, err error) bool {
	moved, isMoved := errors.AsType[*MovedError](err)
	lost, isLost := errors.AsType[*LostError](err)
	_, isFalse := errors.AsType[*FalseError](err)
	_, isRetry := errors.AsType[*RetryError](err)
	switch {
	case isMoved && moved.Node != id:
		r.next = moved.Node // even if it was lost: the node that named it has heard from it
		r.lost = remove(r.lost, r.next)
		r.refused = remove(r.refused, r.next)
	case isMoved, isFalse && !here:
		r.refused = append(r.refused, id)
	case isRetry:
		r.next = id
		_ = sleep.For(ctx, retryWait)
	case isLost:
		r.t.log.Debug("owner is unreachable", slog.String("peer", lost.Node), slog.Any("error", lost.Err))
		progress.From(ctx).Note() // the client must not pay for the time that this has taken
		r.lost = append(r.lost, lost.Node)
		if len(r.lost) >= manyLost {
			r.lost, r.cutOff = r.t.probeOthers(ctx, r.lost)
		}
	default:
		return false
	}
	return true
}

func (r *searchRun) noteRefusal(id string, here bool, err error) {
	if here {
		r.hereErr = err
	}
	r.lastErr = err
	r.refused = append(r.refused, id)
	r.refusals++
}

// fallBack tries the upstream after live owners could not reach it. It returns their error when this node may not try now.
func (r *searchRun) fallBack(ctx context.Context, ownersErr error) error {
	if !r.Hosted {
		if !r.t.cfg.UpstreamFallback || !r.Limit.allow() {
			return ownersErr
		}
		r.t.fallbacks.Add(1)
	}
	return r.serveAtLast(ctx)
}

// serveAtLast serves the name on this node after all owners have failed. It still follows one redirect, so that it does not
// download a blob that another node has.
func (r *searchRun) serveAtLast(ctx context.Context) error {
	if !r.Hosted {
		leave, err := r.enterFallback(ctx)
		if err != nil {
			return err
		}
		defer leave()
	}
	others := r.t.others()
	err := r.Here(ctx, others, false)
	moved, ok := errors.AsType[*MovedError](err)
	if !ok {
		return err
	}
	err = r.ask(ctx, moved.Node, others)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	r.t.log.Info("no other node could serve", slog.Any("error", err))
	return r.Here(ctx, others, true)
}

// enterFallback blocks until this node may read the upstream in place of an owner. The caller calls leave after the read.
func (r *searchRun) enterFallback(ctx context.Context) (leave func(), err error) {
	if !r.t.cfg.UpstreamFallback {
		return nil, errNoFallback
	}
	meter := progress.From(ctx)
	select {
	case r.Limit.slots <- struct{}{}:
	default:
		defer meter.Follow(&r.Limit.meter)()
		select {
		case r.Limit.slots <- struct{}{}:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	unfollow := r.Limit.meter.Follow(meter)
	return func() {
		unfollow()
		<-r.Limit.slots
	}, nil
}

// A FallbackLimit limits how much this node reads from upstreams in place of owners that cannot be asked, so that a broken
// network does not send the whole farm to the upstream at once. Each kind of search has its own.
type FallbackLimit struct {
	slots chan struct{}
	meter progress.Meter // follows the searches that have a slot
	rate  *rate.Limiter  // nil means no limit
}

// maxFallbacks is how many searches of one kind may read the upstream at once for this reason.
const maxFallbacks = 3

// NewFallbackLimit returns a limit on the reads from the upstream that this node makes in place of an owner. All searches of one
// kind share one.
func NewFallbackLimit() *FallbackLimit {
	return &FallbackLimit{slots: make(chan struct{}, maxFallbacks)}
}

// newDocumentLimit returns the limit for documents. When the owners cannot reach the upstream, this node tries it at most once
// a second. An upstream that is down must not be asked by every node for every client.
func newDocumentLimit() *FallbackLimit {
	l := NewFallbackLimit()
	l.rate = rate.NewLimiter(rate.Every(time.Second), maxFallbacks)
	return l
}

func (l *FallbackLimit) allow() bool { return l.rate == nil || l.rate.Allow() }

func remove(ids []string, id string) []string {
	return slices.DeleteFunc(ids, func(other string) bool { return other == id })
}
