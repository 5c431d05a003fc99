package dockerproxy_test

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"unicode"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/registryapi/wire"
	"github.com/pullonce/pullonce/test/process"
)

const (
	// The httptest certificate is valid for both host names.
	mirrored, other = "example.com", "other.example.com"

	pullAccept = "application/vnd.docker.distribution.manifest.v2+json, application/vnd.oci.image.index.v1+json, */*"
	pushAccept = "application/vnd.oci.image.index.v1+json, */*"

	blockReason = `the scanner reported "code":"DENIED"`
)

// A fixture has a fake node and a fake registry that is reachable only through a parent proxy. Both echo each request
// in the Served response header. The node responds to /v2/<code>/ paths with that status code.
type fixture struct {
	dir            string // holds the proxy's files, and also serves as certs.d
	ca             string // the registry's CA, in PEM format
	node, registry *httptest.Server
	parent         httpproxy.Config
	roots          *x509.CertPool // certificates that dockerd trusts
	user           uint32
	reload         chan os.Signal
	stopped        chan struct{}
	maxReloadWait  time.Duration // zero selects the default
	log            lockedBuffer
	frozen         sync.RWMutex // lock this to make the node unresponsive
}

type lockedBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

// await blocks until the proxy has logged text.
func (b *lockedBuffer) await(t *testing.T, text string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	check(t, process.Poll(ctx, func(context.Context) error {
		b.mu.Lock()
		defer b.mu.Unlock()
		if !strings.Contains(b.text.String(), text) {
			return fmt.Errorf("log does not contain %q:\n%s", text, &b.text)
		}
		return nil
	}))
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func echoRequest(w http.ResponseWriter, name string, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	served := fmt.Sprintf("%s %s %s %s", name, r.RequestURI, r.Header.Get("Authorization"), body)
	w.Header().Set("Served", strings.TrimSpace(served))
	w.Header().Set("Served-Host", r.Host)
	w.Header().Set("Served-Client", r.RemoteAddr)
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	f := &fixture{dir: t.TempDir(), roots: x509.NewCertPool(), user: uint32(os.Geteuid())}

	frozen := &f.frozen
	f.node = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		frozen.RLock()
		defer frozen.RUnlock()
		if strings.Contains(r.URL.Path, "slow") {
			time.Sleep(7 * time.Second)
		}

		echoRequest(w, "node", r)
		if strings.Contains(r.URL.Path, "blocked") {
			wire.ErrorFor(&auth.DeniedError{Message: blockReason, Blocked: true}, wire.KindManifest).Write(w)
			return
		}
		status := http.StatusOK
		_, _ = fmt.Sscanf(r.URL.Path, "/v2/%d/", &status)
		w.WriteHeader(status)
	}))
	t.Cleanup(f.node.Close)

	f.registry = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		echoRequest(w, "registry", r)
	}))
	t.Cleanup(f.registry.Close)

	parentProxy := httptest.NewServer(http.HandlerFunc(f.serveParentProxy))
	t.Cleanup(parentProxy.Close)
	parent := "http://docker:p%40ss@" + parentProxy.Listener.Addr().String()
	f.parent = httpproxy.Config{HTTPSProxy: parent, HTTPProxy: parent}

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: f.registry.Certificate().Raw})
	config := dockerproxy.Config{
		Node:         f.node.Listener.Addr().String(),
		HostedPrefix: "farm.internal",
		CertsDir:     f.dir,
		Registries:   map[string]dockerproxy.Registry{mirrored: {CA: string(ca)}},
	}
	encoded, err := json.Marshal(config)
	check(t, err)
	certificate, key, err := config.NewCertificate()
	check(t, err)

	f.ca = string(ca)
	f.write(t, mirrored+"/ca.crt", ca)
	f.write(t, dockerproxy.ConfigFile, encoded)
	f.write(t, dockerproxy.CertificateFile, certificate)
	f.write(t, dockerproxy.KeyFile, key)
	f.roots.AppendCertsFromPEM(append(ca, certificate...))
	return f
}

func (f *fixture) write(t *testing.T, name string, content []byte) {
	t.Helper()
	path := filepath.Join(f.dir, name)
	check(t, os.MkdirAll(filepath.Dir(path), 0o700))
	check(t, os.WriteFile(path, content, 0o600))
}

// serveParentProxy simulates a corporate proxy that requires a password. It connects every tunnel to the registry.
func (f *fixture) serveParentProxy(rw http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Proxy-Authorization") != "Basic ZG9ja2VyOnBAc3M=" { // docker:p@ss
		rw.WriteHeader(http.StatusProxyAuthRequired)
		return
	}
	if r.Method != http.MethodConnect {
		echoRequest(rw, "company", r)
		return
	}

	server, err := net.Dial("tcp", f.registry.Listener.Addr().String())
	if err != nil {
		rw.WriteHeader(http.StatusBadGateway)
		return
	}

	client, _, _ := http.NewResponseController(rw).Hijack()
	_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
	var copies sync.WaitGroup
	copies.Go(func() { _, _ = io.Copy(server, client); _ = server.Close() })
	copies.Go(func() { _, _ = io.Copy(client, server); _ = client.Close() })
	copies.Wait()
}

// start runs the proxy, and returns a client that uses it as dockerd does.
func (f *fixture) start(t *testing.T) *http.Transport {
	t.Helper()
	listener, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	check(t, err)
	proxy := dockerproxy.New(f.dir, f.parent, readCAsUnprivileged, slog.New(slog.NewTextHandler(&f.log, nil)))
	proxy.MaxReloadWait = cmp.Or(f.maxReloadWait, proxy.MaxReloadWait)

	ctx, cancel := context.WithCancel(t.Context())
	f.reload = make(chan os.Signal)
	f.stopped = make(chan struct{})
	go func() {
		defer close(f.stopped)
		if err := proxy.Serve(ctx, listener, f.user, f.reload); err != nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() { cancel(); <-f.stopped })

	client := &http.Transport{
		Proxy:           http.ProxyURL(&url.URL{Scheme: "http", Host: listener.Addr().String()}),
		TLSClientConfig: &tls.Config{RootCAs: f.roots},
	}
	t.Cleanup(client.CloseIdleConnections)
	return client
}

// send sends a request with a token and returns the response and its body. PUT requests include a request body.
func send(client *http.Transport, method, url, accept string) (*http.Response, string, error) {
	var body io.Reader
	if method == http.MethodPut {
		body = strings.NewReader("bytes")
	}
	request, err := http.NewRequest(method, url, body)
	if err != nil {
		return nil, "", err
	}
	request.Header = http.Header{"Authorization": {"token"}, "Accept": {accept}}

	response, err := client.RoundTrip(request)
	if err != nil {
		return nil, "", err
	}
	defer func() { _ = response.Body.Close() }()
	text, err := io.ReadAll(response.Body)
	return response, string(text), err
}

func mustServe(t *testing.T, client *http.Transport, method, url, accept, want string) *http.Response {
	t.Helper()
	response, _, err := send(client, method, url, accept)
	check(t, err)
	if got := response.Header.Get("Served"); got != want {
		t.Errorf("%s %s: receiving server echoed %q (status %d); want %q", method, url, got, response.StatusCode, want)
	}
	return response
}

func isIntercepted(response *http.Response) bool {
	return strings.HasPrefix(response.TLS.PeerCertificates[0].Subject.CommonName, "Pullonce")
}

func TestProxyForwardsPullsAndCredentialsToNode(t *testing.T) {
	client := newFixture(t).start(t)
	for _, row := range []struct{ method, path, accept, query string }{
		{"HEAD", "/v2/team/app/manifests/1", pullAccept, "?ns=example.com"},
		{"GET", "/v2/team/app/manifests/1", pushAccept, "?ns=example.com"},
		{"GET", "/v2/206/blobs/sha256:ab", "", "?ns=example.com"},
		{"GET", "/v2/team/app/referrers/sha256:ab?artifactType=a+b", "", "&ns=example.com"},
		{"GET", "/v2/403/manifests/blocked", "", "?ns=example.com"},
	} {
		mustServe(t, client, row.method, "https://"+mirrored+row.path, row.accept, "node "+row.path+row.query+" token")
	}
}

// Docker 20 and 26 treat the code DENIED for a digest as "not found" and request the tag, which may reach the registry.
func TestProxyReportsBlockAsUnsupported(t *testing.T) {
	client := newFixture(t).start(t)
	const url = "https://" + mirrored + "/v2/team/blocked/manifests/sha256:ab"

	get, body, err := send(client, "GET", url, pullAccept)
	check(t, err)
	want := fmt.Sprintf(`{"errors":[{"code":"UNSUPPORTED","message":%q,"detail":null}]}`, blockReason)
	if get.StatusCode != http.StatusForbidden || body != want || get.ContentLength != int64(len(want)) {
		t.Errorf("GET = %s, %s, Content-Length %d; want 403, %s, Content-Length %d",
			get.Status, body, get.ContentLength, want, len(want))
	}

	head, _, err := send(client, "HEAD", url, pullAccept)
	check(t, err)
	if head.StatusCode != http.StatusForbidden || head.ContentLength != -1 {
		t.Errorf("HEAD = %s, Content-Length %d; want 403 without a length", head.Status, head.ContentLength)
	}
}

// The registry receives requests that are not part of a pull, and pulls that the node rejects. It checks the client's
// token itself, so the fallback never exposes a private image (P6).
func TestProxySendsNonPullsAndFailedPullsToRegistry(t *testing.T) {
	client := newFixture(t).start(t)
	for _, row := range []struct{ method, path, accept string }{
		{"GET", "/v2/", ""},
		{"GET", "/token?scope=a;b", ""},
		{"GET", "/v2/team/app/tags/list", ""},
		{"GET", "/v2/team/app/blobs/uploads/1", ""},
		{"POST", "/v2/team/app/blobs/uploads/", ""},
		{"DELETE", "/v2/team/app/manifests/1", pullAccept},
		{"HEAD", "/v2/team/app/manifests/1", pushAccept},
		{"HEAD", "/v2/team/app/manifests/1", ""},
		{"HEAD", "/v2/team/app/blobs/sha256:ab", pullAccept},
		{"GET", "/v2/307/blobs/sha256:ab", ""},
		{"GET", "/v2/401/manifests/1", ""},
		{"GET", "/v2/403/manifests/1", ""},
		{"GET", "/v2/404/manifests/1", ""},
		{"GET", "/v2/503/manifests/1", ""},
	} {
		mustServe(t, client, row.method, "https://"+mirrored+row.path, row.accept, "registry "+row.path+" token")
	}

	mustServe(t, client, "PUT", "https://example.com/v2/a/manifests/1", "", "registry /v2/a/manifests/1 token bytes")
}

func TestProxyFallsBackWhenNodeIsDown(t *testing.T) {
	f := newFixture(t)
	f.node.Close()
	mustServe(t, f.start(t), "GET", "https://example.com/v2/a/manifests/1", "", "registry /v2/a/manifests/1 token")
}

// The proxy returns 502 with the cause if the registry is unreachable. Docker's classic image store continues a pull
// after an error status, while docker login fails as it should.
func TestProxyReportsUnreachableRegistry(t *testing.T) {
	f := newFixture(t)
	f.parent.HTTPSProxy = strings.Replace(f.parent.HTTPSProxy, "p%40ss", "expired", 1)
	client := f.start(t)

	response, body, err := send(client, "GET", "https://example.com/v2/", "")
	check(t, err)
	if response.StatusCode != http.StatusBadGateway || !strings.Contains(body, "407 Proxy Authentication Required") {
		t.Errorf("GET /v2/ = %s, %s; want 502 with the parent proxy's status in the body", response.Status, body)
	}

	_, _, err = send(client, "GET", "https://"+other, "")
	if text := fmt.Sprint(err); !strings.Contains(text, "407") || strings.Contains(text+body, "expired") {
		t.Errorf("CONNECT error = %q; want it to include status 407 and omit the password", text)
	}
}

func TestProxySendsHostedImageRequestsOnlyToNode(t *testing.T) {
	f := newFixture(t)
	client := f.start(t)

	response := mustServe(t, client, "PUT", "https://farm.internal/v2/404/a", "", "node /v2/404/a token bytes")
	if host := response.Header.Get("Served-Host"); host != "farm.internal" || response.StatusCode != 404 {
		t.Errorf("forwarded Host = %q, status = %s; want farm.internal, 404", host, response.Status)
	}

	mustServe(t, client, "GET", "https://FARM.internal:5000/v2/", "", "node /v2/ token")

	wantRejected := func(url string, want int) {
		t.Helper()
		if got := mustServe(t, client, "GET", url, "", "").StatusCode; got != want {
			t.Errorf("GET %s: status = %d; want %d", url, got, want)
		}
	}
	wantRejected("https://farm.internal/livez", http.StatusNotFound)
	wantRejected("http://farm.internal/v2/", http.StatusBadGateway)

	f.node.Close()
	wantRejected("https://farm.internal/v2/a/manifests/1", http.StatusBadGateway)
}

func TestProxyTunnelsUnrelatedTrafficThroughParentProxy(t *testing.T) {
	client := newFixture(t).start(t)
	const path = "/v2/a/manifests/1"
	for _, host := range []string{other, mirrored + ":8443"} {
		if isIntercepted(mustServe(t, client, "GET", "https://"+host+path, "", "registry "+path+" token")) {
			t.Errorf("proxy intercepted TLS for %s; want a tunnel", host)
		}
	}

	client.ProxyConnectHeader = http.Header{"User-Agent": {"git/2.39.5"}}
	if isIntercepted(mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")) {
		t.Error("proxy intercepted TLS for git; want a tunnel")
	}

	mustServe(t, client, "GET", "http://"+mirrored+path, "", "company http://"+mirrored+path+" token")
}

// If the proxy cannot load its files, it rejects connections to the hosted registry and tunnels all other connections.
func TestProxyTunnelsWhenConfigIsCorrupt(t *testing.T) {
	for _, name := range []string{dockerproxy.ConfigFile, dockerproxy.CertificateFile, dockerproxy.KeyFile} {
		f := newFixture(t)
		f.write(t, name, []byte("damaged"))
		client := f.start(t)

		const path = "/v2/a/manifests/1"
		if isIntercepted(mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")) {
			t.Errorf("proxy intercepted TLS with a corrupt %s; want a tunnel", name)
		}

		_, _, err := send(client, "GET", "https://farm.internal/v2/", "")
		if !strings.Contains(fmt.Sprint(err), "setup") {
			t.Errorf("GET farm.internal with a corrupt %s = %v; want an error that advises running setup", name, err)
		}
	}
}

func TestProxyRejectsOtherUsers(t *testing.T) {
	f := newFixture(t)
	f.user++
	if _, _, err := send(f.start(t), "GET", "https://"+other, ""); err == nil {
		t.Fatal("CONNECT from another user succeeded; want an error")
	}
	f.log.await(t, "only root can use the registry proxy")
}

func TestReloadWaitsForOpenConnections(t *testing.T) {
	f := newFixture(t)
	client := f.start(t)
	mustServe(t, client, "GET", "https://example.com/v2/", "", "registry /v2/ token") // the connection stays open

	f.reload <- syscall.SIGHUP
	mustServe(t, client, "GET", "https://other.example.com/", "", "registry / token")
	select {
	case <-f.stopped:
		t.Fatal("proxy stopped while connections were open; want it to wait")
	default:
	}

	client.CloseIdleConnections()
	<-f.stopped
}

func TestReloadTimesOutWithOpenConnection(t *testing.T) {
	f := newFixture(t)
	f.maxReloadWait = time.Millisecond
	mustServe(t, f.start(t), "GET", "https://"+other+"/", "", "registry / token")

	f.reload <- syscall.SIGHUP
	select {
	case <-f.stopped:
	case <-time.After(time.Minute):
		t.Error("proxy is still running 1m after SIGHUP; want it to stop after MaxReloadWait")
	}
}

// Pulls go directly to the registry while the node is unresponsive, and return to the node when it recovers (P3, P16).
func TestProxyBypassesUnresponsiveNode(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client := f.start(t)
	const path = "/v2/a/manifests/1"

	var first sync.WaitGroup
	defer first.Wait()
	f.frozen.Lock()
	thaw := sync.OnceFunc(f.frozen.Unlock)
	defer thaw()

	first.Go(func() { _, _, _ = send(client, "GET", "https://"+mirrored+path, "") })
	f.log.await(t, "pulls are bypassing the node")
	mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")
	f.log.await(t, `reason="the node is not responding" total=1`)

	thaw()
	f.log.await(t, "resumed sending pulls to the node")
	mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")
}

func TestProxyKeepsUsingNodeAfterErrorOrDelay(t *testing.T) {
	t.Parallel()
	client := newFixture(t).start(t)
	mustServe(t, client, "GET", "https://example.com/v2/503/manifests/1", "", "registry /v2/503/manifests/1 token")
	for _, path := range []string{"/v2/slow/manifests/1", "/v2/a/manifests/1"} {
		mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")
	}
}

// Docker prints only the status line of a failed HEAD request.
func TestProxyReportsUnknownCAInStatusLine(t *testing.T) {
	f := newFixture(t)
	f.write(t, mirrored+"/ca.crt", nil)
	client := f.start(t)

	for _, method := range []string{"HEAD", "GET"} {
		response, body, err := send(client, method, "https://example.com/v2/503/manifests/1", pullAccept)
		check(t, err)
		for _, want := range []string{"unknown authority", "p2pctl setup docker --proxy"} {
			isInBody := method == "HEAD" || strings.Contains(body, want)
			if response.StatusCode != http.StatusBadGateway || !strings.Contains(response.Status, want) || !isInBody {
				t.Errorf("%s = %s, %q; want 502 with %q in the status line and body",
					method, response.Status, body, want)
			}
		}
	}
}

// A certificate error can contain names that an attacker chose, so it must not reach the operator's terminal unescaped.
func TestProxyReportsInvalidCertificate(t *testing.T) {
	for want, template := range map[string]*x509.Certificate{
		"has expired":  {DNSNames: []string{mirrored}, NotAfter: time.Now().Add(-time.Hour)},
		"is valid for": {DNSNames: []string{"a\r\nServed: forged\x1b[2J"}, NotAfter: time.Now().Add(time.Hour)},
	} {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		check(t, err)
		signed, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
		check(t, err)

		f := newFixture(t)
		f.registry.TLS.Certificates[0] = tls.Certificate{Certificate: [][]byte{signed}, PrivateKey: key}
		client := f.start(t)

		status := mustServe(t, client, "HEAD", "https://example.com/v2/503/manifests/1", pullAccept, "").Status
		if !strings.Contains(status, want) || strings.ContainsFunc(status, unicode.IsControl) {
			t.Errorf("status = %q; want %q and no control characters", status, want)
		}

		const path = "/v2/a/manifests/1"
		mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")
	}
}
