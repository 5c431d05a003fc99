// Package adminserver serves the admin API of one node. The JSON documents are defined in package adminapi.
//
// Any node can report on the whole farm. It queries all members in parallel and passes their statuses to package
// health, so every client shows the same warnings. Requests that change the farm are accepted on the unix socket, or
// over HTTP with the admin token. Users with deploy permission can also run image commands over TLS with a username and
// password.
//
// [Handler] is safe for concurrent use. It accesses the node only through the [Backend] interface. Start with [New] and
// the endpoint table in routes.go.
package adminserver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/support/browser"
	"github.com/pullonce/pullonce/internal/support/connlimit"
)

const (
	// Limits on concurrent requests.
	maxFarmQueries = 4 // applies separately to status, pull and probe requests
	maxBackups     = 2
	maxArchives    = 4  // exports and imports
	maxChanges     = 16 // all changes except restores and garbage collections

	needsSocket   = "this request is only allowed over the node's unix socket"
	changeRunning = "another change is in progress; try again later"

	// writeTimeout is how long a client may take to receive a response that is ready.
	writeTimeout   = 30 * time.Second
	profileTimeout = 10 * time.Minute
	// changeTimeout limits the duration of a request that changes the farm.
	changeTimeout = 10 * time.Minute
)

// Handler serves the API of one node. Use New to create one.
type Handler struct {
	cfg       Config
	node      Backend
	log       *slog.Logger
	hosts     allowedHosts
	token     *tokenCheck // nil when the node has no admin token
	endpoints map[string]endpoint
	profiles  http.Handler // nil when profiles are disabled

	farmQueries, pullQueries chan struct{} // semaphores
	changes                  limiter
}

// New returns a Handler for node. If metrics is non-nil, it is served at /metrics. cfg must be valid.
func New(cfg Config, node Backend, metrics http.Handler, log *slog.Logger) *Handler {
	h := &Handler{
		cfg:         cfg,
		node:        node,
		log:         log,
		hosts:       newAllowedHosts(cfg),
		farmQueries: make(chan struct{}, maxFarmQueries),
		pullQueries: make(chan struct{}, maxFarmQueries),
		changes:     limit(maxChanges, changeRunning),
	}

	if cfg.Token != "" {
		h.token = newTokenCheck(cfg.Token, h.auditInvalidToken)
	}
	if cfg.Profiles && cfg.UnixSocket {
		h.profiles = profiles()
	}

	if cfg.Deployers != nil {
		h.endpoints = h.deployRoutes()
		return h
	}

	h.endpoints = h.routes()
	if metrics != nil {
		h.endpoints["GET /metrics"] = endpoint{serve: func(w http.ResponseWriter, r *http.Request) error {
			metrics.ServeHTTP(w, r)
			return nil
		}}
	}
	return h
}

// Mount adds a GET endpoint that is open to all clients. It must be called before the first request.
//
// The callback's operator argument is true if the client used the unix socket or the admin token. Requests with an
// invalid token never reach the callback. If the callback returns an error, it must not have written a response.
func (h *Handler) Mount(path string, serve func(w http.ResponseWriter, r *http.Request, operator bool) error) {
	h.endpoints["GET "+path] = endpoint{serve: func(w http.ResponseWriter, r *http.Request) error {
		r, err := withWebSocketToken(r)
		if err != nil {
			return err
		}

		operator := h.cfg.UnixSocket || r.Header.Get("Authorization") != ""
		if err := h.authorize(endpoint{operatorOnly: operator}, w, r); err != nil {
			return err
		}
		return serve(w, r, operator)
	}}
}

// ServeHTTP implements http.Handler.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setSecurityHeaders(w.Header())
	if err := h.serve(w, r); err != nil {
		if r.ContentLength != 0 {
			closeAfterResponse(w)
		}
		h.respondError(w, r, err)
	}
}

// serve checks a request's Host header, origin and permissions, and then calls the matching endpoint. The caller must
// send any returned error to the client.
func (h *Handler) serve(w http.ResponseWriter, r *http.Request) error {
	overPlainHTTP := !h.cfg.UnixSocket && h.cfg.Deployers == nil
	if overPlainHTTP && !h.hosts.allow(r.Host) {
		return newError(http.StatusMisdirectedRequest, codeWrongHost, "the Host header does not match this node")
	}

	// Allow other sites to link to the dashboard. The page itself contains no data and cannot be embedded.
	if browser.IsCrossOrigin(r) && r.URL.Path != "/" {
		return forbidden("cross-origin requests to this API are not allowed")
	}

	if h.profiles != nil && strings.HasPrefix(r.URL.Path, profilesPath) {
		setWriteTimeout(w, profileTimeout)
		h.profiles.ServeHTTP(w, r)
		return nil
	}

	e, err := h.find(w, r)
	if err != nil {
		return err
	}
	if err := h.authorize(e, w, r); err != nil {
		return err
	}

	if isStrict(r) {
		if err := checkQuery(r, e.params); err != nil {
			return err
		}
	}
	if r.ContentLength != 0 && !e.hasBody {
		return badRequest("this request must not have a body")
	}

	if e.hasBody && !e.unlimitedBody {
		r.Body = &uploadReader{http.MaxBytesReader(w, r.Body, maxBackupBytes), http.NewResponseController(w)}
	}
	setWriteTimeout(w, writeTimeout)
	if _, err := checkDeadline(r); err != nil {
		return err
	}
	return e.serve(w, h.withActor(r))
}

// find returns the endpoint that matches r's method and path, or an error with status 404 or 405. For 405, it also sets
// the Allow header.
func (h *Handler) find(w http.ResponseWriter, r *http.Request) (endpoint, error) {
	get, hasGet := h.endpoints["GET "+r.URL.Path]
	post, hasPost := h.endpoints["POST "+r.URL.Path]
	var allowed []string
	if hasGet {
		allowed = append(allowed, http.MethodGet, http.MethodHead)
	}
	if hasPost {
		allowed = append(allowed, http.MethodPost)
	}

	switch {
	case hasGet && (r.Method == http.MethodGet || r.Method == http.MethodHead):
		return get, nil
	case hasPost && r.Method == http.MethodPost:
		return post, nil
	case len(allowed) == 0 && h.cfg.Deployers != nil:
		return endpoint{}, newError(http.StatusNotFound, codeNoSuchEndpoint,
			"this command must be run as root on a server")
	case len(allowed) == 0:
		return endpoint{}, newError(http.StatusNotFound, codeNoSuchEndpoint, "no such endpoint")
	}

	methods := strings.Join(allowed, ", ")
	w.Header().Set("Allow", methods)
	return endpoint{}, newError(http.StatusMethodNotAllowed, codeMethod, "this endpoint supports "+methods+" only")
}

// authorize returns an error if the client is not allowed to use the endpoint. Operator-only endpoints require the unix
// socket or the admin token. authorize may block after repeated invalid tokens.
func (h *Handler) authorize(e endpoint, w http.ResponseWriter, r *http.Request) error {
	switch {
	case !e.operatorOnly || h.cfg.UnixSocket:
		return nil
	case h.token != nil:
		return h.token.check(w, r)
	case r.Header.Get("Authorization") != "":
		return forbidden("this node has no admin token: set admin.token_file, and restart p2pd")
	case h.cfg.Socket == "":
		return forbidden(needsSocket + " (admin.socket)")
	}
	return forbidden(needsSocket + ": " + h.cfg.Socket)
}

// An endpoint serves one method on one path.
type endpoint struct {
	operatorOnly  bool // changes the farm or returns secrets
	hasBody       bool
	unlimitedBody bool     // the body has no size limit and no timeout
	params        []string // the query parameters that a POST request may have; see isStrict
	serve         serveFunc
}

func (e endpoint) withParams(names ...string) endpoint {
	e.params = names
	return e
}

func (e endpoint) withBody() endpoint {
	e.hasBody = true
	return e
}

// A serveFunc handles a request and writes the response. If it returns an error, it must not have written anything.
type serveFunc func(w http.ResponseWriter, r *http.Request) error

// A call handles a request whose response is one JSON document.
type call func(ctx context.Context, r *http.Request) (adminapi.Response, error)

// reply returns a serveFunc that runs f and sends its result as JSON.
func reply(f call) serveFunc {
	return func(w http.ResponseWriter, r *http.Request) error {
		response, err := f(r.Context(), r)
		if err == nil {
			respond(w, response)
		}
		return err
	}
}

// read returns an endpoint, open to every client, that runs f with the default query timeout and sends its result.
func read(f call) endpoint {
	return endpoint{serve: reply(func(ctx context.Context, r *http.Request) (adminapi.Response, error) {
		ctx, cancel := context.WithTimeout(ctx, adminapi.DefaultQueryTimeout)
		defer cancel()
		return f(ctx, r)
	})}
}

// change returns an operator-only endpoint for a request that modifies the farm. The endpoint applies the concurrency
// limit, runs f and writes an audit record.
//
// f keeps running for up to changeTimeout even if the client disconnects, because an interrupted change could leave the
// farm inconsistent.
func (h *Handler) change(limited limiter, f call) endpoint {
	audited := func(ctx context.Context, r *http.Request) (adminapi.Response, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), changeTimeout)
		defer cancel()

		response, err := f(ctx, r)
		h.audit(r, response, err)
		if h.cfg.OnChange != nil {
			h.cfg.OnChange(r.URL.Path)
		}
		if err != nil {
			return nil, h.changeError(r, err)
		}

		attrs := []slog.Attr{slog.String("path", r.URL.Path)}
		for key, values := range r.URL.Query() {
			attrs = append(attrs, slog.String("with_"+key, values[0]))
		}
		if result, ok := response.(*imageResponse); ok {
			for _, i := range result.Images {
				attrs = append(attrs, slog.String("image", i.Name.String()))
			}
			for _, b := range result.Blocks {
				attrs = append(attrs, slog.String("block", b.Digest.String()))
			}
			for _, pin := range result.Pins {
				attrs = append(attrs, slog.String("pin", pin.Name.String()))
			}
		}

		h.log.LogAttrs(ctx, slog.LevelWarn, "operator changed the farm", attrs...)
		return response, nil
	}

	return endpoint{operatorOnly: true, serve: limited(reply(audited))}
}

// A limiter wraps serveFuncs so that they share one limit on concurrent requests.
type limiter func(serveFunc) serveFunc

// limit returns a limiter that allows n concurrent requests. Additional requests get status 503 with the given message.
func limit(n int, message string) limiter {
	slots := make(chan struct{}, n)
	return func(serve serveFunc) serveFunc {
		return func(w http.ResponseWriter, r *http.Request) error {
			select {
			case slots <- struct{}{}:
				defer func() { <-slots }()
				return serve(w, r)
			default:
				return newError(http.StatusServiceUnavailable, codeBusy, message)
			}
		}
	}
}

// requireSocket wraps a serveFunc so that it rejects requests that did not arrive on the unix socket.
func (h *Handler) requireSocket(serve serveFunc) serveFunc {
	if h.cfg.UnixSocket {
		return serve
	}
	return func(http.ResponseWriter, *http.Request) error { return forbidden(needsSocket) }
}

// changeError converts the error from a failed change into an API error, and logs it unless the request was invalid.
// Unlike toError, it reveals the messages of unrecognized errors. This is safe because only authenticated clients can
// request changes.
func (h *Handler) changeError(r *http.Request, err error) error {
	if _, ok := errors.AsType[*adminapi.Error](err); ok {
		return err // do not log invalid requests, which may contain secrets
	}
	h.log.LogAttrs(r.Context(), slog.LevelError, "admin change failed", slog.String("path", r.URL.Path),
		slog.Any("error", err))
	if e := toError(err); e.Code != codeInternal {
		return e
	}
	return newError(http.StatusInternalServerError, codeFailed, adminapi.Truncate(err.Error()))
}

func respond(w http.ResponseWriter, response adminapi.Response) {
	response.Header().SchemaVersion = adminapi.SchemaVersion
	writeJSON(w, http.StatusOK, response)
}

// writeJSON sends v as a JSON response with the given status, or status 500 if v cannot be encoded.
func writeJSON(w http.ResponseWriter, status int, v any) {
	setWriteTimeout(w, writeTimeout)
	body, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		http.Error(w, "internal error", http.StatusInternalServerError)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", fmt.Sprint(len(body)+1))
	w.WriteHeader(status)
	_, _ = w.Write(append(body, '\n')) // the client may have disconnected
}

func setWriteTimeout(w http.ResponseWriter, d time.Duration) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(d)) // not supported by test recorders
}

func clearWriteTimeout(w http.ResponseWriter) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Time{})
}

// closeAfterResponse makes the server close the connection after responding, instead of waiting for the rest of the
// request body.
func closeAfterResponse(w http.ResponseWriter) {
	w.Header().Set("Connection", "close")
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(time.Second))
}

// maxConnections limits the number of open connections per server.
const maxConnections = 256

// NewServer returns an HTTP/1.1 server for handler, with limits on headers, idle time and connections.
//
// The server has no ReadTimeout or WriteTimeout, because some requests take minutes. Handler sets per-request deadlines
// instead.
func NewServer(handler http.Handler, log *slog.Logger) *http.Server {
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	oneGroup := func(net.Conn) []connlimit.Group { return []connlimit.Group{{Limit: maxConnections}} }

	return &http.Server{
		Handler:                      handler,
		Protocols:                    protocols,
		ReadHeaderTimeout:            10 * time.Second,
		IdleTimeout:                  2 * time.Minute,
		MaxHeaderBytes:               64 << 10,
		ErrorLog:                     slog.NewLogLogger(log.Handler(), slog.LevelWarn),
		ConnContext:                  withCaller,
		ConnState:                    connlimit.ForHTTP(oneGroup),
		DisableGeneralOptionsHandler: true,
	}
}
