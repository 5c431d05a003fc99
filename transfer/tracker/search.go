package tracker

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/cache/farm/member"
	"github.com/pullonce/pullonce/internal/cache/farm/peers"
	"github.com/pullonce/pullonce/internal/cache/farm/timing"
	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/ring"
)

const (
	// maxAttempts limits how many sources one search starts without any progress. Rings that differ can redirect it in
	// a loop.
	maxAttempts = 32
	// maxSilent is how many silent nodes a search skips before it falls back to the upstream, because this node may be
	// the one that is cut off.
	maxSilent = 3
	// maxRefusals is how many nodes may be unable to reach the upstream, or be refused by it, before this node tries it
	// itself.
	maxRefusals = 2
	// maxInterruptions is how often in a row a call to a live node is retried without any progress.
	maxInterruptions = 3
)

// A Search describes how RunSearch gets one name: a blob, a part of one, or a document. Remote and Local may run at the
// same time.
type Search struct {
	// Owner returns the node that owns the name when the nodes in without do not count. "" means that none is left.
	Owner func(view *ring.View, without []string) string
	// Remote gets the name from another node. without are the nodes that the search has skipped.
	Remote func(ctx context.Context, m member.Member, without []string) error
	// Local serves the name on this node, usually from the upstream.
	Local func(ctx context.Context, a Attempt) error

	Without  []string     // nodes to skip, for example because they have sent wrong bytes
	Hosted   bool         // the name has no upstream, so Local needs no permission
	Impaired bool         // this node counts as impaired, whatever gossip says
	Progress func() int   // grows while the search makes progress; may be nil
	Delays   <-chan Delay // may be nil
	// Patience is after how long the successor is added, although the first source is alive. 0 means never.
	Patience time.Duration
	// IsQuick says that a working source needs far less than Patience. The next successor is then added after 1.5 times
	// Patience, and this node itself after twice that time.
	IsQuick bool
	// SecondTry reports whether one successor tries after the first source has failed with err, an error that would
	// otherwise end the search. isLocal says that the source was this node. It may be nil.
	SecondTry func(err error, isLocal bool) bool
}

// An Attempt tells Search.Local why the search has chosen this node.
type Attempt struct {
	Without []string // the nodes that the search has skipped
	Stalled []string // those of them that respond but make no progress: their claims do not count
	Final   bool     // no other node could serve, so Local must not return a MovedError

	Cause error // if this node is no owner: why the last one has not delivered

	// Crawl is not nil for a trial in parallel with sources that still work. An error of Local then only ends the
	// trial.
	Crawl *Delay
	Slow  []string // with Crawl: the root of the swarm, and successors whose trials get nothing either
}

// A Delay tells a search that its sources are alive, but too slow.
type Delay struct {
	Node    string  // the node at the root of the swarm
	Rate    float64 // bytes a second that arrive
	Stalled error   // not nil when nothing moves at all; the search returns it when it has no other source

	InDownload bool // Rate is that of the root's download from the upstream
}

// IsSilence reports whether the root gets nothing from the upstream.
func (d Delay) IsSilence() bool { return d.InDownload && d.Rate == 0 }

// A MovedError says that another node serves the name.
type MovedError struct{ Node string }

func (e *MovedError) Error() string { return "another node serves it" }

// A FalseError says that a node has sent something that does not match the digest.
type FalseError struct {
	Node string
	Err  *oci.MismatchError
}

func (e *FalseError) Error() string { return "sent by another node: " + e.Err.Error() }
func (e *FalseError) Unwrap() error { return e.Err }

// Errors of Search.Remote that concern one node rather than the name.
var (
	// ErrInterrupted means that the call was interrupted. It is retried if the node is alive.
	ErrInterrupted = oci.FarmError("the call to another node was interrupted")
	// ErrDeclined means that the node cannot serve the name, but its successor may.
	ErrDeclined = oci.FarmError("another node could not deliver")
)

// ErrNoTrial is the result of Search.Local when it has decided against a trial, and has not called the upstream.
var ErrNoTrial = errors.New("no trial was made")

var errNoFallback = oci.FarmError("no other node can be reached, and this one may not read the upstream")

// RunSearch gets a name from the first source that delivers it. It is the only place that orders sources: the owner,
// its successors, and finally the upstream on this node.
//
// It adds one source at a time, when all others have failed or are silent. A silent source is not cancelled, because it
// may only be busy. A MovedError adds the node that it names. Any other error ends the search, unless it may
// concern only one node or its address (oci.ScopeOf). When no source is left, RunSearch returns the last error.
func (t *Tracker) RunSearch(ctx context.Context, s Search) error {
	ctx, cancel := context.WithCancel(ctx)
	r := newSearch(t, s)
	defer r.calls.Wait()
	defer cancel()
	var overdue <-chan time.Time
	if s.Patience > 0 {
		overdue = time.After(s.Patience)
	}

	for {
		if !r.hasActiveSource() {
			r.addSource(ctx)
		}
		if len(r.running) == 0 {
			return r.lastErr
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-r.silences:
		case <-overdue:
			if r.isSecondTry {
				return r.lastErr
			}
			if r.noteOverdue(ctx) && s.IsQuick {
				overdue = time.After(s.Patience / 2)
			}
		case delay := <-s.Delays:
			if r.isSecondTry && delay.IsSilence() {
				return r.lastErr
			}
			if r.noteDelay(ctx, delay) {
				return delay.Stalled
			}
		case result := <-r.results:
			if ctx.Err() != nil && result.err != nil {
				return context.Cause(ctx)
			}
			if r.noteResult(ctx, result) {
				return result.err
			}
		}
	}
}

// A search is the state of one call of RunSearch. Only that goroutine changes it. Nodes are named by their ids, this
// one too.
type search struct {
	Search
	t        *Tracker
	self     string
	calls    sync.WaitGroup
	results  chan result
	silences chan struct{} // has a value when a running source has fallen silent

	running []string
	spent   []string // sources that have failed
	stalled []string // sources that respond but make no progress
	revived []string // spent sources that were retried because another node has named them
	unheard []string // sources that have heard nothing from the upstream since the progress silentAt

	progress       int // the last result of Search.Progress
	attempts       int // since the last progress
	refusals       int // nodes that could not reach the upstream, since the last progress
	overdue        int // how often Search.Patience has run out
	silentAt       int
	triedSilence   bool // this node has tried the upstream since the progress silentAt
	final          bool
	upstreamFailed bool
	isSecondTry    bool // see Search.SecondTry
	lastErr        error
}

// A result is the end of one source.
type result struct {
	node    string
	isTrial bool
	err     error
}

func newSearch(t *Tracker, s Search) *search {
	return &search{
		Search: s, t: t, self: t.cfg.Self.ID, results: make(chan result), silences: make(chan struct{}, 1),
		spent: slices.Clone(s.Without), revived: slices.Clone(s.Without), lastErr: errNoFallback,
	}
}

// hasActiveSource reports whether a running source can still be expected to deliver.
func (r *search) hasActiveSource() bool { return slices.ContainsFunc(r.running, r.isPromising) }

func (r *search) isPromising(id string) bool {
	return r.t.parts.Peers.StatusOf(id) == peers.Responsive && !slices.Contains(r.stalled, id)
}

// addSource starts the next source, if one is left.
func (r *search) addSource(ctx context.Context) {
	if r.upstreamFailed {
		// Only an owner that was skipped for its silence may still have the bytes.
		id := r.owner(slices.Concat(r.t.gone(), r.spent, r.stalled))
		if r.t.parts.Peers.StatusOf(id) == peers.Silent && errors.Is(r.lastErr, oci.ErrUpstreamFailed) {
			r.start(ctx, id, nil)
		}
		return
	}
	mayTry := r.attempts < maxAttempts && r.refusals < maxRefusals
	if id := r.nextOwner(nil); id != "" && mayTry {
		r.start(ctx, id, nil)
		return
	}
	if r.mayFallBack() {
		r.startHere(ctx, r.attempt(), true)
		return
	}
	// Without the upstream, every node is worth a try, however silent the others are.
	tried := slices.Concat(r.t.gone(), r.spent, r.running, []string{r.self})
	if id := r.owner(tried); id != "" && mayTry {
		r.start(ctx, id, nil)
	}
}

// noteOverdue adds one more source, because the running ones may wait for an upstream that only they cannot reach. It
// reports whether there may be another to add later.
func (r *search) noteOverdue(ctx context.Context) (more bool) {
	if r.upstreamFailed {
		return false
	}
	r.overdue++
	if r.overdue < maxSilent {
		if id := r.nextOwner(r.running); r.hasEgress(id) {
			r.stalled = append(r.stalled, r.running...)
			r.start(ctx, id, nil)
		}
		return true
	}
	if r.hasEgress(r.self) && r.mayFallBack() {
		r.startHere(ctx, r.attempt(), true)
	}
	return false
}

// nextOwner returns the first node in the order of succession that has not failed, is not lost and is not in slow. It
// returns "" when there is none. It skips impaired nodes, unless that leaves none that can reach the upstream.
func (r *search) nextOwner(slow []string) string {
	without := slices.Concat(r.t.gone(), r.spent, r.stalled, slow)
	impaired := r.t.impaired()
	if r.isImpairedHere() {
		impaired = append(impaired, r.self)
	}
	if len(impaired) > 0 {
		if id := r.firstResponsive(slices.Concat(without, impaired)); r.hasEgress(id) {
			return id
		}
	}
	return r.firstResponsive(without)
}

func (r *search) isImpairedHere() bool { return r.Impaired || r.t.isImpaired(r.self) }

func (r *search) hasEgress(id string) bool {
	m, _ := r.t.parts.Members.View().Member(id)
	return m.Egress
}

// firstResponsive returns the first successor that is not lost, or "" when none is left or maxSilent are silent.
func (r *search) firstResponsive(without []string) string {
	for silent := 0; silent < maxSilent; {
		id := r.owner(without)
		status := r.t.parts.Peers.StatusOf(id)
		if status == peers.Responsive {
			return id
		}
		if status == peers.Silent {
			silent++
		}
		without = append(without, id)
	}
	return ""
}

// owner is Search.Owner, but never returns a node in without.
func (r *search) owner(without []string) string {
	id := r.Owner(r.t.parts.Members.View(), without)
	if slices.Contains(without, id) {
		return ""
	}
	return id
}

// mayFallBack reports whether this node may read the upstream now, although it is not the owner.
func (r *search) mayFallBack() bool {
	if slices.Contains(r.spent, r.self) {
		return false
	}
	return r.Hosted || r.t.cfg.UpstreamFallback
}

// attempt returns what a new source is told about the others.
func (r *search) attempt() Attempt {
	without := slices.Concat(r.t.Lost(), r.spent, r.stalled)
	if r.isImpairedHere() {
		without = append(without, r.self)
	}
	slices.Sort(without)
	return Attempt{Without: slices.Compact(without), Stalled: slices.Clone(r.stalled), Final: r.final}
}

// start adds a node as a source, unless it is one. crawl is not nil when the node is added in parallel with a source
// that still works.
func (r *search) start(ctx context.Context, id string, crawl *Delay) {
	if slices.Contains(r.running, id) {
		return
	}
	a := r.attempt()
	if crawl != nil {
		a.Crawl, a.Slow = crawl, r.slowNodes(*crawl)
		a.Without = append(a.Without, a.Slow...)
	}
	if id != r.self {
		r.run(ctx, result{node: id}, func() error { return r.callRemote(ctx, id, remove(a.Without, id)) })
		return
	}
	// A node that reaches nobody may be cut off, so it is no owner.
	r.startHere(ctx, a, r.t.reachesNobody())
}

// startHere adds this node as a source. If isFallback is set, Config.UpstreamFallback must allow that, unless the name
// is hosted.
func (r *search) startHere(ctx context.Context, a Attempt, isFallback bool) {
	if slices.Contains(r.running, r.self) {
		return
	}
	isFallback = isFallback && !r.Hosted
	if isFallback {
		a.Cause = r.lastErr
	}
	r.run(ctx, result{node: r.self, isTrial: a.Crawl != nil}, func() error {
		if isFallback && !r.t.cfg.UpstreamFallback {
			return errNoFallback
		}
		if isFallback {
			r.t.fallbacks.Add(1)
		}
		return r.Local(ctx, a)
	})
}

// run runs a source in a goroutine, and sends its result to the search.
func (r *search) run(ctx context.Context, end result, source func() error) {
	r.running = append(r.running, end.node)
	if !end.isTrial {
		r.attempts++
		progress.From(ctx).Note()
	}
	r.calls.Go(func() {
		end.err = source()
		select {
		case r.results <- end:
		case <-ctx.Done():
		}
	})
}

// callRemote calls Search.Remote for another node, and retries interrupted calls while the node is alive. It notifies
// the search whenever the node is silent.
func (r *search) callRemote(ctx context.Context, id string, without []string) error {
	m, ok := r.t.parts.Members.Lookup(id)
	if !ok {
		return fmt.Errorf("%w: it is not a member", ErrDeclined)
	}
	watching, stop := context.WithCancel(ctx)
	defer stop()
	r.calls.Go(func() { r.reportSilences(watching, m) })

	for interruptions := 1; ; interruptions++ {
		before := r.currentProgress()
		err := r.Remote(ctx, m, without)
		if !errors.Is(err, ErrInterrupted) || !r.t.parts.Peers.Reachable(ctx, m) {
			return err
		}
		if r.currentProgress() > before {
			interruptions = 0
		}
		if interruptions == maxInterruptions {
			return err
		}
	}
}

func (r *search) reportSilences(ctx context.Context, m member.Member) {
	for r.t.parts.Peers.AwaitSilence(ctx, m) {
		chans.Notify(r.silences)
		_ = sleep.For(ctx, timing.MinPatience)
	}
}

func (r *search) currentProgress() int {
	if r.Progress == nil {
		return 0
	}
	return r.Progress()
}

// noteDelay adds a source in parallel with those that are too slow, and reports whether the search must give up.
func (r *search) noteDelay(ctx context.Context, delay Delay) (isOver bool) {
	if slices.Contains(r.running, r.self) || r.upstreamFailed {
		return delay.Stalled != nil && !slices.Contains(r.running, r.self)
	}
	if delay.Stalled == nil {
		r.addTrial(ctx, delay)
		return false
	}
	r.stalled = slices.Concat(r.stalled, r.running, []string{delay.Node})
	r.addSource(ctx)
	return !r.hasActiveSource()
}

// addTrial adds the successor of a slow root. Only that node may spend upstream bytes on a trial, and it measures the
// swarm for itself. When a successor hears nothing from the upstream either, the next one is added. An upstream that is
// silent for everybody gets one request from each of at most maxSilent successors.
func (r *search) addTrial(ctx context.Context, delay Delay) {
	if now := r.currentProgress(); now != r.silentAt {
		r.silentAt, r.unheard, r.triedSilence = now, nil, false
	}
	if delay.IsSilence() && !slices.Contains(r.unheard, delay.Node) {
		r.unheard = append(r.unheard, delay.Node)
	}
	id := r.nextOwner(r.slowNodes(delay))
	if !r.hasEgress(id) || len(r.unheard) > maxSilent {
		return
	}
	if id == r.self && delay.IsSilence() {
		if r.triedSilence {
			return
		}
		r.triedSilence = true
	}
	r.start(ctx, id, &delay)
}

// slowNodes returns the nodes that a trial because of delay is to replace.
func (r *search) slowNodes(delay Delay) []string {
	if delay.IsSilence() {
		return slices.Clone(r.unheard)
	}
	return []string{delay.Node}
}

// noteResult processes the end of a source, and reports whether its result is that of the search.
func (r *search) noteResult(ctx context.Context, end result) (isOver bool) {
	r.running = remove(r.running, end.node)
	if end.err == nil {
		return true
	}
	if end.isTrial { // also one that has won: the old root may still have the blob
		r.triedSilence = r.triedSilence && !errors.Is(end.err, ErrNoTrial)
		return false
	}
	if now := r.currentProgress(); now > r.progress { // a long download may outlive many owners
		r.progress, r.attempts, r.refusals = now, 0, 0
	}
	if moved, ok := errors.AsType[*MovedError](end.err); ok {
		r.follow(ctx, end.node, moved.Node)
		return false
	}

	r.t.log.Debug("source has failed", slog.String("peer", end.node), slog.Any("error", end.err))
	r.spent = append(r.spent, end.node)
	_, isFalse := errors.AsType[*FalseError](end.err)
	blamesNode := isFalse || errors.Is(end.err, ErrInterrupted) || errors.Is(end.err, ErrDeclined)
	if blamesNode && end.node != r.self {
		return false
	}
	scope := oci.ScopeOf(end.err)
	concernsNode := scope == oci.ScopeNode || scope == oci.ScopeAddress
	if concernsNode && r.isSecondTry { // the first error stands
		return false
	}
	if scope != oci.ScopeNode || oci.ScopeOf(r.lastErr) == oci.ScopeNode { // a 404 must not turn into an outage
		r.lastErr = end.err
	}
	if !concernsNode {
		r.upstreamFailed = true
		r.addSecondTry(ctx, end)
		mayBeOnSilentNode := errors.Is(end.err, oci.ErrUpstreamFailed) && len(r.stalled) == 0
		return !mayBeOnSilentNode && !r.hasActiveSource()
	}
	r.refusals++
	_, upstreamIsWrong := errors.AsType[*oci.MismatchError](end.err)
	if upstreamIsWrong && r.refusals >= maxRefusals {
		r.upstreamFailed = true
	}
	if end.node == r.self && r.Hosted {
		r.refusals = maxRefusals // this node has queried every possible holder
	}
	return false
}

// addSecondTry adds the successor if the only source so far has failed, and Search.SecondTry wants that.
func (r *search) addSecondTry(ctx context.Context, end result) {
	wasOnlySource := len(r.running) == 0 && len(r.spent) == len(r.Without)+1
	if !wasOnlySource || r.SecondTry == nil || !r.SecondTry(end.err, end.node == r.self) {
		return
	}
	if id := r.nextOwner(nil); r.hasEgress(id) {
		r.isSecondTry = true
		r.start(ctx, id, nil)
	}
}

// follow adds the node to which a source has redirected the search. A source that names a useless node is spent itself.
// If that source is this node, it makes a final attempt without redirects.
func (r *search) follow(ctx context.Context, from, to string) {
	if slices.Contains(r.spent, to) && !slices.Contains(r.revived, to) { // it may have restarted
		r.spent, r.revived = remove(r.spent, to), append(r.revived, to)
	}
	mayTry := !slices.Contains(r.spent, to) && to != from
	if from != r.self && r.attempts >= maxAttempts {
		mayTry = false
	}
	if mayTry {
		r.start(ctx, to, nil)
	}
	switch {
	case mayTry && r.isPromising(to):
	case from == r.self && !r.final:
		r.final = true
	default:
		r.spent = append(r.spent, from)
	}
}

func remove(ids []string, id string) []string {
	return slices.DeleteFunc(ids, func(other string) bool { return other == id })
}
