//go:build system

package deb

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path"
	"path/filepath"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	giteaName = "gitea.test"
	minioName = "minio.test"

	giteaAddress = "127.0.0.1:3000"
	minioAddress = "127.0.0.1:9000"
)

// giteaConfig enables SERVE_DIRECT, which redirects blob and manifest downloads to signed MinIO URLs.
const giteaConfig = `I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
ROOT_URL = https://` + giteaName + `/
HTTP_ADDR = 127.0.0.1
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
SQLITE_TIMEOUT = 60000
[security]
INSTALL_LOCK = true
MIN_PASSWORD_LENGTH = 6
[cron.update_checker]
ENABLED = false
[storage.packages]
STORAGE_TYPE = minio
SERVE_DIRECT = true
MINIO_ENDPOINT = ` + minioName + `
MINIO_USE_SSL = true
MINIO_INSECURE_SKIP_VERIFY = true
MINIO_ACCESS_KEY_ID = gitea
MINIO_SECRET_ACCESS_KEY = storage-secret
`

// A gitea is a real Gitea server that stores images in MinIO. A reverse proxy in front of both terminates TLS and
// records requests from other hosts. User alice owns the organizations "public" and "private"; mallory is in neither.
type gitea struct {
	host   *netfarm.Host
	client *http.Client // requests from this client are not recorded

	mu        sync.Mutex
	requests  []string
	sentBytes map[string]int64 // keyed by the last URL path element, which for MinIO is the hex digest
}

// startGitea starts Gitea and MinIO on a new host, and configures the farm's hosts to resolve and trust them.
func (f *proxyFarm) startGitea(t *testing.T) *gitea {
	t.Helper()
	g := &gitea{host: f.addHost(t, "gitea"), sentBytes: map[string]int64{}}
	g.host.UsePrograms(systemtest.Tool("gitea/bin"))
	check(t, g.host.Resolve(netfarm.OneName(minioName).At(g.host)))
	authority := g.startReverseProxy(t)
	f.each(fmt.Sprintf("echo '%s' >>/etc/ssl/certs/ca-certificates.crt", authority))
	f.each(fmt.Sprintf("echo %s %s %s >>/etc/hosts", g.host.Addr(), giteaName, minioName))

	ctx := f.hosts[0].ctx
	_, err := g.host.Start(ctx, netfarm.Spec{
		Args: []string{"minio", "server", "--address", minioAddress, "objects"},
		Env: []string{
			"MINIO_ROOT_USER=gitea", "MINIO_ROOT_PASSWORD=storage-secret", "MINIO_UPDATE=off", "MINIO_BROWSER=off",
		},
		Ready: func(ctx context.Context) error { return g.run(ctx, "curl -fsS "+minioAddress+"/minio/health/cluster") },
	})
	check(t, err)

	check(t, os.WriteFile(filepath.Join(g.host.Dir(), "app.ini"), []byte(giteaConfig), 0o600))
	const command = "gitea --work-path $HOME --config $HOME/app.ini"
	_, err = g.host.Start(ctx, netfarm.Spec{
		Name:    "gitea",
		Args:    []string{"sh", "-c", "exec " + command + " web"},
		OwnPIDs: true,
		Ready:   func(ctx context.Context) error { return g.run(ctx, "curl -fsS "+giteaAddress+"/api/healthz") },
	})
	check(t, err)

	for _, user := range []string{"alice", "mallory"} {
		check(t, g.run(ctx, fmt.Sprintf("%s admin user create --username %s --email %[2]s@example.com "+
			"--password secret --must-change-password=false", command, user)))
	}
	for _, visibility := range []string{"public", "private"} {
		check(t, g.run(ctx, fmt.Sprintf(`curl -fsS -u alice:secret %s/api/v1/orgs `+
			`--json '{"username": %q, "visibility": %[2]q}'`, giteaAddress, visibility)))
	}
	return g
}

func (g *gitea) run(ctx context.Context, script string) error {
	_, err := g.host.Run(ctx, netfarm.Spec{Args: []string{"sh", "-c", script}})
	return err
}

// startReverseProxy serves Gitea and MinIO on port 443, sets g.client, and returns the PEM-encoded certificate.
func (g *gitea) startReverseProxy(t *testing.T) []byte {
	t.Helper()
	config, authority, err := hub.SelfSigned(giteaName, minioName)
	check(t, err)
	address := net.JoinHostPort(g.host.Addr().String(), "443")
	listener, err := g.host.Listen(t.Context(), "tcp", address)
	check(t, err)

	backends := map[string]string{giteaName: giteaAddress, minioName: minioAddress}
	server := &http.Server{TLSConfig: config, Handler: &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme = "http"
			r.Out.URL.Host = backends[r.In.TLS.ServerName]
			r.SetXForwarded()
		},
		Transport:      g.host.Client().Transport,
		ModifyResponse: g.record,
	}}
	go func() { _ = server.ServeTLS(listener, "", "") }()
	t.Cleanup(func() { _ = server.Close() })

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	g.client = &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots},
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return g.host.Dial(ctx, network, address)
		},
	}}
	return authority
}

// record logs a request and counts its entire response body as sent, even if the client reads only part of it.
func (g *gitea) record(response *http.Response) error {
	r := response.Request
	if r.Header.Get("X-Forwarded-For") == g.host.Addr().String() {
		return nil
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	g.requests = append(g.requests, fmt.Sprintf("%s %s%s: %d", r.Method, r.Host, r.URL.Path, response.StatusCode))
	if r.Method == http.MethodGet {
		g.sentBytes[path.Base(r.URL.Path)] += response.ContentLength
	}
	return nil
}

// takeRequests returns the requests recorded since the previous call.
func (g *gitea) takeRequests() []string {
	g.mu.Lock()
	defer g.mu.Unlock()
	requests := g.requests
	g.requests = nil
	return requests
}

func (g *gitea) mustHaveSentOnce(t *testing.T, image *images.Image) {
	t.Helper()
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, blob := range image.Blobs() {
		if got := g.sentBytes[blob.Digest.Hex()]; got != blob.Size {
			t.Errorf("MinIO sent %d bytes of %s; want %d", got, blob.Digest, blob.Size)
		}
	}
}
