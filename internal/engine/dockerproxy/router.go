package dockerproxy

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"regexp"
	"strconv"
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
	name       string // registry name, such as docker.io
	node       *nodeWatch
	toNode     http.RoundTripper
	toRegistry http.RoundTripper
	log        *slog.Logger

	fallbacks   atomic.Int64
	logFallback rate.Sometimes
}

func (p *Proxy) newRouter(name string) *router {
	toNode, toRegistry := newTransport(), newTransport()
	toNode.ResponseHeaderTimeout = timing.ProxyNodeWait
	toRegistry.DialTLSContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return p.dialRegistry(ctx, name)
	}

	return &router{
		name:        name,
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
		return t.toRegistry.RoundTrip(r)
	}
	if t.node.isUnresponsive.Load() {
		t.recordFallback("the node is not responding")
		return t.toRegistry.RoundTrip(r)
	}

	done := t.node.scheduleCheck()
	response, err := t.toNode.RoundTrip(t.forNode(r))
	done()
	switch {
	case r.Context().Err() != nil && err != nil:
		return nil, err
	case err != nil:
		t.recordFallback(err.Error())
	case response.StatusCode < http.StatusMultipleChoices:
		return response, nil
	case response.Header.Get(oci.BlockedHeader) != "":
		return withUnsupportedCode(response)
	default:
		_ = response.Body.Close()
		if response.StatusCode >= http.StatusInternalServerError { // a 401 or 404 is part of a normal pull
			t.recordFallback(response.Status)
		}
	}

	return t.toRegistry.RoundTrip(r)
}

// withUnsupportedCode changes the error code in the node's response from DENIED to UNSUPPORTED. Docker 20 and 26 treat
// DENIED for a digest as "not found" and request the tag instead, which goes to the registry if the node cannot resolve
// it (ADR 41).
func withUnsupportedCode(response *http.Response) (*http.Response, error) {
	if response.Request.Method == http.MethodHead {
		response.Header.Del("Content-Length") // it describes the original body
		return response, nil
	}

	const maxErrorBytes = 64 << 10
	body, err := io.ReadAll(io.LimitReader(response.Body, maxErrorBytes))
	_ = response.Body.Close()
	if err != nil {
		return nil, fmt.Errorf("read the node's response for a blocked image: %w", err)
	}

	body = bytes.Replace(body, []byte(`"code":"DENIED"`), []byte(`"code":"UNSUPPORTED"`), 1)
	response.Body = io.NopCloser(bytes.NewReader(body))
	response.ContentLength = int64(len(body))
	response.Header.Set("Content-Length", strconv.Itoa(len(body)))
	return response, nil
}

// recordFallback counts a request that bypasses the farm because of a fault.
func (t *router) recordFallback(reason string) {
	total := t.fallbacks.Add(1)
	t.logFallback.Do(func() {
		t.log.Warn("falling back to the registry", slog.String("reason", reason), slog.Int64("total", total))
	})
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
