package dashboard_test

import (
	"bufio"
	"context"
	"encoding/hex"
	"io"
	"log/slog"
	"net"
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
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const token, local = "0123456789abcdef", "127.0.0.1:1"

// farm is a fake backend that counts calls to List. It lists a public, a private and a blocked public image, all
// pinned. The private image's name also appears in KeepRules and Blocks.
type farm struct {
	adminserver.Farm
	deployments []audit.Event
	listCalls   atomic.Int64
	otherImages int // the number of additional images to list
}

func (*farm) NodeStatus() adminapi.NodeStatus { return adminapi.NodeStatus{ID: "a"} }

func (*farm) Members() []member.Member                          { return []member.Member{{ID: "a"}} }
func (*farm) FarmSavings(*adminapi.FarmStatus) adminapi.Savings { return adminapi.Savings{} }
func (*farm) Pins(context.Context, bool) ([]imageapi.Pin, int)  { return nil, 0 }

func (*farm) Watch(_ context.Context, s imageapi.Swarm, _ audit.Event) imageapi.Swarm { return s }

func (*farm) GatherStatus(context.Context, []member.Member) map[string]adminapi.NodeStatus {
	return nil
}

func (*farm) MissingHosts(context.Context) adminapi.MissingHosts { return adminapi.MissingHosts{} }

func (*farm) CatalogStatus() adminapi.CatalogStatus { return adminapi.CatalogStatus{} }

func (f *farm) Deployments(context.Context) ([]audit.Event, error) { return f.deployments, nil }

func imageAt(path string) oci.Image {
	repository := oci.Repository{Upstream: oci.DockerHub, Path: path}
	return oci.Image{Repository: repository, Tag: "1", Digest: oci.FromBytes("sha256", []byte(path))}
}

func (*farm) Layers(_ context.Context, image oci.Image) (imageapi.Swarm, error) {
	return imageapi.Swarm{Image: image}, nil
}

func (f *farm) List(context.Context, imageapi.Request) (r imageapi.Result, _ error) {
	f.listCalls.Add(1)
	for _, path := range []string{"team/open", "team/secret", "team/blocked"} {
		name := imageAt(path)
		r.Images = append(r.Images, imageapi.Image{Name: name})
		r.Pins = append(r.Pins, imageapi.Pin{Name: name})
	}

	for range f.otherImages {
		r.Images = append(r.Images, r.Images[0])
	}

	secret := r.Images[1].Name
	r.KeepRules = []imageapi.Keep{{Name: secret.String()}}
	r.Blocks = []imageapi.Block{{Digest: r.Images[2].Name.Digest, Reason: "a flaw in " + secret.String()}}
	return r, nil
}

// serve returns an admin API handler with a dashboard that closes after lifetime.
func serve(f *farm, lifetime time.Duration) http.Handler {
	api, _ := serveDashboard(f, lifetime)
	return api
}

func serveDashboard(f *farm, lifetime time.Duration) (http.Handler, *dashboard.Dashboard) {
	cfg := adminserver.Default()
	cfg.Token = token
	api := adminserver.New(cfg, nil, nil, slog.New(slog.DiscardHandler))

	d := dashboard.New(dashboard.Deps{
		Farm:     f,
		Images:   f,
		Events:   func(context.Context, audit.Filter) ([]audit.Event, bool, error) { return f.deployments, false, nil },
		IsPublic: func(_ context.Context, i oci.Image) bool { return i.Repository.Path != "team/secret" },
	})
	d.Mount(api)
	time.AfterFunc(lifetime, d.Close)
	return api, d
}

// A recorder is a ResponseRecorder that can also record a WebSocket.
type recorder struct {
	*httptest.ResponseRecorder
	disconnects bool   // the client disconnects after the handshake
	sends       string // what the client sends after the handshake
	copying     sync.WaitGroup
}

func (r *recorder) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	r.Code = http.StatusSwitchingProtocols
	client, server := net.Pipe()
	if r.sends != "" {
		r.copying.Go(func() { _, _ = io.WriteString(client, r.sends) })
	}
	r.copying.Go(func() {
		defer func() { _ = client.Close() }()
		if r.disconnects {
			_, _ = client.Read(make([]byte, 1024))
		} else {
			_, _ = io.Copy(r.Body, client)
		}
	})
	return server, bufio.NewReadWriter(bufio.NewReader(server), bufio.NewWriter(server)), nil
}

// subscription returns a browser's request for the events about the private image.
func subscription(from, secret string) *http.Request {
	r := httptest.NewRequest(http.MethodGet,
		"http://localhost/v1/events?images=true&image="+imageAt("team/secret").String(), nil)
	r.RemoteAddr = from
	r.Header.Set("Origin", "http://localhost")
	r.Header.Set("Connection", "Upgrade")
	r.Header.Set("Upgrade", "websocket")
	r.Header.Set("Sec-WebSocket-Version", "13")
	r.Header.Set("Sec-WebSocket-Key", "AAAAAAAAAAAAAAAAAAAAAA==")
	if secret != "" {
		r.Header.Set("Sec-WebSocket-Protocol", "pullonce, bearer."+hex.EncodeToString([]byte(secret)))
	}
	return r
}

// events sends r, and returns the response when the stream ends.
func events(api http.Handler, r *http.Request) *recorder {
	w := &recorder{ResponseRecorder: httptest.NewRecorder()}
	api.ServeHTTP(w, r)
	w.copying.Wait()
	return w
}

func TestEventStreamOmitsUnauthorizedImages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := serve(&farm{}, time.Second)

		var clients sync.WaitGroup
		for _, c := range []struct {
			from, token                   string
			status, open, secret, blocked int
		}{
			{local, token, 101, 2, 6, 2},
			{local, "", 101, 2, 0, 0},
			{local, "wrong", 401, 0, 0, 0},
			{"192.0.2.1:1", "", 101, 0, 0, 0},
			{"192.0.2.1:1", token, 403, 0, 0, 0},
		} {
			clients.Go(func() {
				w := events(api, subscription(c.from, c.token))
				body := w.Body.String()
				if w.Code != c.status || strings.Count(body, "team/open") != c.open ||
					strings.Count(body, "team/secret") != c.secret || strings.Count(body, "team/blocked") != c.blocked {
					t.Errorf("GET /v1/events = %d %s; want the status code and image name counts of test case %+v",
						w.Code, body, c)
				}
			})
			synctest.Wait()
		}
		clients.Wait()
	})
}

// Browsers let any site open a WebSocket, and leave the check to the server.
func TestEventStreamRejectsOtherOrigins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := subscription(local, "")
		r.Header.Set("Origin", "http://other.example")
		if w := events(serve(&farm{}, time.Second), r); w.Code != http.StatusForbidden {
			t.Errorf("WebSocket from another origin got status %d; want 403", w.Code)
		}
	})
}

func TestEventStreamLimitsClientsAndSharesResults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &farm{}
		api := serve(f, 25*time.Second)

		var clients sync.WaitGroup
		for range 32 {
			clients.Go(func() { events(api, subscription(local, "")) })
		}
		synctest.Wait()

		if w := events(api, subscription(local, "")); w.Code != http.StatusServiceUnavailable {
			t.Errorf("request beyond the limit of 32 clients got status %d; want 503", w.Code)
		}

		clients.Wait()
		if got := f.listCalls.Load(); got != 3 {
			t.Errorf("List was called %d times in 25s; want 3", got)
		}
	})
}

func TestRemoteViewersDoNotLockOutLocalClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := serve(&farm{}, time.Second)

		var clients sync.WaitGroup
		defer clients.Wait()
		for range 32 {
			clients.Go(func() { events(api, subscription("192.0.2.1:1", "")) })
		}
		synctest.Wait()

		for _, secret := range []string{"", token} {
			clients.Go(func() {
				if w := events(api, subscription(local, secret)); w.Code != http.StatusSwitchingProtocols {
					t.Errorf("local client with the token %q got status %d; want 101", secret, w.Code)
				}
			})
		}
	})
}

func TestEventStreamAnswersCloseFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const closeFrame, answer = "\x88\x80mask", "\x88\x02\x03\xe8"
		w := &recorder{ResponseRecorder: httptest.NewRecorder(), sends: closeFrame}
		began := time.Now()
		serve(&farm{}, time.Hour).ServeHTTP(w, subscription(local, ""))
		w.copying.Wait()

		if got := w.Body.String(); !strings.HasSuffix(got, answer) || time.Since(began) > 0 {
			t.Errorf("the client received %q after %v; want a Close frame immediately", got, time.Since(began))
		}
	})
}

func TestEventStreamRefreshesLongListLessOften(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &farm{otherImages: imageapi.MaxListed}
		events(serve(f, 35*time.Second), subscription(local, ""))

		if got := f.listCalls.Load(); got != 2 {
			t.Errorf("List was called %d times in 35s; want 2", got)
		}
	})
}

func TestEventStreamReusesResultsAfterClientDisconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &farm{}
		api := serve(f, time.Second)

		for range 5 {
			w := &recorder{ResponseRecorder: httptest.NewRecorder(), disconnects: true}
			api.ServeHTTP(w, subscription(local, ""))
			w.copying.Wait()
		}

		if got := f.listCalls.Load(); got != 1 {
			t.Errorf("List was called %d times; want 1", got)
		}
	})
}
