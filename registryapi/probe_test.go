package registryapi_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

// A probe is a pull of a reserved image name that tests whether an engine uses the node. The handler must record it
// without updating metrics or calling its dependencies, which panic in this test.
func TestProbeRequestIsRecordedWithoutSideEffects(t *testing.T) {
	const node = "http://127.0.0.1:5000"
	const path = oci.ProbePrefix + "abc"
	for url, registry := range map[string]string{
		node + "/v2/" + path + "/manifests/latest":                  oci.DockerHub,
		node + "/v2/" + path + "/manifests/latest?ns=ghcr.io":       "ghcr.io",
		node + "/v2/quay.io/" + path + "/manifests/latest":          "quay.io",
		node + "/v2/" + path + "/manifests/latest?ns=farm.internal": registrytest.HostedPrefix,
		"http://farm.internal/v2/" + path + "/manifests/latest":     registrytest.HostedPrefix,
	} {
		cfg := registrytest.HostedConfig()
		metrics := prometheus.NewRegistry()
		cfg.Hosting = struct{ registryapi.Hosting }{}
		cfg.Pulls = struct{ registryapi.Recorder }{}
		handler := registrytest.NewHandler(t, cfg.Config, struct{ registryapi.Registry }{}, metrics)

		synctest.Test(t, func(t *testing.T) {
			expect := func(url string, want int) {
				t.Helper()
				w := httptest.NewRecorder()
				handler.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody))
				if w.Code != want {
					t.Errorf("GET %s = %d; want %d", url, w.Code, want)
				}
			}

			statusURL := node + "/" + path + "?ns="
			expect(statusURL+registry, http.StatusNoContent)
			expect(url, http.StatusNotFound)
			expect(statusURL+registry, http.StatusOK)
			expect(statusURL+"other.test", http.StatusNoContent)
		})

		families, err := metrics.Gather()
		if err != nil || len(families) == 0 {
			t.Fatalf("Gather() = %d metric families, %v; want at least one", len(families), err)
		}
		for _, family := range families {
			for _, m := range family.GetMetric() {
				if m.GetCounter().GetValue() != 0 {
					t.Errorf("after GET %s, metric %s = %v; want 0", url, family.GetName(), m)
				}
			}
		}
	}
}

// p2pctl does not know the default upstream, to which a test pull from the node's own address belongs.
func TestProbeQueryAssumesDefaultUpstream(t *testing.T) {
	const node, path = "http://localhost:5000", oci.ProbePrefix + "abc"
	cfg := registrytest.HostedConfig()
	cfg.Names.Default = "quay.io"
	cfg.Hosting = struct{ registryapi.Hosting }{}
	handler := registrytest.NewHandler(t, cfg.Config, struct{ registryapi.Registry }{}, prometheus.NewRegistry())

	synctest.Test(t, func(t *testing.T) {
		status := func(url string) int {
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody))
			return w.Code
		}

		status(node + "/v2/" + path + "/manifests/latest")
		if got := status(node + "/" + path + "?ns="); got != http.StatusOK {
			t.Errorf("query without an upstream = %d; want 200", got)
		}
	})
}
