package dockerproxy

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/oci"
)

// A router handles the requests for one mirrored registry. It sends each request either to the node or directly to the
// registry.
type router struct {
	name       string      // registry name, such as docker.io
	hasNewCA   func() bool // reports whether dockerd has a CA file that was added or changed after setup
	node       *nodeWatch
	toNode     http.RoundTripper
	toRegistry http.RoundTripper
	log        *slog.Logger

	sawUnknownCA atomic.Bool // the registry's most recent certificate had an unknown CA
	fallbacks    atomic.Int64
	logFallback  rate.Sometimes
}

func (p *Proxy) newRouter(cfg Config, name string, findCAs CAFinder) *router {
	toNode, toRegistry := newTransport(), newTransport()
	toNode.ResponseHeaderTimeout = timing.ProxyNodeWait
	toRegistry.DialContext = p.dialer.dial

	if ca := cfg.Registries[name].CA; ca != "" {
		roots, err := x509.SystemCertPool()
		if err != nil {
			roots = x509.NewCertPool()
		}
		roots.AppendCertsFromPEM([]byte(ca))
		toRegistry.TLSClientConfig = &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
	}

	return &router{
		name:        name,
		hasNewCA:    func() bool { return cfg.Registries[name].lacksAny(findCAs(cfg, name)) },
		node:        p.node,
		toNode:      toNode,
		toRegistry:  toRegistry,
		log:         p.log.With(slog.String("registry", name)),
		logFallback: rate.Sometimes{Interval: time.Minute},
	}
}

// RoundTrip sends pulls to the node and all other requests to the registry. If the node returns an error, RoundTrip
// falls back to the registry, unless the image is blocked. Authentication challenges therefore always come from the
// registry.
func (t *router) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Header.Get(ProbeHeader) != "" { // probes never fall back to the registry
		return t.toNode.RoundTrip(t.forNode(r))
	}
	if !isPull(r) {
		return t.sendToRegistry(r)
	}
	if t.node.isUnresponsive.Load() {
		t.recordFallback("the node is not responding")
		return t.sendToRegistry(r)
	}

	done := t.node.scheduleCheck()
	response, err := t.toNode.RoundTrip(t.forNode(r))
	done()
	switch {
	case r.Context().Err() != nil && err != nil:
		return nil, err
	case err != nil:
		t.recordFallback(err.Error())
	case response.StatusCode < http.StatusMultipleChoices, response.Header.Get(oci.BlockedHeader) != "":
		return response, nil
	default:
		_ = response.Body.Close()
		if response.StatusCode >= http.StatusInternalServerError { // a 401 or 404 is part of a normal pull
			t.recordFallback(response.Status)
		}
	}

	return t.sendToRegistry(r)
}

// recordFallback counts a request or connection that bypasses the farm because of a fault.
func (t *router) recordFallback(reason string) {
	total := t.fallbacks.Add(1)
	t.logFallback.Do(func() {
		t.log.Warn("falling back to the registry", slog.String("reason", reason), slog.Int64("total", total))
	})
}

func (t *router) sendToRegistry(r *http.Request) (*http.Response, error) {
	response, err := t.toRegistry.RoundTrip(r)
	if isUnknownCA(err) || err == nil {
		t.sawUnknownCA.Store(err != nil)
	}
	return response, err
}

func isUnknownCA(err error) bool {
	_, ok := errors.AsType[x509.UnknownAuthorityError](err)
	return ok
}

// mustTunnel reports whether to tunnel a connection so that dockerd can verify the registry's certificate itself. This
// is necessary when only dockerd trusts the registry's CA, because the operator added it after the proxy was set up.
// The proxy does not load dockerd's CA files, which may be readable only by root.
//
// A certificate error alone must never cause a tunnel. An attacker on the network path could otherwise make dockerd
// bypass pins and blocks.
func (t *router) mustTunnel(ctx context.Context) bool {
	if !t.sawUnknownCA.Load() || !t.hasNewCA() {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	ping, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+Address(t.name)+"/v2/", http.NoBody)
	if err != nil {
		return false
	}

	response, err := t.sendToRegistry(ping)
	if err == nil {
		_ = response.Body.Close()
	}

	if isUnknownCA(err) {
		t.recordFallback("the proxy does not trust the registry's CA: run p2pctl setup docker --proxy")
	}
	return isUnknownCA(err)
}

// forNode returns a copy of r addressed to the node. Like containerd, it passes the registry name in the ns query
// parameter.
func (t *router) forNode(r *http.Request) *http.Request {
	r = r.Clone(r.Context())
	r.URL.Scheme = "http"
	r.URL.Host = t.node.address
	r.Host = t.node.address
	r.URL.RawQuery = strings.TrimPrefix(r.URL.RawQuery+"&ns="+t.name, "&")
	return r
}

var contentPath = regexp.MustCompile(`^/v2/.+/(manifests|blobs|referrers)/[^/]+$`)

// isPull reports whether r is definitely part of a pull.
//
// HEAD requests are ambiguous, because a push also uses them to check whether the registry already has a blob or
// manifest. If the node responded from its cache or a pin, the push would skip the upload and report success. The
// Accept header distinguishes the two cases: a push accepts at most one media type, while a pull accepts all manifest
// types.
func isPull(r *http.Request) bool {
	found := contentPath.FindStringSubmatch(r.URL.Path)
	if found == nil || r.ContentLength != 0 {
		return false
	}
	if r.Method == http.MethodHead {
		accepted := strings.Join(r.Header.Values("Accept"), ",")
		return found[1] == "manifests" && strings.Count(accepted, "application/") > 1
	}
	return r.Method == http.MethodGet
}
