package upstream

import (
	"errors"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// overdueAfter is how long a manifest or list request may be pending before it is recorded as a failure. The
	// request continues and may still succeed.
	overdueAfter = 5 * time.Second
	// problemLifetime is how long a problem is reported unless it recurs. Problems must expire because some kinds of
	// request are rare.
	problemLifetime = 5 * time.Minute
	// maxRequestGap is the idle time after which unanswered requests are forgotten, since the network may have
	// recovered.
	maxRequestGap = 15 * time.Second
	// canaryLifetime is how long a rejection of the canary image is cached.
	canaryLifetime = 10 * time.Second
	// maxDenialOutage is how long an upstream may reject all requests before this is treated as policy rather than an
	// outage.
	maxDenialOutage = 24 * time.Hour
)

// health is a node's view of one upstream's health. Only a failed probe blocks requests. Other failures are recorded
// for the node's status by request kind, so that broken blob storage is visible even while manifest requests succeed.
type health struct {
	mu   sync.Mutex
	last [requestKinds]result // the kindPing entry is set by probes

	firstUnanswered, lastUnanswered time.Time // times of the first and latest request since any host last responded
	lastResponse                    time.Time // from the registry itself

	probe      *probe        // probe in flight, or nil
	probeTime  time.Duration // duration of the last probe; 0 if it failed
	nextProbe  *time.Timer   // non-nil while the upstream counts as unreachable
	lastDemand time.Time     // when a request last needed a probe; zero after stopProbes

	// Times of the first and latest rejection of the canary image. A successful anonymous request resets both.
	firstDenial, lastDenial time.Time
}

type result struct {
	problem   string // "" if the upstream responded
	cause     Cause
	repeated  bool // not an isolated failure
	began, at time.Time
}

func (r result) isProblem() bool { return r.problem != "" && time.Since(r.at) <= problemLifetime }

func (r result) isConnectOrTLSFailure() bool {
	return r.cause == CauseConnection || r.cause == CauseCertificate
}

// connCause classifies the error of a failed connection.
func connCause(err error) Cause {
	if isUntrusted(err) || errors.Is(err, oci.ErrUntrustedStorage) {
		return CauseCertificate
	}
	return CauseConnection
}

func (h *health) recordRequest() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastUnanswered) > maxRequestGap {
		h.firstUnanswered = time.Now()
	}
	h.lastUnanswered = time.Now()
}

// recordResponse records a response with any status, from the registry or from another host of the upstream.
func (h *health) recordResponse(fromRegistry bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastUnanswered = time.Time{}
	if !fromRegistry {
		return
	}
	h.lastResponse = time.Now()
	h.cancelNextProbe()
	if h.last[kindPing].isConnectOrTLSFailure() {
		h.last[kindPing] = result{}
	}
	if h.probe != nil {
		h.probeTime = time.Since(h.probe.began)
		close(h.probe.done)
		h.probe = nil
	}
}

func (h *health) unresponsiveFor() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastUnanswered) > maxRequestGap {
		return 0
	}
	return time.Since(h.firstUnanswered)
}

func (h *health) respondedWithin(d time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.lastResponse) < d
}

// isUnreachable reports whether the last probe failed and periodic probing is still active.
func (h *health) isUnreachable() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.nextProbe != nil
}

// endProbe completes p, unless a response already has. failure is the probe's error, or nil. After a failure, it
// schedules repeat, provided that a request has needed the upstream within problemLifetime.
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
	if time.Since(h.lastDemand) < problemLifetime {
		h.last[kindPing] = result{problem: failure.Error(), cause: connCause(failure), repeated: true, at: time.Now()}
		h.nextProbe = time.AfterFunc(probeInterval, repeat)
	}
}

// cancelNextProbe stops periodic probing, which marks the upstream as reachable. The caller holds mu.
func (h *health) cancelNextProbe() {
	if h.nextProbe != nil {
		h.nextProbe.Stop()
		h.nextProbe = nil
	}
}

func (h *health) stopProbes() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastDemand = time.Time{}
	h.cancelNextProbe()
	if h.probe != nil {
		h.probe.cancel()
	}
}

// recordDemand records that a request needs the upstream. Without a recent call, a failed probe does not mark the
// upstream as unreachable.
func (h *health) recordDemand() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastDemand = time.Now()
}

// recordProbeProblem records that the upstream rejected a request that should be open to any client.
func (h *health) recordProbeProblem(problem string, cause Cause) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last[kindPing] = result{problem: problem, cause: cause, repeated: true, at: time.Now()}
}

// record stores the result of a completed or overdue request. It ignores a failure if the upstream has responded to
// another request of the same kind since began.
func (h *health) record(kind requestKind, began time.Time, err error) {
	if kind == kindPing { // p2pctl doctor pings upstreams that the farm may never use
		return
	}
	if kind == kindManifest && oci.IsRejection(err) { // a rejection does not show that the pull limit has reset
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

// clearOthers clears problems of other request kinds that this response shows to be resolved. The caller holds mu.
func (h *health) clearOthers(kind requestKind, began time.Time, succeeded bool) {
	if kind == kindOther && h.last[kindManifest].cause != CauseRateLimit { // manifest GETs can be rare
		h.last[kindManifest] = result{}
	}
	if succeeded {
		h.last[kindPing] = result{}
	}
	for _, other := range []requestKind{kindOther, kindManifest} { // blob storage may still be unreachable
		if r := h.last[other]; r.isConnectOrTLSFailure() && r.at.Before(began) {
			h.last[other] = result{}
		}
	}
}

// resultOf classifies a request's outcome. It omits the text of err, which may identify a private image.
func resultOf(kind requestKind, began time.Time, err error) result {
	failed := func(how string, cause Cause) result {
		what := "requests for manifests "
		if kind.isForBlob() {
			what = "requests for blobs "
		}
		return result{problem: what + how, cause: cause, began: began, at: time.Now()}
	}
	path, isConnErr := errors.AsType[*connError](err)
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	switch {
	case isConnErr:
		return failed("fail: "+path.cause.Error(), connCause(path.cause))
	case errors.Is(err, errNoFirstByte):
		return failed("get no response", CauseConnection)
	case errors.Is(err, errServer):
		return failed("return a server error", CauseOutage)
	case errors.Is(err, errWebPage):
		return failed("return a web page instead of a registry response", CauseUnknown)
	case isLimited && !kind.isForBlob(): // for blobs, 429 only limits concurrency
		return failed("exceed its rate limit", CauseRateLimit)
	case errors.Is(err, ErrNoRange), errors.Is(err, ErrFarmCredentials):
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

func (h *health) recordCanaryDenial() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.lastDenial) > maxDenialOutage {
		h.firstDenial = time.Now()
	}
	h.lastDenial = time.Now()
}

// recordAnonymousSuccess clears the record of canary rejections and reports whether there were any.
func (h *health) recordAnonymousSuccess() (endsOutage bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	endsOutage = !h.lastDenial.IsZero()
	h.firstDenial, h.lastDenial = time.Time{}, time.Time{}
	return endsOutage
}

// canaryDenialAges returns the time since the first and the latest rejection of the canary image. Both durations are
// very large if there was none.
func (h *health) canaryDenialAges() (sinceFirst, sinceLast time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.firstDenial), time.Since(h.lastDenial)
}
