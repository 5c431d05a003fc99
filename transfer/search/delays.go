package search

import (
	"errors"
	"time"
)

const (
	// maxHedges is how many successors are added by hedging before this node falls back.
	maxHedges = 2
	// maxTrials is how many successors try an upstream that sends no data.
	maxTrials = 3
)

// A trialRound tracks the trials of an unresponsive upstream since the search last made progress.
type trialRound struct {
	progress     int // Request.Progress when the round began
	triedLocally bool
}

// onHedgeTimeout adds a source, because the running sources may be waiting for an upstream that only they cannot reach.
// It returns the time until the next hedge, or zero if there is none.
func (m *machine) onHedgeTimeout() time.Duration {
	if m.inSecondTry {
		m.finish(m.err) // a second try is only worthwhile if it is fast
		return 0
	}
	if m.upstreamFailed {
		return 0
	}
	m.hedges++
	if m.hedges > maxHedges {
		if m.hasEgress(m.self.id) && m.mayFallBack() {
			m.start(m.self.id, reason{lastResort: true})
		}
		return 0
	}
	if id := m.nextOwner(m.sources.ids(isRunning)); m.hasEgress(id) {
		m.markRunningStalled()
		m.start(id, reason{})
	}
	if !m.req.RepeatHedge {
		return 0
	}
	return m.req.HedgeDelay / 2
}

// onDelay handles a report that the running sources are slow or stalled.
func (m *machine) onDelay(delay Delay) {
	switch {
	case m.inSecondTry && delay.IsUpstreamUnresponsive():
		m.finish(m.err)
	case isRunning(m.self):
	// The local download enforces its own timeouts.
	case delay.Stalled != nil:
		m.replaceStalled(delay)
	case !m.upstreamFailed:
		m.addTrial(delay)
	}
}

// replaceStalled adds a source in place of the running sources and their root. The search fails if there is none.
func (m *machine) replaceStalled(delay Delay) {
	m.markRunningStalled()
	m.sources.get(delay.Node).stalled = true
	if !m.upstreamFailed {
		m.addSource()
	}
	if !m.hasActiveSource() {
		m.finish(delay.Stalled)
	}
}

func (m *machine) markRunningStalled() {
	for _, s := range m.sources {
		if isRunning(s) {
			s.stalled = true
		}
	}
}

// addTrial adds the successor of a slow root. To limit upstream traffic, only that node may run a trial. If it receives
// no upstream data either, a later delay adds the next successor.
func (m *machine) addTrial(delay Delay) {
	m.resetTrialsAfterProgress()
	if delay.IsUpstreamUnresponsive() {
		m.sources.get(delay.Node).starved = true
	}
	id := m.nextOwner(m.slowNodes(delay))
	if !m.hasEgress(id) || m.sources.count(isStarved) > maxTrials {
		return
	}
	if id == m.self.id && delay.IsUpstreamUnresponsive() {
		if m.trials.triedLocally {
			return
		}
		m.trials.triedLocally = true
	}
	m.start(id, reason{trial: &delay})
}

func (m *machine) resetTrialsAfterProgress() {
	if now := m.req.currentProgress(); now != m.trials.progress {
		m.trials = trialRound{progress: now}
		for _, s := range m.sources {
			s.starved = false
		}
	}
}

// slowNodes returns the nodes that a trial would replace.
func (m *machine) slowNodes(delay Delay) []string {
	if delay.IsUpstreamUnresponsive() {
		return m.sources.ids(isStarved)
	}
	return []string{delay.Node}
}

// onTrialError handles a failed local trial. The search continues even if the trial had already taken over the swarm,
// because the previous root may still have the blob.
func (m *machine) onTrialError(err error) {
	if errors.Is(err, ErrNoTrial) {
		m.trials.triedLocally = false
	}
}
