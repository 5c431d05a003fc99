package monitor_test

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/monitor"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// scrape returns the metrics of a node with the given status, in the Prometheus text format.
func scrape(t *testing.T, status adminapi.NodeStatus) string {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(monitor.New(filepath.Join(t.TempDir(), "savings.json"), monitor.Deps{
		Status:  func() adminapi.NodeStatus { return status },
		Members: func() []member.Member { return nil },
	}, slog.New(slog.DiscardHandler)))

	w := httptest.NewRecorder()
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
	return w.Body.String()
}

func TestMetricsOmitFarmWideWarnings(t *testing.T) {
	metrics := scrape(t, adminapi.NodeStatus{})

	for kind, want := range map[string]bool{
		adminapi.WarnAlarm:            true,
		adminapi.WarnQuorum:           false,
		adminapi.WarnVersion:          false,
		adminapi.WarnTrust:            false,
		adminapi.WarnUpstreamMismatch: false,
	} {
		series := `p2pd_warnings{kind="` + kind + `"}`
		if got := strings.Contains(metrics, series); got != want {
			t.Errorf("metrics include series %s = %v; want %v", series, got, want)
		}
	}
}

func TestMetricsIncludeBuildInfo(t *testing.T) {
	metrics := scrape(t, adminapi.NodeStatus{Version: "v1.2.3"})

	want := `p2pd_build_info{goversion="` + runtime.Version() + `",version="v1.2.3"} 1`
	if !strings.Contains(metrics, want) {
		t.Errorf("metrics = %s; want them to contain %s", metrics, want)
	}
}
