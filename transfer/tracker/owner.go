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
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/sleep"
	"github.com/pullonce/pullonce/ring"
)

const (
	// maxTries limits how many nodes in a row one search asks without any progress.
	maxTries = 32
	// maxRefusals is how many owners in a row may be unable to reach the upstream before this node tries it itself.
	maxRefusals = 2
	// manyLost is how many nodes a search may find unreachable one after the other. Then it probes all others at once: a
	// node that is cut off from its farm must reach the upstream in time.
	manyLost = 2
	// retryWait is the pause before a node is asked again that has ended a call.
	retryWait = 100 * time.Millisecond
)

// A Search describes how AskOwner finds the node that serves one name.
type Search struct {
	// Owner returns the node that owns the name when the nodes in without do not count. "" means that none is left.
	Owner func(view *ring.View, without []string) string
	// Ask asks another node. Its error decides what happens next, see AskOwner. without are the nodes that were passed over.
	Ask func(ctx context.Context, m member.Member, without []string) error
	// Here serves the name on this node, usually from the upstream. It returns the same kinds of errors as Ask. When final
	// is true it must not return a MovedError: no other node could serve.
	Here func(ctx context.Context, without []string, final bool) error

	Without  []string       // nodes that are not asked, for example because they have lied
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

// AskOwner asks the owner of a name, then its successors, and at last serves the name on this node. Each step may take as long
// as s.Ask and s.Here take. Their errors decide who is next:
//
//   - nil: the search is over.
//   - a LostError or FalseError: the next successor.
//   - a MovedError: the node that it names.
//   - a RetryError: the same node, after a short pause.
//   - oci.ErrUnavailable: the node cannot reach the upstream. The next successor is asked; after two such answers this node
//     tries the upstream itself. When an ordinary member refuses the name, that counts as this error.
//
// AskOwner returns every other error as it is. It also fails when ctx ends, and with oci.ErrUnavailable when this node may not
// read the upstream in place of the owner (Config.UpstreamFallback).
func (t *Tracker) AskOwner(ctx context.Context, s Search) error { //nolint:funlen // the steps share all variables
	lost, refused := t.parts.Peers.Lost(), slices.Clone(s.Without)
	refusals, progress, next := 0, 0, ""
	var hereErr, lastErr error // why this node, and the last one that was asked, cannot reach the upstream
	for try := 0; try < maxTries; try++ {
		without := slices.Concat(lost, refused)
		id := next
		if next = ""; id == "" {
			id = s.Owner(t.parts.Members.View(), without)
		}
		here := id == "" || id == t.cfg.Self.ID
		if here && hereErr != nil {
			return hereErr
		}
		if id == "" && lastErr != nil && !s.Hosted {
			if !t.mayFallBack(s.Limit) {
				return lastErr
			}
			return t.serveAtLast(ctx, s)
		}
		err := t.ask(ctx, s, id, here, lost, without)
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if s.Progress != nil && s.Progress() > progress {
			try, progress = 0, s.Progress()
		}
		moved, isMoved := errors.AsType[*MovedError](err)
		gone, isLost := errors.AsType[*LostError](err)
		_, isFalse := errors.AsType[*FalseError](err)
		_, isRetry := errors.AsType[*RetryError](err)
		_, isWrong := errors.AsType[*oci.MismatchError](err)
		switch {
		case isMoved && moved.Node != id:
			next = moved.Node // even if it was lost: the node that named it has heard from it
			lost, refused = remove(lost, next), remove(refused, next)
		case isMoved, isFalse && !here:
			refused = append(refused, id)
		case isRetry:
			next = id
			_ = sleep.For(ctx, retryWait)
		case isLost:
			t.log.Debug("owner is unreachable", slog.String("peer", gone.Node), slog.Any("error", gone.Err))
			if lost = append(lost, gone.Node); len(lost) >= manyLost {
				lost = t.probeOthers(ctx, lost)
			}
		case !errors.Is(err, oci.ErrUnavailable) || here && s.Hosted:
			return err
		default:
			if here {
				hereErr = err
			}
			lastErr = err
			refused = append(refused, id)
			if refusals++; refusals < maxRefusals {
				continue
			}
			if hereErr != nil || isWrong || !s.Hosted && !t.mayFallBack(s.Limit) {
				return err
			}
			return t.serveAtLast(ctx, s)
		}
	}
	return t.serveAtLast(ctx, s)
}

// ask asks the node id, or serves the name here, and returns the error of s.Ask or s.Here. An ordinary member's refusal, such
// as "not found", becomes oci.ErrUnavailable. ask fails with a LostError when id is no member. When no other node can be
// asked, this node needs permission to read the upstream: without it, ask fails with errNoFallback. While too many such reads
// run, it waits.
func (t *Tracker) ask(ctx context.Context, s Search, id string, here bool, lost, without []string) error {
	if !here {
		m, ok := t.parts.Members.Lookup(id)
		if !ok {
			return &LostError{id, errors.New("it is not a member")}
		}
		return t.withoutRefusal(id, s.Ask(ctx, m, without))
	}
	if !s.Hosted && t.isAlone(id, lost) {
		if !t.cfg.UpstreamFallback {
			return errNoFallback
		}
		leave, err := s.Limit.enter(ctx)
		if err != nil {
			return err
		}
		defer leave()
		t.fallbacks.Add(1)
	}
	return s.Here(ctx, without, false)
}

// withoutRefusal returns err, the error of a question to the node id. When an ordinary member says that the name does not exist or
// is refused, withoutRefusal returns an oci.ErrUnavailable instead. Otherwise that member could keep everybody from all names that
// it owns.
func (t *Tracker) withoutRefusal(id string, err error) error {
	_, isMoved := errors.AsType[*MovedError](err)
	_, isLost := errors.AsType[*LostError](err)
	_, isFalse := errors.AsType[*FalseError](err)
	_, isRetry := errors.AsType[*RetryError](err)
	if isMoved || isLost || isFalse || isRetry || errors.Is(err, oci.ErrUnavailable) || !peers.IsRefusal(err) || t.IsTrusted(id) {
		return err
	}
	return fmt.Errorf("%s says: %w: %v", id, oci.ErrUnavailable, err) //nolint:errorlint // it is not the upstream's answer
}

var errNoFallback = fmt.Errorf("no other node can be reached, and this one may not read the upstream: %w", oci.ErrUnavailable)

// serveAtLast serves a search on this node, by calling s.Here, after all owners have failed. When s.Here returns a
// *MovedError, serveAtLast asks the node in that error once. If that fails, it calls s.Here again with final set. It fails
// with the error of s.Here, and when ctx ends.
//
// Unless s.Hosted is set, serveAtLast first waits for s.Limit, or fails with errNoFallback when Config.UpstreamFallback is
// off.
func (t *Tracker) serveAtLast(ctx context.Context, s Search) error {
	if !s.Hosted {
		if !t.cfg.UpstreamFallback {
			return errNoFallback
		}
		leave, err := s.Limit.enter(ctx)
		if err != nil {
			return err
		}
		defer leave()
	}
	others := t.others()
	err := s.Here(ctx, others, false)
	moved, ok := errors.AsType[*MovedError](err)
	if !ok {
		return err
	}
	if m, ok := t.parts.Members.Lookup(moved.Node); ok {
		if err = s.Ask(ctx, m, others); err == nil {
			return nil
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	t.log.Info("no other node could serve", slog.Any("error", err))
	return s.Here(ctx, others, true)
}

// probeOthers pings all ring members that are not in lost. It returns lost with those that do not answer or are no members
// any more. Nodes that do not answer count as lost for other searches as well.
func (t *Tracker) probeOthers(ctx context.Context, lost []string) []string {
	var members []member.Member
	gone := slices.Clone(lost)
	for _, id := range t.others() {
		if slices.Contains(lost, id) {
			continue
		}
		if m, ok := t.parts.Members.Lookup(id); ok {
			members = append(members, m)
		} else {
			gone = append(gone, id)
		}
	}
	return append(gone, t.parts.Peers.Unreachable(ctx, members)...)
}

// others returns the ids of all ring members without this node.
func (t *Tracker) others() []string {
	var ids []string
	for _, m := range t.parts.Members.View().Members() {
		if m.ID != t.cfg.Self.ID {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// isAlone reports whether the ring has other members, but none of them can serve a name. That is so when owner is "", and when
// all of them are in lost.
func (t *Tracker) isAlone(owner string, lost []string) bool {
	others := t.others()
	return len(others) > 0 && (owner == "" || !slices.ContainsFunc(others, func(id string) bool { return !slices.Contains(lost, id) }))
}

// A FallbackLimit limits how much this node reads from upstreams in place of owners that cannot be asked, so that a broken
// network does not send the whole farm to the upstream at once. Each kind of search has its own.
type FallbackLimit struct {
	slots chan struct{}
	rate  *rate.Limiter // nil means no limit
}

// maxFallbacks is how many searches of one kind may read the upstream at once for this reason.
const maxFallbacks = 3

// NewFallbackLimit returns the limit for one kind of search.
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

// enter waits for a slot. leave gives it back. It fails when ctx ends.
func (l *FallbackLimit) enter(ctx context.Context) (leave func(), err error) {
	select {
	case l.slots <- struct{}{}:
		return func() { <-l.slots }, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

// mayFallBack reports whether this node may try the upstream now, after owners that are alive could not reach it. It counts
// the attempt.
func (t *Tracker) mayFallBack(l *FallbackLimit) bool {
	if !t.cfg.UpstreamFallback || l.rate != nil && !l.rate.Allow() {
		return false
	}
	t.fallbacks.Add(1)
	return true
}

// remove returns ids without id.
func remove(ids []string, id string) []string {
	return slices.DeleteFunc(ids, func(other string) bool { return other == id })
}
