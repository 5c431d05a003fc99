package registryapi_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestMetricsCountRequestsAndBytes(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	reg := prometheus.NewPedanticRegistry()
	handler := registrytest.NewHandler(t, registrytest.Config(), registry, reg)
	do := func(method, path string, header ...string) {
		r := httptest.NewRequest(method, path, nil)
		r.Host = "localhost"
		for i := 0; i < len(header); i += 2 {
			r.Header.Set(header[i], header[i+1])
		}
		handler.ServeHTTP(httptest.NewRecorder(), r)
	}

	blob := "/v2/library/app/blobs/" + img.Layers[0].Digest.String()
	do("GET", "/v2/library/app/manifests/1")
	do("GET", "/v2/library/app/manifests/missing")
	do("GET", blob)
	do("GET", blob, "Range", "bytes=0-99")
	do("HEAD", blob)
	do("PUT", blob)

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	r := httptest.NewRequestWithContext(ctx, "GET", "/v2/library/app/manifests/1", nil)
	r.Host = "localhost"
	handler.ServeHTTP(httptest.NewRecorder(), r)

	checkMetrics(t, reg, map[string]float64{
		"p2pd_registry_requests_total,200,blob":               2,
		"p2pd_registry_requests_total,206,blob":               1,
		"p2pd_registry_requests_total,200,manifest":           1,
		"p2pd_registry_requests_total,404,manifest":           1,
		"p2pd_registry_requests_total,client_closed,manifest": 1,
		"p2pd_registry_requests_total,405,other":              1,
		"p2pd_registry_requests_total,200,tags":               0,
		"p2pd_registry_in_flight_requests":                    0,
		"p2pd_registry_bytes_total,blob":                      float64(img.Layers[0].Size + 100),
		"p2pd_registry_first_byte_seconds,blob":               3,
	})
}

func TestMetricsCountAbortedResponses(t *testing.T) {
	b := &stubBlob{size: 6, closed: make(chan struct{}), write: func(_ context.Context, w io.Writer) error {
		if _, err := io.WriteString(w, "scr"); err != nil {
			return err
		}
		return oci.ErrUnavailable
	}}
	registry, path := withBlob(b)
	reg := prometheus.NewPedanticRegistry()
	handler := registrytest.NewHandler(t, registrytest.Config(), registry, reg)

	r := httptest.NewRequest("GET", path, nil)
	r.Host = "localhost"
	func() {
		defer func() {
			if got := recover(); got != any(http.ErrAbortHandler) {
				t.Errorf("handler panicked with %v after a failed blob write; want http.ErrAbortHandler", got)
			}
		}()
		handler.ServeHTTP(httptest.NewRecorder(), r)
	}()

	checkMetrics(t, reg, map[string]float64{
		"p2pd_registry_requests_total,aborted,blob": 1,
		"p2pd_registry_requests_total,200,blob":     0,
		"p2pd_registry_bytes_total,blob":            3,
	})
}

// checkMetrics compares the metrics in reg with want, whose keys are a metric name and its label values joined by
// commas. For histograms, it compares the sample count.
func checkMetrics(t *testing.T, reg prometheus.Gatherer, want map[string]float64) {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}

	got := map[string]float64{}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			var name strings.Builder
			name.WriteString(family.GetName())
			for _, label := range m.GetLabel() {
				name.WriteString("," + label.GetValue())
			}
			got[name.String()] = m.GetCounter().GetValue() +
				m.GetGauge().GetValue() + float64(m.GetHistogram().GetSampleCount())
		}
	}

	for name, value := range want {
		if counted, ok := got[name]; !ok || counted != value {
			t.Errorf("metric %s = %v (present: %t); want %v", name, counted, ok, value)
		}
	}
}
