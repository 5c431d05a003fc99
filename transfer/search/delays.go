package search

import (
	"errors"
	"time"
)

const (
	// maxHedges is the number of successors to try in parallel with a slow owner before this node contacts the upstream
	// itself.
	maxHedges = 2
	// maxTrials is the maximum number of successors that run a trial when the upstream is unresponsive.
	maxTrials = 3
)

// A trialRound tracks the speculative downloads (trials) from an unresponsive upstream. A new round begins whenever the
// search makes progress.
type trialRound struct {
	progress     int // Request.Progress when the round began
	triedLocally bool
}

// onHedgeTimeout starts an additional source when the hedge timer expires, in case the running sources cannot reach the
// upstream. It returns the delay until the next hedge, or zero to stop hedging.
func (m *machine) onHedgeTimeout() time.Duration {
	if m.inSecondTry {
		m.finish(m.err) // the successor is too slow, so return the first error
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
	// Ignore the delay report, because a local download enforces its own timeouts.
	case delay.Stalled != nil:
		m.replaceStalled(delay)
	case !m.upstreamFailed:
		m.addTrial(delay)
	}
}

// replaceStalled marks the running sources and the swarm's root as stalled, and starts a replacement. The search fails
// if no replacement is available.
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

// addTrial starts a speculative download (trial) when the swarm's root is slow. To limit upstream traffic, only the
// root's successor runs a trial. If a later Delay reports that the successor is receiving no upstream data, the next
// node in ownership order runs one.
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
