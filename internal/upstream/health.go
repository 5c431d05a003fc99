package upstream

import (
	"errors"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// overdueAfter is when a request for a manifest or a list counts as failed, although it may still succeed.
	overdueAfter = 5 * time.Second
	// problemLifetime ends a problem that no later request has confirmed. A node may rarely send a request of one kind.
	problemLifetime = 5 * time.Minute
	// maxRequestGap ends a silence in which no request was sent, because the path may have been repaired.
	maxRequestGap = 15 * time.Second
	// canaryLifetime is how long the refusal of an official image holds without another request for it.
	canaryLifetime = 10 * time.Second
	// maxRefusalOutage is how long the refusal of all requests counts as an outage. After that it is a policy.
	maxRefusalOutage = 24 * time.Hour
)

// health is all that a node thinks of one upstream. Only a failed probe stops requests. Any other failure is kept for
// the node's status, by kind of request, so that a broken storage shows although manifests work.
type health struct {
	mu   sync.Mutex
	last [requestKinds]result // that of kindPing comes from probes

	firstSilent, lastSilent time.Time // of the requests since the last response of any host
	lastResponse            time.Time // of the registry itself

	probe     *probe        // the running one, or nil
	probeTime time.Duration // of the last one that got a response
	nextProbe *time.Timer   // non-nil while the upstream counts as unreachable
	lastNeed  time.Time     // when a request has last wanted a probe; zero after stopProbes

	// When the upstream has first and last refused an official image. Both are zero after an anonymous success.
	firstRefusal, lastRefusal time.Time
}

type result struct {
	problem   string // "" if the upstream responded
	cause     Cause
	repeated  bool // it is more than one unlucky request
	began, at time.Time
}

func (r result) isProblem() bool { return r.problem != "" && time.Since(r.at) <= problemLifetime }

func (r result) hasNoPath() bool { return r.cause == CauseConnection || r.cause == CauseCertificate }

// pathCause classifies the error of a failed connection.
func pathCause(err error) Cause {
	if isUntrusted(err) || errors.Is(err, oci.ErrUntrustedStorage) {
		return CauseCertificate
	}
	return CauseConnection
}

func (h *health) noteRequest() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastSilent) > maxRequestGap {
		h.firstSilent = time.Now()
	}
	h.lastSilent = time.Now()
}

// noteResponse records a response with any status, from the registry or from another host of the upstream.
func (h *health) noteResponse(fromRegistry bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastSilent = time.Time{}
	if !fromRegistry {
		return
	}
	h.lastResponse = time.Now()
	h.cancelNextProbe()
	if h.last[kindPing].hasNoPath() {
		h.last[kindPing] = result{}
	}
	if h.probe != nil {
		h.probeTime = time.Since(h.probe.began)
		close(h.probe.done)
		h.probe = nil
	}
}

func (h *health) silence() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastSilent) > maxRequestGap {
		return 0
	}
	return time.Since(h.firstSilent)
}

func (h *health) respondedWithin(d time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.lastResponse) < d
}

// isUnreachable reports whether the last probe has failed, and probes still look for the upstream's return.
func (h *health) isUnreachable() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.nextProbe != nil
}

// endProbe ends p, unless a response has done that. failure is why it got no response, or nil. After a failure, repeat
// runs a little later, unless no request has needed the upstream for problemLifetime.
func (h *health) endProbe(p *probe, failure error, repeat func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.probe != p {
		return
	}
	defer close(p.done)
	h.probe, h.last[kindPing] = nil, result{}
	h.cancelNextProbe()
	if failure == nil {
		return
	}
	p.err, h.probeTime = unreachableError(failure), 0
	if time.Since(h.lastNeed) < problemLifetime {
		h.last[kindPing] = result{problem: failure.Error(), cause: pathCause(failure), repeated: true, at: time.Now()}
		h.nextProbe = time.AfterFunc(probePause, repeat)
	}
}

// cancelNextProbe makes the upstream count as reachable. The caller holds mu.
func (h *health) cancelNextProbe() {
	if h.nextProbe != nil {
		h.nextProbe.Stop()
		h.nextProbe = nil
	}
}

func (h *health) stopProbes() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastNeed = time.Time{}
	h.cancelNextProbe()
	if h.probe != nil {
		h.probe.cancel()
	}
}

// noteNeed records that a request has had no response, so that a failed probe counts.
func (h *health) noteNeed() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastNeed = time.Now()
}

// noteProbeProblem records that the upstream has refused a request that it allows everybody.
func (h *health) noteProbeProblem(problem string, cause Cause) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last[kindPing] = result{problem: problem, cause: cause, repeated: true, at: time.Now()}
}

// record notes that a request has ended with err, or is overdue. A failure does not count if the upstream has responded
// to another request of that kind since began.
func (h *health) record(kind requestKind, began time.Time, err error) {
	if kind == kindPing { // doctor sends them to upstreams that the farm may never use
		return
	}
	if kind == kindManifest && oci.IsRejection(err) { // a refusal says nothing about the pull limit
		kind = kindOther
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	now, last := resultOf(kind, began, err), h.last[kind]
	if now.problem == "" {
		h.last[kind] = now
		h.clearOthers(kind, began, err == nil)
		return
	}
	if succeededSince := last.problem == "" && last.at.After(began); succeededSince {
		return
	}
	failedBefore := last.isProblem() && (last.repeated || !began.Equal(last.began))
	now.repeated = failedBefore || now.cause == CauseRateLimit
	h.last[kind] = now
}

// clearOthers ends the problems that a response to a request of another kind disproves. The caller holds mu.
func (h *health) clearOthers(kind requestKind, began time.Time, succeeded bool) {
	if kind == kindOther && h.last[kindManifest].cause != CauseRateLimit { // a node may send no GET for a long time
		h.last[kindManifest] = result{}
	}
	if succeeded {
		h.last[kindPing] = result{}
	}
	for _, other := range []requestKind{kindOther, kindManifest} { // blobs may come from a storage that is out of reach
		if r := h.last[other]; r.hasNoPath() && r.at.Before(began) {
			h.last[other] = result{}
		}
	}
}

// resultOf describes a request that has ended with err. It does not repeat err, which can name a private image.
func resultOf(kind requestKind, began time.Time, err error) result {
	failed := func(how string, cause Cause) result {
		what := "requests for manifests "
		if kind.isForBlob() {
			what = "requests for blobs "
		}
		return result{problem: what + how, cause: cause, began: began, at: time.Now()}
	}
	path, hasNoPath := errors.AsType[*pathError](err)
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	switch {
	case hasNoPath:
		return failed("fail: "+path.cause.Error(), pathCause(path.cause))
	case errors.Is(err, errNoFirstByte):
		return failed("get no response", CauseConnection)
	case errors.Is(err, errServer):
		return failed("return a server error", CauseOutage)
	case errors.Is(err, errPage):
		return failed("return a web page instead of a registry response", CauseUnknown)
	case isLimited && !kind.isForBlob(): // for blobs, status 429 is a queue
		return failed("exceed its rate limit", CauseRateLimit)
	case errors.Is(err, ErrNoRange), errors.Is(err, ErrLogin):
	case errors.Is(err, oci.ErrUnavailable):
		return failed("fail", CauseUnknown)
	}
	return result{began: began, at: time.Now()}
}

// describe adds the first current problem to s.
func (h *health) describe(s *Stats) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, last := range h.last {
		if !last.isProblem() {
			continue
		}
		s.Repeated = s.Repeated || last.repeated
		if s.Problem == "" {
			s.Problem, s.Cause = last.problem, last.cause
		}
	}
}

func (h *health) noteRefusesAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastRefusal) > maxRefusalOutage {
		h.firstRefusal = time.Now()
	}
	h.lastRefusal = time.Now()
}

// noteAnonymousSuccess reports whether the upstream has refused everybody until now.
func (h *health) noteAnonymousSuccess() (endsOutage bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	endsOutage = !h.lastRefusal.IsZero()
	h.firstRefusal, h.lastRefusal = time.Time{}, time.Time{}
	return endsOutage
}

// refusesAll returns the time since the upstream has first and last refused an official image. Both are very long if it
// has not.
func (h *health) refusesAll() (sinceFirst, sinceLast time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.firstRefusal), time.Since(h.lastRefusal)
}
