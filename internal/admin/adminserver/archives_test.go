package adminserver

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestAdminTokenCannotImportOrExport(t *testing.T) {
	cfg := Default()
	cfg.Token = "the-admin-token-of-a-node"
	h := New(cfg, nil, nil, slog.New(slog.DiscardHandler))

	for _, path := range []string{"/v1/images/import", "/v1/images/export"} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "http://localhost"+path,
			strings.NewReader("{}"))
		r.RemoteAddr = "127.0.0.1:40000"
		r.Header.Set("Authorization", "Bearer "+cfg.Token)

		w := httptest.NewRecorder()
		if h.ServeHTTP(w, r); w.Code != http.StatusForbidden || !strings.Contains(w.Body.String(), "unix socket") {
			t.Errorf("POST %s = %d %s; want 403", path, w.Code, w.Body)
		}
	}
}
