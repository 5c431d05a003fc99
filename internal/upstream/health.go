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
	// problemLifetime is how long a problem is reported after it last occurred. Problems must expire because, for rare
	// kinds of request, there may be no later success to clear them.
	problemLifetime = 5 * time.Minute
	// maxRequestGap is how long the upstream is considered unresponsive after the last unanswered request was sent.
	// After that, the network may have recovered.
	maxRequestGap = 15 * time.Second
	// canaryLifetime is how long a denial of the canary image is cached (see canaryPath).
	canaryLifetime = 10 * time.Second
	// maxDenialOutage is how long an upstream may deny all requests before the denials are considered deliberate rather
	// than an outage.
	maxDenialOutage = 24 * time.Hour
)

// health tracks the health of one upstream. Requests fail fast only after a probe has failed; other failures are just
// reported in the node's status. Results are recorded per request kind, so that successful manifest requests do not
// hide broken blob storage.
type health struct {
	mu   sync.Mutex
	last [requestKinds]result // the kindPing entry is set by probes

	firstUnanswered, lastUnanswered time.Time // when the first and last unanswered requests were sent
	lastResponse                    time.Time // from the registry itself, not a CDN or token service

	probe      *probe        // probe in flight, or nil
	probeTime  time.Duration // duration of the last probe; 0 if it failed
	nextProbe  *time.Timer   // non-nil while the upstream is marked as unreachable
	lastDemand time.Time     // when a request last needed a probe; zero after stopProbes

	// Times of the first and latest rejection of the canary image. A successful anonymous request resets both.
	firstDenial, lastDenial time.Time
}

type result struct {
	problem   string // "" if the upstream responded
	cause     Cause
	repeated  bool
	began, at time.Time
}

func (r result) isProblem() bool { return r.problem != "" && time.Since(r.at) <= problemLifetime }

func (r result) isConnectOrTLSFailure() bool {
	return r.cause == CauseConnection || r.cause == CauseCertificate
}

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

// recordResponse records that an HTTP response arrived, regardless of its status. fromRegistry is false if it came from
// another host, such as a CDN or token service.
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

// endProbe records the result of p, unless p has already completed. failure is nil on success. If the probe failed and
// the upstream was recently needed (see recordDemand), endProbe marks the upstream as unreachable and calls repeat
// after probeInterval.
func (h *health) endProbe(p *probe, failure error, repeat func()) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.probe != p {
		return
	}
	defer close(p.done)

	h.probe = nil
	h.last[kindPing] = result{}
	h.cancelNextProbe()
	if failure == nil {
		return
	}

	p.err = unreachableError(failure)
	h.probeTime = 0
	if time.Since(h.lastDemand) < problemLifetime {
		h.last[kindPing] = result{problem: failure.Error(), cause: connCause(failure), repeated: true, at: time.Now()}
		h.nextProbe = time.AfterFunc(probeInterval, repeat)
	}
}

// cancelNextProbe stops periodic probing and thereby marks the upstream as reachable. The caller must hold mu.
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

// recordDemand records that a request needs the upstream. A failed probe marks the upstream as unreachable only if
// recordDemand was called recently.
func (h *health) recordDemand() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastDemand = time.Now()
}

// recordProbeProblem records that the upstream rejected a request for a public resource.
func (h *health) recordProbeProblem(problem string, cause Cause) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last[kindPing] = result{problem: problem, cause: cause, repeated: true, at: time.Now()}
}

// record stores the result of a completed or overdue request. It ignores a failure if the upstream has meanwhile
// answered another request of the same kind.
func (h *health) record(kind requestKind, began time.Time, err error) {
	if kind == kindPing { // ignore p2pctl doctor's pings: the farm may never use this upstream
		return
	}
	if kind == kindManifest && oci.IsRejection(err) { // a rejection must not clear a recorded rate limit problem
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

// clearOthers clears the problems of other request kinds if a healthy response shows that they are resolved. The caller
// must hold mu.
func (h *health) clearOthers(kind requestKind, began time.Time, succeeded bool) {
	if kind == kindOther && h.last[kindManifest].cause != CauseRateLimit { // another manifest GET may not come soon
		h.last[kindManifest] = result{}
	}
	if succeeded {
		h.last[kindPing] = result{}
	}

	for _, other := range []requestKind{kindOther, kindManifest} { // omit blobs: their storage may still be unreachable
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
	unusable, isUnusable := errors.AsType[responseError](err)
	_, isLimited := errors.AsType[*oci.TooManyRequestsError](err)
	switch {
	case isConnErr:
		return failed("fail: "+path.cause.Error(), connCause(path.cause))
	case isUnusable:
		return failed("fail: "+unusable.Error(), CauseUnknown)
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

// describe sets s.Problem and s.Cause from the first current problem. It sets s.Repeated if any current problem is
// recurring.
func (h *health) describe(s *Stats) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, last := range h.last {
		if !last.isProblem() {
			continue
		}

		s.Repeated = s.Repeated || last.repeated
		if s.Problem == "" {
			s.Problem = last.problem
			s.Cause = last.cause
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

// recordAnonymousSuccess clears any recorded denials of the canary image and reports whether there were any.
func (h *health) recordAnonymousSuccess() (endsOutage bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	endsOutage = !h.lastDenial.IsZero()
	h.firstDenial = time.Time{}
	h.lastDenial = time.Time{}
	return endsOutage
}

// canaryDenialAges returns the time since the first and the latest rejection of the canary image. Both durations are
// very large if there was none.
func (h *health) canaryDenialAges() (sinceFirst, sinceLast time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.firstDenial), time.Since(h.lastDenial)
}
