package dashboard_test

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/admin/dashboard"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const token, local = "0123456789abcdef", "127.0.0.1:1"

// farm is a fake backend that counts calls to List. It lists one public and one private image, both pinned. The private
// image's name also appears in the KeepRules and Blocks fields of the result.
type farm struct {
	adminserver.Farm
	listCalls atomic.Int64
}

func (*farm) NodeStatus() adminapi.NodeStatus { return adminapi.NodeStatus{ID: "a"} }

func (*farm) Members() []member.Member                                 { return []member.Member{{ID: "a"}} }
func (*farm) FarmSavings(*adminapi.FarmStatus) adminapi.Savings        { return adminapi.Savings{} }
func (*farm) Pins(context.Context, bool) ([]imageapi.Pin, int)         { return nil, 0 }
func (*farm) Watch(_ context.Context, s imageapi.Swarm) imageapi.Swarm { return s }

func (*farm) GatherStatus(context.Context, []member.Member) map[string]adminapi.NodeStatus {
	return nil
}

func (*farm) MissingHosts(context.Context) adminapi.MissingHosts { return adminapi.MissingHosts{} }

func (*farm) Layers(_ context.Context, image oci.Image) (imageapi.Swarm, error) {
	return imageapi.Swarm{Image: image}, nil
}

func (f *farm) List(context.Context, imageapi.Request) (r imageapi.Result, _ error) {
	f.listCalls.Add(1)
	for _, path := range []string{"team/open", "team/secret"} {
		name := oci.Image{Repository: oci.Repository{Upstream: oci.DockerHub, Path: path}, Tag: "1"}
		r.Images = append(r.Images, imageapi.Image{Name: name})
		r.Pins = append(r.Pins, imageapi.Pin{Name: name})
	}

	secret := r.Images[1].Name
	r.KeepRules = []imageapi.Keep{{Name: secret.String()}}
	r.Blocks = []imageapi.Block{{Reason: "a flaw in " + secret.String()}}
	return r, nil
}

// serve returns an admin API handler with a dashboard that closes after lifetime.
func serve(f *farm, lifetime time.Duration) http.Handler {
	cfg := adminserver.Default()
	cfg.Token = token
	api := adminserver.New(cfg, nil, nil, slog.New(slog.DiscardHandler))

	d := dashboard.New(dashboard.Deps{Farm: f, Images: f, IsPublic: func(_ context.Context, i oci.Image) bool {
		return i.Repository.Path == "team/open"
	}})
	d.Mount(api)
	time.AfterFunc(lifetime, d.Close)
	return api
}

// events requests the event stream for the private image team/secret and returns the response when the stream ends.
func events(api http.Handler, from, authorization string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	r := httptest.NewRequest(http.MethodGet,
		"http://localhost/v1/events?images=true&image=docker.io/team/secret:1", nil)
	r.RemoteAddr = from
	r.Header.Set("Authorization", authorization)
	api.ServeHTTP(w, r)
	return w
}

func TestEventStreamOmitsUnauthorizedImages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := serve(&farm{}, time.Second)

		var clients sync.WaitGroup
		for _, c := range []struct {
			from, authorization  string
			status, open, secret int
		}{
			{local, "Bearer " + token, 200, 2, 5},
			{local, "", 200, 2, 0},
			{local, "Bearer wrong", 401, 0, 0},
			{"192.0.2.1:1", "", 200, 0, 0},
			{"192.0.2.1:1", "Bearer " + token, 403, 0, 0},
		} {
			clients.Go(func() {
				w := events(api, c.from, c.authorization)
				if body := w.Body.String(); w.Code != c.status ||
					strings.Count(body, "team/open") != c.open || strings.Count(body, "team/secret") != c.secret {
					t.Errorf("GET /v1/events = %d %s; want the status code and image name counts of test case %+v",
						w.Code, body, c)
				}
			})
			synctest.Wait()
		}
		clients.Wait()
	})
}

func TestEventStreamLimitsClientsAndSharesResults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &farm{}
		api := serve(f, 25*time.Second)

		var clients sync.WaitGroup
		for range 32 {
			clients.Go(func() { events(api, local, "") })
		}
		synctest.Wait()

		if w := events(api, local, ""); w.Code != http.StatusServiceUnavailable {
			t.Errorf("request beyond the limit of 32 clients got status %d; want 503", w.Code)
		}

		clients.Wait()
		if got := f.listCalls.Load(); got != 3 {
			t.Errorf("List was called %d times in 25s; want 3", got)
		}
	})
}

func TestEventStreamReusesResultsAfterClientDisconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &farm{}
		api := serve(f, time.Second)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		for range 5 {
			api.ServeHTTP(httptest.NewRecorder(),
				httptest.NewRequestWithContext(ctx, http.MethodGet, "http://localhost/v1/events?images=true", nil))
		}

		if got := f.listCalls.Load(); got != 1 {
			t.Errorf("List was called %d times; want 1", got)
		}
	})
}
