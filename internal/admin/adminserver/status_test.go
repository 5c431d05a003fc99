package adminserver_test

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/pulls"
)

// A pullingNode is a fake Backend that reports a single image pull.
type pullingNode struct{ adminserver.Backend }

func (pullingNode) NodeStatus() adminapi.NodeStatus { return adminapi.NodeStatus{ID: "a"} }

func (pullingNode) Pulls(context.Context, string, pulls.Query) ([]pulls.Pull, error) {
	return []pulls.Pull{{ID: "1", Image: "farm.internal/team/app:1"}}, nil
}

func TestPullListHidesImageNamesFromRemoteClients(t *testing.T) {
	api := adminserver.New(adminserver.Default(), pullingNode{}, nil, slog.New(slog.DiscardHandler))
	for from, want := range map[string]bool{"127.0.0.1:1": true, "192.0.2.1:1": false} {
		w := httptest.NewRecorder()
		r := httptest.NewRequest(http.MethodGet, "http://localhost/v1/pulls", nil)
		r.RemoteAddr = from

		api.ServeHTTP(w, r)
		if w.Code != http.StatusOK || strings.Contains(w.Body.String(), "team/app") != want {
			t.Errorf("GET /v1/pulls from %s = %d %s; want status 200 and image name visible = %t",
				from, w.Code, w.Body, want)
		}
	}
}
