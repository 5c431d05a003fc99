package adminserver_test

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

func postBody(body string) func(*http.Request) {
	return func(r *http.Request) {
		r.Method = http.MethodPost
		r.Body = io.NopCloser(strings.NewReader(body))
		r.ContentLength = int64(len(body))
	}
}

func TestPostRejectsInvalidOptions(t *testing.T) {
	for _, test := range []struct{ name, path, body, want string }{
		{"misspelled parameter", "/v1/gc?dry-run=true", "", "dry-run"},
		{"unknown parameter", "/v1/trust/tokens?ttl=1h", "", "ttl"},
		{"other endpoint's parameter", "/v1/nodes/drain?node=b", "", "node"},
		{"field in query", "/v1/images/pin?hosts=all", "{}", "hosts"},
		{"repeated parameter", "/v1/gc?dry_run=false&dry_run=true", "", "dry_run"},
		{"semicolon", "/v1/gc?dry_run=true;", "", "invalid query"},
		{"invalid escape", "/v1/gc?dry_run=%zz", "", "invalid query"},
		{"empty Boolean", "/v1/gc?dry_run", "", "dry_run"},
		{"empty duration", "/v1/trust/tokens?expires=", "", "expires"},
		{"unknown field", "/v1/images/pin", `{"lifetime": 60}`, "lifetime"},
		{"unknown export field", "/v1/images/export", `{"platform": "linux/arm64"}`, "platform"},
		{"trailing data", "/v1/images/pin", "{} {}", "invalid request body"},
	} {
		t.Run(test.name, func(t *testing.T) {
			// The backend is nil, so any attempt to change the farm panics.
			w := get(socketHandler(nil), test.path, postBody(test.body))

			wantError(t, "POST "+test.path, w, http.StatusBadRequest, "bad_request")
			if !strings.Contains(w.Body.String(), test.want) {
				t.Errorf("POST %s = %s; want a message that contains %q", test.path, w.Body, test.want)
			}
		})
	}
}

type engineFarm struct{ *testFarm }

func (engineFarm) EngineOrders(context.Context, p2pengineapi.Report) p2pengineapi.Orders {
	return p2pengineapi.Orders{}
}

func TestEngineEndpointIgnoresUnknownOptions(t *testing.T) {
	w := get(socketHandler(engineFarm{}), "/v1/engine?future=true", postBody(`{"future": true}`))

	if w.Code != http.StatusOK {
		t.Errorf("POST /v1/engine = %d %s; want 200", w.Code, w.Body)
	}
}

func TestClientOmitsUnusedOptions(t *testing.T) {
	c := serveOnSocket(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if query := r.URL.RawQuery; query != "" && query != "id=a" {
			t.Errorf("POST %s has the query %q; want no options", r.URL.Path, query)
		}
		_, _ = io.WriteString(w, `{"schema_version": 1}`)
	}))
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Error(err)
		}
	}

	check(c.CollectGarbage(t.Context(), false))
	check(c.CreateToken(t.Context(), false, 0))
	check(c.DrainNode(t.Context(), "", false))
	check(c.RevokeNode(t.Context(), "a", false))
	check(c.RestoreCatalog(t.Context(), adminapi.Restore{}))
	check(c.ImportImages(t.Context(), imageapi.Import{}, strings.NewReader("")))
}
