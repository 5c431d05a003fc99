package relay_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted/relay"
)

// A fakeNetwork maps node IDs to connections. A node is reachable if it has a connection.
type fakeNetwork map[string]*grpc.ClientConn

func (n fakeNetwork) Reachable(_ context.Context, m member.Member) bool { return n[m.ID] != nil }

func (fakeNetwork) Watch(ctx context.Context, _ member.Member, call func(context.Context) error) error {
	return call(ctx)
}

// newClient returns a relay client that prefers the server "near" to the server "far". A nil handler simulates a
// server that is down.
func newClient(t *testing.T, near, far http.HandlerFunc) *relay.Client {
	t.Helper()
	return clientOf(startServers(t, near, far))
}

func startServers(t *testing.T, near, far http.HandlerFunc) fakeNetwork {
	t.Helper()
	conns := fakeNetwork{}
	for id, handler := range map[string]http.HandlerFunc{"near": near, "far": far} {
		if handler == nil {
			continue
		}

		l := bufconn.Listen(64 << 10)
		s := grpc.NewServer(grpc.ForceServerCodecV2(bulk.NewCodec()))
		relay.Register(s, handler)
		go func() { _ = s.Serve(l) }()

		conn, err := grpc.NewClient("passthrough:///"+id, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(bulk.NewCodec())),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		conns[id] = conn
		t.Cleanup(func() { _ = conn.Close(); s.Stop() })
	}
	return conns
}

func clientOf(conns fakeNetwork) *relay.Client {
	members := []member.Member{
		{ID: "near", PeerAddr: "near", Zone: "a", Server: true, State: member.Active},
		{ID: "far", PeerAddr: "far", Zone: "b", Server: true, State: member.Active},
	}
	return relay.NewClient(relay.Deps{
		Zone:    "a",
		Members: func() []member.Member { return members },
		Network: conns,
		Conn:    func(id string) (grpc.ClientConnInterface, error) { return conns[id], nil },
	})
}

func respondWith(status int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(status) }
}

func TestRelayPreservesRequestAndResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sent := bytes.Repeat([]byte("0123456789"), 100_000)
		c := newClient(t, func(w http.ResponseWriter, r *http.Request) {
			if got, err := io.ReadAll(r.Body); err != nil || !bytes.Equal(got, sent) {
				t.Errorf("server read %d bytes, %v; want the %d bytes that were sent", len(got), err, len(sent))
			}
			w.Header().Set("Location", r.Method+" "+r.Host+r.URL.RequestURI()+" "+r.Header.Get("Authorization"))
			w.WriteHeader(http.StatusAccepted)
			_, _ = w.Write([]byte("thanks"))
		}, nil)

		r := httptest.NewRequest(http.MethodPatch, "http://farm.internal/v2/app?a=b", bytes.NewReader(sent))
		r.Header.Set("Authorization", "Basic x")
		got, err := c.Pass(r, "")
		if err != nil || got.Status != http.StatusAccepted ||
			string(got.Body) != "thanks" || got.Header.Get("Location") != "PATCH farm.internal/v2/app?a=b Basic x" {
			t.Errorf("relayed request returned %+v, %v; want status 202 with the handler's body and Location header",
				got, err)
		}
	})
}

func TestRelayFailsOverOnlyWhenSafe(t *testing.T) {
	for _, c := range []struct {
		name, method, server string
		near                 http.HandlerFunc
		want                 string
		wantErr              error
	}{
		{"preferred server down", http.MethodPut, "", nil, "far", nil},
		{"POST retried after 503", http.MethodPost, "", respondWith(http.StatusServiceUnavailable), "far", nil},
		{"PUT not retried after 503", http.MethodPut, "", respondWith(http.StatusServiceUnavailable), "near", nil},
		{"upload's server down", http.MethodPut, "near", nil, "", relay.ErrNoServer},
		{"upload's server removed", http.MethodPut, "gone", nil, "", relay.ErrServerGone},
	} {
		synctest.Test(t, func(t *testing.T) {
			got, err := newClient(t, c.near, respondWith(http.StatusCreated)).Pass(httptest.NewRequest(c.method, "/v2/",
				nil), c.server)
			if !errors.Is(err, c.wantErr) {
				t.Errorf("%s: relaying the request returned error %v; want %v", c.name, err, c.wantErr)
			}
			if err == nil && got.Server != c.want {
				t.Errorf("%s: request was relayed to server %s; want %s", c.name, got.Server, c.want)
			}
		})
	}
}

// A server that has just stopped still counts as reachable. It has received nothing, so any request can be repeated.
func TestRelayFailsOverIfNothingWasSent(t *testing.T) {
	for _, size := range []int{100, 1 << 20} {
		synctest.Test(t, func(t *testing.T) {
			conns := startServers(t, respondWith(http.StatusCreated), func(w http.ResponseWriter, r *http.Request) {
				if got, err := io.ReadAll(r.Body); err != nil || len(got) != size {
					t.Errorf("server read %d bytes, %v; want %d", len(got), err, size)
				}
				w.WriteHeader(http.StatusCreated)
			})
			_ = conns["near"].Close()

			r := httptest.NewRequest(http.MethodPut, "/v2/", bytes.NewReader(make([]byte, size)))
			if got, err := clientOf(conns).Pass(r, ""); err != nil || got.Server != "far" {
				t.Errorf("PUT of %d bytes = %+v, %v; want a response from far", size, got, err)
			}
		})
	}
}

func TestRelayPropagatesBodyReadError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		read := make(chan error, 1)
		c := newClient(t, func(_ http.ResponseWriter, r *http.Request) {
			_, err := io.ReadAll(r.Body)
			read <- err
		}, nil)

		broken := errors.New("client disconnected")
		body := io.MultiReader(strings.NewReader("half"), slowReader{iotest.ErrReader(broken)})
		if _, err := c.Pass(httptest.NewRequest(http.MethodPut, "/v2/", body), ""); !errors.Is(err, broken) {
			t.Errorf("relaying a request with an unreadable body returned error %v; want %v", err, broken)
		}
		if err := <-read; !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("server's body read error = %v; want ErrUnexpectedEOF", err)
		}
	})
}

// A slowReader takes a minute for each Read.
type slowReader struct{ io.Reader }

func (s slowReader) Read(p []byte) (int, error) {
	time.Sleep(time.Minute)
	return s.Reader.Read(p)
}

func TestRelayHonorsServerReadDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newClient(t, func(w http.ResponseWriter, r *http.Request) {
			err := http.NewResponseController(w).SetReadDeadline(time.Now().Add(time.Second))
			if _, readErr := io.ReadAll(r.Body); err == nil && errors.Is(readErr, os.ErrDeadlineExceeded) {
				w.WriteHeader(http.StatusRequestTimeout)
			}
		}, nil)

		got, err := c.Pass(httptest.NewRequest(http.MethodPut, "/v2/", slowReader{strings.NewReader("late")}), "")
		if err != nil || got.Status != http.StatusRequestTimeout {
			t.Errorf("relaying a request with a slow body returned %+v, %v; want status 408", got, err)
		}
	})
}
