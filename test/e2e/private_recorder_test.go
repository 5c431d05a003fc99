//go:build system

package e2e

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httputil"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
)

// These constants move the node to port 5001, so that a recording proxy can listen on port 5000.
const (
	behindRecorder       = "127.0.0.1:5001"
	listenBehindRecorder = "P2PD_REGISTRY_LISTEN=" + behindRecorder
)

// A recorder is a proxy on the node's default port that records requests and responses without modifying them.
type recorder struct {
	inFlight  sync.RWMutex // each request holds a read lock until it completes
	mu        sync.Mutex
	exchanges []exchange
}

// An exchange is a request and its response.
type exchange struct {
	method, uri string
	auth        string // raw Authorization header
	status      int
	challenge   string
	bytes       int64 // size of the response body
}

// recorder starts a recorder in front of the host's node, which must listen at behindRecorder.
func (w *world) recorder(t *testing.T, h *netfarm.Host) *recorder {
	t.Helper()
	listener, err := h.Listen(w.ctx, "tcp", "127.0.0.1:5000")
	if err != nil {
		t.Fatal(err)
	}

	rec := &recorder{}
	transport := &http.Transport{DialContext: h.Dial, DisableCompression: true}
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme = "http"
			r.Out.URL.Host = behindRecorder
			r.Out.Host = r.In.Host
		},
		Transport:     transport,
		FlushInterval: -1,
	}

	server := &http.Server{Handler: rec.record(proxy)}
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	t.Cleanup(func() {
		_ = server.Close()
		if err := <-served; !errors.Is(err, http.ErrServerClosed) {
			t.Errorf("recording proxy on %s: Serve() = %v; want http.ErrServerClosed", h.Name(), err)
		}
		transport.CloseIdleConnections()
	})
	return rec
}

// record wraps next in a handler that records each exchange when it completes or is aborted.
func (rec *recorder) record(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		rec.inFlight.RLock()
		defer rec.inFlight.RUnlock()

		counted := &countingWriter{ResponseWriter: w}
		e := exchange{
			method: r.Method,
			uri:    r.URL.RequestURI(),
			auth:   strings.Join(r.Header.Values("Authorization"), ", "),
		}
		defer func() {
			e.status = counted.status
			e.bytes = counted.bytes
			e.challenge = counted.Header().Get("WWW-Authenticate")

			rec.mu.Lock()
			defer rec.mu.Unlock()
			rec.exchanges = append(rec.exchanges, e)
		}()

		next.ServeHTTP(counted, r)
	})
}

// A countingWriter records the status and the size of a response.
type countingWriter struct {
	http.ResponseWriter
	status int
	bytes  int64
}

func (c *countingWriter) WriteHeader(status int) {
	c.status = status
	c.ResponseWriter.WriteHeader(status)
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.ResponseWriter.Write(p)
	c.bytes += int64(n)
	return n, err
}

// Unwrap lets the proxy flush the response through http.ResponseController.
func (c *countingWriter) Unwrap() http.ResponseWriter { return c.ResponseWriter }

// take returns the exchanges recorded since the last call. It waits for in-flight requests, because a client can
// receive the whole response before the exchange is recorded.
func (rec *recorder) take() traffic {
	rec.inFlight.Lock()
	defer rec.inFlight.Unlock()
	rec.mu.Lock()
	defer rec.mu.Unlock()

	exchanges := rec.exchanges
	rec.exchanges = nil
	return exchanges
}

// traffic is a list of recorded requests and their responses.
type traffic []exchange

// forRepo returns the exchanges for a repository.
func (t traffic) forRepo(repo string) traffic {
	var out traffic
	for _, e := range t {
		if strings.Contains(e.uri, "/"+repo+"/") {
			out = append(out, e)
		}
	}
	return out
}

// bytesServed returns the total body size of all successful responses.
func (t traffic) bytesServed() (bytes int64) {
	for _, e := range t {
		if e.status < http.StatusBadRequest {
			bytes += e.bytes
		}
	}
	return bytes
}

// countScheme returns the number of requests that use the authorization scheme. An empty scheme matches any scheme.
func (t traffic) countScheme(scheme string) (n int) {
	for _, e := range t {
		if e.auth != "" && strings.HasPrefix(e.auth, scheme) {
			n++
		}
	}
	return n
}

// countUser returns the number of requests that carry the user's password or token.
func (t traffic) countUser(user string) (n int) {
	for _, e := range t {
		if strings.HasPrefix(describeAuth(e.auth), tokenPrefix+user+" ") ||
			describeAuth(e.auth) == passwordPrefix+user {
			n++
		}
	}
	return n
}

// digestPattern matches SHA-256 digests so that String can abbreviate them.
var digestPattern = regexp.MustCompile(`(sha256:[0-9a-f]{8})[0-9a-f]{56}`)

// String returns a line for each exchange, without secrets.
func (t traffic) String() string {
	var text strings.Builder
	for _, e := range t {
		_, _ = fmt.Fprintf(&text, "%s %s [%s] = %d, %d bytes",
			e.method, digestPattern.ReplaceAllString(e.uri, "$1"), describeAuth(e.auth), e.status, e.bytes)
		if e.challenge != "" {
			_, _ = fmt.Fprintf(&text, ", %s", e.challenge)
		}
		text.WriteString("\n")
	}
	return text.String()
}

// describeAuth uses these prefixes to distinguish passwords from tokens.
const (
	passwordPrefix = "the password of "
	tokenPrefix    = "a token of "
)

// describeAuth describes the type and owner of the credentials in an Authorization header. The mock registry's tokens
// contain the username.
func describeAuth(authorization string) string {
	scheme, secret, _ := strings.Cut(authorization, " ")
	switch scheme {
	case "":
		return "nobody"
	case "Basic":
		raw, _ := base64.StdEncoding.DecodeString(secret)
		user, _, _ := strings.Cut(string(raw), ":")
		return passwordPrefix + user
	}

	parts := strings.Split(secret, ".")
	if len(parts) != 3 {
		return scheme
	}
	raw, _ := base64.RawURLEncoding.DecodeString(parts[1])
	var token struct {
		Sub    string
		Access []struct {
			Name    string
			Actions []string
		}
	}
	_ = json.Unmarshal(raw, &token)
	if token.Sub == "" {
		token.Sub = "nobody"
	}

	var text strings.Builder
	text.WriteString(tokenPrefix + token.Sub + " for")
	for _, a := range token.Access {
		text.WriteString(" " + strings.Join(a.Actions, ",") + ":" + a.Name)
	}
	return text.String()
}
