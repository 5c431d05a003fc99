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

// The address of a node whose recorder has port 5000.
const (
	behindRecorder       = "127.0.0.1:5001"
	listenBehindRecorder = "P2PD_REGISTRY_LISTEN=" + behindRecorder
)

// A recorder is a proxy on the node's usual port. It records requests and responses, and changes nothing.
type recorder struct {
	open sync.RWMutex // each request holds a read lock until it has ended
	mu   sync.Mutex
	said []exchange
}

// An exchange is a request and its response.
type exchange struct {
	method, uri string
	secret      string // the Authorization as it came
	status      int
	challenge   string
	bytes       int64 // of the answer's body
}

// recorder starts a recorder in front of the host's node, which must listen at behindRecorder.
func (w *world) recorder(t *testing.T, h *netfarm.Host) *recorder {
	t.Helper()
	listener, err := h.Listen(w.ctx, "tcp", "127.0.0.1:5000")
	if err != nil {
		t.Fatal(err)
	}
	noted := &recorder{}
	transport := &http.Transport{DialContext: h.Dial, DisableCompression: true}
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host, r.Out.Host = "http", behindRecorder, r.In.Host
		},
		Transport:     transport,
		FlushInterval: -1,
	}
	server := &http.Server{Handler: noted.record(proxy)}
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	t.Cleanup(func() {
		_ = server.Close()
		if err := <-served; !errors.Is(err, http.ErrServerClosed) {
			t.Errorf("the recorder of %s: %v", h.Name(), err)
		}
		transport.CloseIdleConnections()
	})
	return noted
}

// record records each exchange when it has ended, also when it was aborted.
func (w *recorder) record(next http.Handler) http.Handler {
	return http.HandlerFunc(func(to http.ResponseWriter, r *http.Request) {
		w.open.RLock()
		defer w.open.RUnlock()
		counted := &countingWriter{ResponseWriter: to}
		e := exchange{
			method: r.Method,
			uri:    r.URL.RequestURI(),
			secret: strings.Join(r.Header.Values("Authorization"), ", "),
		}
		defer func() {
			e.status, e.bytes, e.challenge = counted.status, counted.bytes, counted.Header().Get("WWW-Authenticate")
			w.mu.Lock()
			defer w.mu.Unlock()
			w.said = append(w.said, e)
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

// Unwrap makes http.ResponseController work, which the proxy uses to flush.
func (c *countingWriter) Unwrap() http.ResponseWriter { return c.ResponseWriter }

// take returns the exchanges since the last call. It waits for open requests, because a client has the whole response
// before its exchange is recorded.
func (w *recorder) take() traffic {
	w.open.Lock()
	defer w.open.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	said := w.said
	w.said = nil
	return said
}

// traffic is a list of exchanges.
type traffic []exchange

// about returns the exchanges for a repository.
func (t traffic) about(repo string) traffic {
	var out traffic
	for _, e := range t {
		if strings.Contains(e.uri, "/"+repo+"/") {
			out = append(out, e)
		}
	}
	return out
}

// given returns the bytes of all successful responses.
func (t traffic) given() (bytes int64) {
	for _, e := range t {
		if e.status < http.StatusBadRequest {
			bytes += e.bytes
		}
	}
	return bytes
}

// with returns the number of requests whose Authorization header has the scheme. "" stands for any scheme.
func (t traffic) with(scheme string) (n int) {
	for _, e := range t {
		if e.secret != "" && strings.HasPrefix(e.secret, scheme) {
			n++
		}
	}
	return n
}

// of returns the number of requests with a credential of the user.
func (t traffic) of(user string) (n int) {
	for _, e := range t {
		if strings.HasPrefix(credentialOf(e.secret), tokenOf+user+" ") || credentialOf(e.secret) == passwordOf+user {
			n++
		}
	}
	return n
}

// digests matches digests, which String shortens.
var digests = regexp.MustCompile(`(sha256:[0-9a-f]{8})[0-9a-f]{56}`)

// String returns a line for each exchange, without secrets.
func (t traffic) String() string {
	var text strings.Builder
	for _, e := range t {
		_, _ = fmt.Fprintf(&text, "%s %s [%s] = %d, %d bytes",
			e.method, digests.ReplaceAllString(e.uri, "$1"), credentialOf(e.secret), e.status, e.bytes)
		if e.challenge != "" {
			_, _ = fmt.Fprintf(&text, ", %s", e.challenge)
		}
		text.WriteString("\n")
	}
	return text.String()
}

// The beginnings of the results of credentialOf.
const passwordOf, tokenOf = "the password of ", "a token of "

// credentialOf describes an Authorization header with the user whom it belongs to. The tokens of the stand-in contain
// the user's name.
func credentialOf(authorization string) string {
	scheme, secret, _ := strings.Cut(authorization, " ")
	switch scheme {
	case "":
		return "nobody"
	case "Basic":
		raw, _ := base64.StdEncoding.DecodeString(secret)
		user, _, _ := strings.Cut(string(raw), ":")
		return passwordOf + user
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
	text.WriteString(tokenOf + token.Sub + " for")
	for _, a := range token.Access {
		text.WriteString(" " + strings.Join(a.Actions, ",") + ":" + a.Name)
	}
	return text.String()
}
