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

// A pullingNode has one pull of an image that clients of its own host may read.
type pullingNode struct{ adminserver.Backend }

func (pullingNode) NodeStatus() adminapi.NodeStatus { return adminapi.NodeStatus{ID: "a"} }

func (pullingNode) Pulls(context.Context, string, pulls.Query) ([]pulls.Pull, error) {
	return []pulls.Pull{{ID: "1", Image: "farm.internal/team/app:1"}}, nil
}

func TestReadersOnOtherHostsGetNoNamesOfPulledImages(t *testing.T) {
	api := adminserver.New(adminserver.Default(), pullingNode{}, nil, slog.New(slog.DiscardHandler))
	for from, want := range map[string]bool{"127.0.0.1:1": true, "192.0.2.1:1": false} {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "http://localhost/v1/pulls", nil)
		r.RemoteAddr = from
		api.ServeHTTP(w, r)
		if w.Code != http.StatusOK || strings.Contains(w.Body.String(), "team/app") != want {
			t.Errorf("%s got %d %s; want the name: %t", from, w.Code, w.Body, want)
		}
	}
}
