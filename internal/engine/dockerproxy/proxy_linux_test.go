package dockerproxy_test

import (
	"cmp"
	"context"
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

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/process"
)

const (
	// The certificate of httptest is valid for both names.
	mirrored, other = "example.com", "other.example.com"

	pullAccept = "application/vnd.docker.distribution.manifest.v2+json, application/vnd.oci.image.index.v1+json, */*"
	pushAccept = "application/vnd.oci.image.index.v1+json, */*"
)

// A world has a node, and a registry that only the company's proxy can reach. Both report in the header Served what
// they were asked. The node takes its status from the path.
type world struct {
	dir            string
	node, registry *httptest.Server
	parent         httpproxy.Config
	roots          *x509.CertPool // what dockerd trusts
	user           uint32
	reload         chan os.Signal
	stopped        chan struct{}
	maxReloadWait  time.Duration // 0: the default
	log            lockedBuffer
	frozen         sync.RWMutex // the node responds to nothing while it is locked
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
			return fmt.Errorf("no %q in the log:\n%s", text, &b.text)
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

func describe(w http.ResponseWriter, name string, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	served := fmt.Sprintf("%s %s %s %s", name, r.RequestURI, r.Header.Get("Authorization"), body)
	w.Header().Set("Served", strings.TrimSpace(served))
	w.Header().Set("Served-Host", r.Host)
}

func newWorld(t *testing.T) *world {
	t.Helper()
	w := &world{dir: t.TempDir(), roots: x509.NewCertPool(), user: uint32(os.Geteuid())}
	frozen := &w.frozen
	w.node = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		frozen.RLock()
		defer frozen.RUnlock()
		if strings.Contains(r.URL.Path, "slow") {
			time.Sleep(7 * time.Second)
		}
		describe(w, "node", r)
		if strings.Contains(r.URL.Path, "blocked") {
			w.Header().Set(oci.BlockedHeader, "true")
		}
		status := http.StatusOK
		_, _ = fmt.Sscanf(r.URL.Path, "/v2/%d/", &status)
		w.WriteHeader(status)
	}))
	t.Cleanup(w.node.Close)
	w.registry = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		describe(w, "registry", r)
	}))
	t.Cleanup(w.registry.Close)
	company := httptest.NewServer(http.HandlerFunc(w.serveCompany))
	t.Cleanup(company.Close)
	parent := "http://docker:p%40ss@" + company.Listener.Addr().String()
	w.parent = httpproxy.Config{HTTPSProxy: parent, HTTPProxy: parent}

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: w.registry.Certificate().Raw})
	config := dockerproxy.Config{
		Node:         w.node.Listener.Addr().String(),
		HostedPrefix: "farm.internal",
		CertsDir:     w.dir,
		Registries:   map[string]dockerproxy.Registry{mirrored: {CA: string(ca)}},
	}
	encoded, err := json.Marshal(config)
	check(t, err)
	certificate, key, err := config.NewCertificate()
	check(t, err)
	w.write(t, dockerproxy.ConfigFile, encoded)
	w.write(t, dockerproxy.CertificateFile, certificate)
	w.write(t, dockerproxy.KeyFile, key)
	w.roots.AppendCertsFromPEM(append(ca, certificate...))
	return w
}

func (w *world) write(t *testing.T, name string, content []byte) {
	t.Helper()
	path := filepath.Join(w.dir, name)
	check(t, os.MkdirAll(filepath.Dir(path), 0o700))
	check(t, os.WriteFile(path, content, 0o600))
}

// serveCompany is a proxy that wants a password, and leads every tunnel to the registry.
func (w *world) serveCompany(rw http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Proxy-Authorization") != "Basic ZG9ja2VyOnBAc3M=" { // docker:p@ss
		rw.WriteHeader(http.StatusProxyAuthRequired)
		return
	}
	if r.Method != http.MethodConnect {
		describe(rw, "company", r)
		return
	}
	server, err := net.Dial("tcp", w.registry.Listener.Addr().String())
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
func (w *world) start(t *testing.T) *http.Transport {
	t.Helper()
	listener, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	check(t, err)
	proxy := dockerproxy.New(w.dir, w.parent, slog.New(slog.NewTextHandler(&w.log, nil)))
	proxy.MaxReloadWait = cmp.Or(w.maxReloadWait, proxy.MaxReloadWait)
	ctx, cancel := context.WithCancel(t.Context())
	w.reload = make(chan os.Signal)
	w.stopped = make(chan struct{})
	go func() {
		defer close(w.stopped)
		if err := proxy.Serve(ctx, listener, w.user, w.reload); err != nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() { cancel(); <-w.stopped })
	client := &http.Transport{
		Proxy:           http.ProxyURL(&url.URL{Scheme: "http", Host: listener.Addr().String()}),
		TLSClientConfig: &tls.Config{RootCAs: w.roots},
	}
	t.Cleanup(client.CloseIdleConnections)
	return client
}

// send sends a request with a token. PUT has a body.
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
		t.Errorf("%s %s reached %q with status %d; want %q", method, url, got, response.StatusCode, want)
	}
	return response
}

func isIntercepted(response *http.Response) bool {
	return strings.HasPrefix(response.TLS.PeerCertificates[0].Subject.CommonName, "Pullonce")
}

func TestReadsOfAPullGoToTheNodeWithTheClientsToken(t *testing.T) {
	client := newWorld(t).start(t)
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

// A refusal of the node never opens a private image: the registry decides again (P6).
func TestEverythingElseGoesToTheRegistry(t *testing.T) {
	client := newWorld(t).start(t)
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

func TestPullsGoToTheRegistryWhileTheNodeIsDown(t *testing.T) {
	w := newWorld(t)
	w.node.Close()
	mustServe(t, w.start(t), "GET", "https://example.com/v2/a/manifests/1", "", "registry /v2/a/manifests/1 token")
}

// The classic store goes on after an error status, and docker login must fail.
func TestAnUnreachableRegistryGivesAnErrorWithTheCause(t *testing.T) {
	w := newWorld(t)
	w.parent.HTTPSProxy = strings.Replace(w.parent.HTTPSProxy, "p%40ss", "expired", 1)
	client := w.start(t)
	response, body, err := send(client, "GET", "https://example.com/v2/", "")
	check(t, err)
	if response.StatusCode != http.StatusBadGateway || !strings.Contains(body, "407 Proxy Authentication Required") {
		t.Errorf("GET /v2/ = %s, %s; want 502 with the company proxy's status", response.Status, body)
	}
	_, _, err = send(client, "GET", "https://"+other, "")
	if text := fmt.Sprint(err); !strings.Contains(text, "407") || strings.Contains(text+body, "expired") {
		t.Errorf("a tunnel fails with %q; want the company proxy's status, and no password", text)
	}
}

func TestTheHostedPrefixGoesToTheNodeAlone(t *testing.T) {
	w := newWorld(t)
	client := w.start(t)
	response := mustServe(t, client, "PUT", "https://farm.internal/v2/404/a", "", "node /v2/404/a token bytes")
	if host := response.Header.Get("Served-Host"); host != "farm.internal" || response.StatusCode != 404 {
		t.Errorf("the node saw the host %q, and the client %s; want farm.internal and 404", host, response.Status)
	}
	mustServe(t, client, "GET", "https://FARM.internal:5000/v2/", "", "node /v2/ token")
	mustServe(t, client, "GET", "https://farm.internal/livez", "", "")
	mustServe(t, client, "GET", "http://farm.internal/v2/", "", "")
	w.node.Close()
	mustServe(t, client, "GET", "https://farm.internal/v2/a/manifests/1", "", "")
}

func TestOtherConnectionsGoThroughTheCompanysProxyUnopened(t *testing.T) {
	client := newWorld(t).start(t)
	const path = "/v2/a/manifests/1"
	for _, host := range []string{other, mirrored + ":8443"} {
		if isIntercepted(mustServe(t, client, "GET", "https://"+host+path, "", "registry "+path+" token")) {
			t.Errorf("the proxy has opened TLS for %s", host)
		}
	}
	client.ProxyConnectHeader = http.Header{"User-Agent": {"git/2.39.5"}}
	if isIntercepted(mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")) {
		t.Error("the proxy has opened TLS for git")
	}
	mustServe(t, client, "GET", "http://"+mirrored+path, "", "company http://"+mirrored+path+" token")
}

func TestAProxyWithBadFilesTunnelsAllButTheHostedPrefix(t *testing.T) {
	for _, name := range []string{dockerproxy.ConfigFile, dockerproxy.CertificateFile, dockerproxy.KeyFile} {
		w := newWorld(t)
		w.write(t, name, []byte("damaged"))
		client := w.start(t)
		const path = "/v2/a/manifests/1"
		if isIntercepted(mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")) {
			t.Errorf("with a bad %s, the proxy opens TLS", name)
		}
		_, _, err := send(client, "GET", "https://farm.internal/v2/", "")
		if !strings.Contains(fmt.Sprint(err), "setup") {
			t.Errorf("with a bad %s, a hosted name gives %v; want the advice to run setup", name, err)
		}
	}
}

func TestOtherUsersAreRefused(t *testing.T) {
	w := newWorld(t)
	w.user++
	if _, _, err := send(w.start(t), "GET", "https://"+other, ""); err == nil {
		t.Error("another user got a tunnel")
	}
}

func TestAReloadWaitsUntilNoConnectionIsOpen(t *testing.T) {
	w := newWorld(t)
	client := w.start(t)
	mustServe(t, client, "GET", "https://example.com/v2/", "", "registry /v2/ token") // the connection stays open
	w.reload <- syscall.SIGHUP
	mustServe(t, client, "GET", "https://other.example.com/", "", "registry / token")
	select {
	case <-w.stopped:
		t.Fatal("the proxy has stopped with open connections")
	default:
	}
	client.CloseIdleConnections()
	<-w.stopped
}

func TestAReloadEndsAlthoughAConnectionStaysOpen(t *testing.T) {
	w := newWorld(t)
	w.maxReloadWait = time.Millisecond
	mustServe(t, w.start(t), "GET", "https://"+other+"/", "", "registry / token")
	w.reload <- syscall.SIGHUP
	select {
	case <-w.stopped:
	case <-time.After(time.Minute):
		t.Error("the proxy still runs")
	}
}

// P3, P16.
func TestAFrozenNodeIsLeftOutUntilItResponds(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	client := w.start(t)
	const path = "/v2/a/manifests/1"
	var first sync.WaitGroup
	defer first.Wait()
	w.frozen.Lock()
	thaw := sync.OnceFunc(w.frozen.Unlock)
	defer thaw()
	first.Go(func() { _, _, _ = send(client, "GET", "https://"+mirrored+path, "") })
	w.log.await(t, "pulls are bypassing the node")
	mustServe(t, client, "GET", "https://"+mirrored+path, "", "registry "+path+" token")
	w.log.await(t, `reason="the node is not responding" total=1`)

	thaw()
	w.log.await(t, "resumed sending pulls to the node")
	mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")
}

func TestASlowOrFailedRequestLeavesTheNodeIn(t *testing.T) {
	t.Parallel()
	client := newWorld(t).start(t)
	mustServe(t, client, "GET", "https://example.com/v2/503/manifests/1", "", "registry /v2/503/manifests/1 token")
	for _, path := range []string{"/v2/slow/manifests/1", "/v2/a/manifests/1"} {
		mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")
	}
}

func TestDockerVerifiesARegistryWithANewCAItself(t *testing.T) {
	w := newWorld(t)
	config, err := dockerproxy.ReadConfig(w.dir)
	check(t, err)
	config.Registries[mirrored] = dockerproxy.Registry{}
	encoded, err := json.Marshal(config)
	check(t, err)
	w.write(t, dockerproxy.ConfigFile, encoded)
	client := w.start(t)

	// As long as Docker has no CA of its own, the farm's images remain.
	const path = "/v2/a/manifests/1"
	mustServe(t, client, "GET", "https://example.com/v2/", "", "")
	mustServe(t, client, "GET", "https://"+mirrored+path, "", "node "+path+"?ns=example.com token")

	w.write(t, mirrored+"/ca.crt", nil)
	mustServe(t, client, "GET", "https://example.com/v2/", "", "")
	if isIntercepted(mustServe(t, client, "GET", "https://example.com/v2/", "", "registry /v2/ token")) {
		t.Error("the proxy still opens TLS")
	}
}
