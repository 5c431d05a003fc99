package registryapi_test

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// FuzzRequest checks that no request causes a panic or a 5xx status, and that all errors use the OCI error format.
func FuzzRequest(f *testing.F) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	registry.Refer = func(oci.Digest, string) (mirror.Page, error) { return mirror.Page{Raw: []byte("{}")}, nil }
	handler := registrytest.NewHandler(f, registrytest.Config(), registry, nil)

	for _, target := range []string{
		"/v2/", "/v2/library/app/manifests/1?ns=docker.io", "/v2/app/blobs/" + img.Layers[0].Digest.String(),
		"/v2/app/tags/list?n=1&last=a",
		"/v2/app/referrers/" + registrytest.UnknownDigest + "?artifactType=a/b",
		"/v2/_catalog",
		"/v2/%2e%2e/x/manifests/1",
		"/v2/a%2Fb/manifests/1", "*", "http://x/v2/",
	} {
		f.Add("GET", target, "bytes=0-1", `"x"`, "*/*", "localhost:5000")
		f.Add("HEAD", target, "bytes=-5,1-", `W/"x", *`, "a/b;q=0", "[::1]:5000")
	}

	f.Fuzz(func(t *testing.T, method, target, rangeText, etags, accept, host string) {
		u, err := url.ParseRequestURI(target)
		if err != nil {
			t.Skip() // net/http rejects such requests before they reach the handler
		}

		r := &http.Request{
			Method:     method,
			URL:        u,
			Host:       host,
			RequestURI: target,
			Proto:      "HTTP/1.1",
			ProtoMajor: 1,
			ProtoMinor: 1,
			Header:     http.Header{"Range": {rangeText}, "If-None-Match": {etags}, "Accept": {accept}},
		}

		w := httptest.NewRecorder()
		handler.ServeHTTP(w, r.WithContext(t.Context()))
		if w.Code >= 500 {
			t.Errorf("%s %q with Range %q = %d %s; want a status below 500", method, target, rangeText, w.Code, w.Body)
		}
		if w.Code >= 400 && !strings.HasPrefix(w.Body.String(), `{"errors":[{"code":"`) {
			t.Errorf("%s %q = %d with body %q; want a body in the OCI error format",
				method, target, w.Code, w.Body)
		}
	})
}
