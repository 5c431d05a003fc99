package registryapi

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/browser"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// untilFirstByte returns a context that is cancelled after Config.FirstByteTimeout without progress. Calling it again
// for the same response does not restart the timeout.
func (h *Handler) untilFirstByte(w *response, r *http.Request) (context.Context, context.CancelFunc) {
	ctx, watchdog := w.meter.Watch(r.Context(), h.cfg.FirstByteTimeout, wire.ErrNoFirstByte)
	return ctx, watchdog.Stop
}

// Handler serves the Registry API to container engines. Use New to create a Handler.
type Handler struct {
	cfg                Config
	registry           Registry
	hosts              hostFilter
	probes             *lru.Cache[oci.Repository, struct{}] // recently received probes; see serveProbe
	bodies             wire.Budget
	metrics            *metrics
	log                *slog.Logger
	unknownUpstreamLog *rate.Limiter // limits warnings about upstreams that are not configured
}

// New returns a Handler that serves pulls from registry. It registers its metrics with reg, which may be nil.
func New(cfg Config, registry Registry, log *slog.Logger, reg prometheus.Registerer) (*Handler, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("registry API: %w", err)
	}

	hosts, err := newHostFilter(cfg.Listen, cfg.Hosts)
	if err != nil {
		return nil, err
	}
	if cfg.Hosting != nil {
		hosts.names[strings.ToLower(cfg.Names.HostedPrefix)] = true
	}

	m, err := newMetrics(reg)
	if err != nil {
		return nil, fmt.Errorf("register registry API metrics: %w", err)
	}

	return &Handler{
		cfg:                cfg,
		registry:           registry,
		hosts:              hosts,
		metrics:            m,
		log:                log,
		unknownUpstreamLog: rate.NewLimiter(rate.Every(time.Minute), 1),
		probes:             lru.New[oci.Repository, struct{}](maxProbes, probeLifetime),
	}, nil
}

// ServeHTTP handles a request from a container engine. Failures are reported as OCI error responses, or by closing the
// connection if a blob response has already started. Do not register the Handler with an http.ServeMux, which rewrites
// request paths.
func (h *Handler) ServeHTTP(rw http.ResponseWriter, r *http.Request) {
	rw.Header()["Cache-Control"] = noStore
	if r.Method == http.MethodGet && r.URL.Path == livePath && r.ContentLength == 0 {
		return
	}
	if h.serveProbe(rw, r) {
		return
	}

	w := &response{
		ResponseWriter: rw,
		start:          time.Now(),
		clientTimeout:  h.cfg.ClientTimeout,
		bytesCounter:   h.metrics.bytesByKind[wire.KindOther],
	}
	w.meter.Record()
	h.metrics.inFlight.Inc()
	defer h.finish(w, r)

	w.Header()["Docker-Distribution-Api-Version"] = apiVersion
	if err := h.serve(w, r); err != nil {
		h.writeError(w, r, err)
		wire.DrainBody(w, r)
	}
}

// livePath is the endpoint for liveness probes, and always returns status 200. Probes cannot use /v2/ because it may
// require authentication.
const livePath = "/livez"

var apiVersion = []string{"registry/2.0"}

// noStore is sent with every response. Otherwise, a caching proxy could serve the response to other clients, which
// would bypass access checks and blocks.
var noStore = []string{"no-store"}

// serve validates and authorizes r, and then dispatches it to the handler for its endpoint. If serve returns an error,
// nothing has been sent and the caller must write the error response.
func (h *Handler) serve(w *response, r *http.Request) error {
	pull := r.Method == http.MethodGet || r.Method == http.MethodHead
	takesPushes := h.cfg.Hosting != nil && !h.isFromContainer(r)
	if pull || !takesPushes {
		wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
	}

	if !h.allowsHost(r) {
		return wire.NewError(http.StatusMisdirectedRequest, wire.CodeDenied,
			"this registry does not serve the requested host name")
	}

	// Reject cross-origin browser requests. Even with GET, a web page could fill the cache and exhaust the upstream's
	// pull limit.
	if browser.IsCrossOrigin(r) || browser.HidesOrigin(r) {
		wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
		return wire.NewError(http.StatusForbidden, wire.CodeDenied,
			"cross-origin browser requests are not allowed; to open this registry in a browser, use localhost")
	}

	h.notePlainLogin(r)
	r, err := h.withCaller(r)
	if err != nil {
		wire.LimitBody(w, r, h.cfg.ReadHeaderTimeout)
		return err
	}

	if strings.HasPrefix(r.URL.Path, tokenPath) {
		return h.token(w, r)
	}

	if !pull && takesPushes {
		q := wire.ParsePush(r.URL, h.namesFor(r))
		w.kind = q.Kind
		w.bytesCounter = h.metrics.bytesByKind[q.Kind]
		if h.isHosted(q.Repo) {
			h.offerTokenRelay(w, r, q.Repo)
		}
		return h.cfg.Hosting.Push(w, r, q)
	}
	if !pull {
		w.Header().Set("Allow", "GET, HEAD")
		return wire.NewError(http.StatusMethodNotAllowed, wire.CodeUnsupported,
			"this registry is a read-only mirror")
	}

	if h.claimsGrant(r) {
		return h.serveGranted(w, r)
	}

	q, err := wire.ParseRequest(r.URL, h.namesFor(r))
	w.kind = q.Kind
	w.bytesCounter = h.metrics.bytesByKind[q.Kind]
	if err != nil {
		return h.parseFailure(q, err)
	}

	w.anyChallenge = h.sendsUpstreamCredentials(q)
	// Don't challenge clients that never send credentials. HEAD is an exception, because without a challenge Docker
	// would report a misspelled image name as a 401 from this node.
	w.noChallenge = h.withholdsCredentials(r, q) && r.Method != http.MethodHead
	if h.isHosted(q.Repo) || h.sendsUpstreamCredentials(q) {
		h.offerTokenRelay(w, r, q.Repo)
	}

	if isRelayed(r) && (!h.isHosted(q.Repo) || !q.IsPartOfPush(r.Method)) {
		return wire.NewError(http.StatusForbidden, wire.CodeDenied,
			"an agent may only forward requests that are part of pushing a hosted image")
	}

	if q.Repo.Upstream != "" {
		w.Header().Set("OCI-Namespace", q.Repo.Upstream)
	}
	h.beginRecording(w, r, q)
	if err = h.authorize(w, r, q); err == nil {
		err = h.read(w, r, q)
	}

	if q.Kind == wire.KindBlob && oci.IsRejectedRedirect(err) && h.redirectToStorage(w, r, q, err) {
		return nil
	}
	return err
}

// read dispatches an authorized GET or HEAD to the handler of its endpoint.
func (h *Handler) read(w *response, r *http.Request, q wire.Request) error {
	if h.cfg.Hosting != nil {
		if handled, err := h.cfg.Hosting.Read(w, r, q); handled {
			return err
		}
	}

	switch q.Kind {
	case wire.KindBase:
		return h.base(w, r)
	case wire.KindManifest:
		return h.manifest(w, r, q)
	case wire.KindBlob:
		return h.blob(w, r, q)
	case wire.KindTags:
		return h.tags(w, r, q)
	case wire.KindReferrers:
		return h.referrers(w, r, q)
	default: // includes _catalog, because a mirror cannot list upstream repositories
		return wire.NewError(http.StatusNotFound, wire.CodeUnsupported, "no such endpoint")
	}
}

func (h *Handler) isHosted(repo oci.Repository) bool {
	return h.cfg.Hosting != nil && repo.Upstream == h.cfg.Names.HostedPrefix
}

// parseFailure returns the error to send for an unparsable request URL, and reports unknown upstreams to
// Config.OnUnknownUpstream. An invalid tag in a hosted repository yields 404, because the specification defines no
// other status for that case.
func (h *Handler) parseFailure(q wire.Request, err error) error {
	registry := wire.ErrorFor(err, q.Kind).UnknownUpstream
	if q.Kind == wire.KindManifest && oci.IsRegistryHost(registry) && h.cfg.OnUnknownUpstream != nil {
		h.cfg.OnUnknownUpstream(registry)
	}
	if h.isHosted(q.Repo) && errors.Is(err, oci.ErrTagInvalid) {
		return wire.NotFound(q.Kind)
	}
	return err
}

// base handles GET /v2/. Clients use this endpoint to detect a registry and to find out whether they must log in.
func (h *Handler) base(w *response, r *http.Request) error {
	if err := h.login(r); err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", "2")
	_, _ = w.Write([]byte("{}"))
	return nil
}

// withFirstByteTimeout returns a context that expires after Config.FirstByteTimeout, regardless of progress.
func (h *Handler) withFirstByteTimeout(r *http.Request) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(r.Context(), h.cfg.FirstByteTimeout, wire.ErrNoFirstByte)
}

// writeError sends the error response for err and logs the failure. Server errors and requests for unconfigured
// upstreams are logged as warnings.
func (h *Handler) writeError(w *response, r *http.Request, err error) {
	w.clientGone = r.Context().Err() != nil
	w.pull.err = err
	f := wire.ErrorFor(err, w.kind).WithUpstream(w.Header().Get("OCI-Namespace")).ForClient(r.UserAgent())

	level := slog.LevelDebug
	if f.Status >= http.StatusInternalServerError && !w.clientGone {
		level = slog.LevelWarn
	}
	if f.UnknownUpstream != "" && h.unknownUpstreamLog.Allow() {
		h.log.LogAttrs(r.Context(), slog.LevelWarn, "upstream is not configured",
			slog.String("upstream", f.UnknownUpstream),
			slog.String("change", "upstreams"))
	}
	h.log.LogAttrs(r.Context(), level, "request failed", slog.String("method", r.Method),
		slog.String("path", r.URL.Path), slog.Int("status", f.Status), slog.Any("error", err))

	if challenge := h.challengeFor(w, r, f.Challenge); challenge != "" {
		w.Header().Set("WWW-Authenticate", challenge)
	}
	f.Write(w)
}

func (h *Handler) finish(w *response, r *http.Request) {
	h.metrics.inFlight.Dec()
	h.metrics.observe(w)
	h.endRecording(w)
	if h.log.Enabled(r.Context(), slog.LevelDebug) {
		h.log.LogAttrs(r.Context(), slog.LevelDebug, "request served", slog.String("method", r.Method),
			slog.String("path", r.URL.Path), slog.String("code", w.code()), slog.Int64("bytes", w.bytes),
			slog.Duration("took", time.Since(w.start)), slog.String("client", r.RemoteAddr),
			slog.Bool("tls", usesTLS(r)))
	}
}

// setDigestHeaders sets the headers for content addressed by digest.
func setDigestHeaders(header http.Header, d oci.Digest, etag string) {
	header.Set("Docker-Content-Digest", d.String())
	header.Set("Etag", etag)
}

var staleWarning = []string{`299 - "the upstream did not respond; this is its last cached response"`}

func etagOf(d oci.Digest) string { return `"` + d.String() + `"` }
