package search

import (
	"errors"

	"github.com/pullonce/pullonce/internal/oci"
)

func (m *machine) onResult(id string, err error) {
	s := m.sources.get(id)
	s.state = idle
	if err == nil {
		m.finish(nil)
		return
	}
	if s.isTrial {
		m.onTrialError(err)
		return
	}

	if now := m.req.currentProgress(); now > m.budget.progress {
		m.budget = budget{progress: now} // reset, since a long download may fail over many times
	}
	if moved, ok := errors.AsType[*MovedError](err); ok {
		m.onRedirect(s, m.sources.get(moved.Node))
		return
	}

	s.state = failed
	switch scope := oci.ScopeOf(err); {
	case s != m.self && isPeerFault(err):
	// Continue with the next source. The peer caused this error, so it reveals nothing about the upstream.
	case scope == oci.ScopeNode || scope == oci.ScopeAddress:
		m.onNodeError(s, err)
	default:
		m.onUpstreamError(s, err)
	}
}

func isPeerFault(err error) bool {
	_, isCorrupt := errors.AsType[*CorruptPeerDataError](err)
	return isCorrupt || errors.Is(err, ErrInterrupted) || errors.Is(err, ErrDeclined)
}

// onNodeError handles an error that another node might avoid, such as a connection timeout or status 403.
func (m *machine) onNodeError(s *source, err error) {
	if m.inSecondTry {
		return // keep the first source's error
	}

	// Don't overwrite an upstream response with a connectivity error, or a 404 could be reported as an outage.
	// Also keep a local error that identifies an unreachable host, because errors from peers lack that detail.
	_, hasHost := errors.AsType[*oci.StorageConnError](m.err)
	isReplaceable := oci.ScopeOf(m.err) == oci.ScopeNode && !hasHost
	if oci.ScopeOf(err) != oci.ScopeNode || isReplaceable {
		m.err = err
	}

	if m.upstreamFailed {
		m.finishUnlessWaiting()
	}

	m.budget.nodeErrors++
	if oci.IsMismatch(err) && m.budget.nodeErrors >= maxNodeErrors {
		m.upstreamFailed = true // the upstream itself is probably serving corrupt data
	}
	if s == m.self && m.req.Hosted {
		m.budget.nodeErrors = maxNodeErrors // Local has already queried every possible holder
	}
}

// onUpstreamError handles an error that other nodes would also receive, such as status 404 or 503.
func (m *machine) onUpstreamError(s *source, err error) {
	m.err = err
	m.upstreamFailed = true
	m.addSecondTry(s, err)
	m.finishUnlessWaiting()
}

// finishUnlessWaiting fails the search after an upstream error, unless a source may still succeed.
func (m *machine) finishUnlessWaiting() {
	// During an upstream outage, keep waiting for unresponsive nodes, because they may have the only copy. If a source
	// has already stalled, wait only for active sources.
	awaitUnresponsive := errors.Is(m.err, oci.ErrUpstreamFailed) && m.sources.count(isStalled) == 0
	if !awaitUnresponsive && !m.hasActiveSource() {
		m.finish(m.err)
	}
}

// addSecondTry starts the successor of the failed source s, if s was the only source tried and Request.SecondTry allows
// it.
func (m *machine) addSecondTry(s *source, err error) {
	wasOnlySource := m.sources.count(isRunning) == 0 && m.sources.count(hasFailed) == 1
	if !wasOnlySource || m.req.SecondTry == nil || !m.req.SecondTry(err, s == m.self) {
		return
	}
	if id := m.nextOwner(nil); m.hasEgress(id) {
		m.inSecondTry = true
		m.start(id, reason{})
	}
}

// onRedirect starts the target of a redirect. If the target is unusable, it marks the redirecting node as failed. If
// that node is the local node, it first gets one more attempt, with redirects disabled.
func (m *machine) onRedirect(from, to *source) {
	if hasFailed(to) && !to.revived { // the target may have restarted since it failed
		to.state = idle
		to.revived = true
	}

	withinLimit := from == m.self || m.budget.attempts < maxAttempts
	if withinLimit && to != from && !isUnusable(to) {
		m.start(to.id, reason{})
		if m.isActive(to) {
			return
		}
	}

	if from == m.self && !m.noLocalRedirect {
		m.noLocalRedirect = true
		return
	}
	from.state = failed
}
