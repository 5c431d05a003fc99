package adminclient_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
)

func newClient(t *testing.T, address string) *adminclient.Client {
	t.Helper()
	c, err := adminclient.New(address)
	if err != nil {
		t.Fatalf("adminclient.New(%q) = %v; want no error", address, err)
	}
	return c
}

func TestClientReportsUnreachableNode(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = closed.Close()

	for _, address := range []string{"unix://" + dir + "/none", "unix://" + file, "http://" + closed.Addr().String()} {
		_, err := newClient(t, address).Status(t.Context(), time.Second)
		unreachable, ok := errors.AsType[*adminclient.UnreachableError](err)
		_, endpoint, _ := strings.Cut(address, "://")
		if !ok || unreachable.Address != address || strings.Count(err.Error(), endpoint) != 1 {
			t.Errorf("Status() at %s = %v; want an UnreachableError that mentions the address once", address, err)
		}
	}
}

func TestClientTimesOutOnUnresponsiveNode(t *testing.T) {
	t.Parallel() // the timeout takes several seconds of real time

	listener, err := net.Listen("tcp", "127.0.0.1:0") // connections succeed but never receive a response
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = listener.Close() }()

	c := newClient(t, "http://"+listener.Addr().String())
	_, err = c.Version(t.Context(), time.Millisecond)
	if _, ok := errors.AsType[*adminclient.UnreachableError](err); !ok || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Version() = %v; want an UnreachableError that wraps DeadlineExceeded", err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := c.Version(ctx, time.Second); !errors.Is(err, context.Canceled) {
		t.Errorf("Version() with a cancelled context = %v; want %v", err, context.Canceled)
	}
}

func TestClientRejectsIncompatibleServers(t *testing.T) {
	for body, want := range map[string]string{
		"<html>hello</html>":                 "is not a Pullonce node",
		"{}":                                 "is not a Pullonce node",
		`{"schema_version": 7}`:              "uses version 7 of this API, but this program uses version 1",
		`{"schema_version": 1, "members": 3`: "is not a Pullonce node",
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.WriteString(w, body)
		}))
		_, err := newClient(t, server.URL).Members(t.Context(), time.Second)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Members() with response %q = %v; want an error that contains %q", body, err, want)
		}
		server.Close()
	}

	server := httptest.NewServer(http.RedirectHandler("http://127.0.0.1:1/", http.StatusFound))
	defer server.Close()
	_, err := newClient(t, server.URL).Members(t.Context(), time.Second)
	if err == nil || !strings.Contains(err.Error(), "HTTP status 302") {
		t.Errorf("Members() with a redirect response = %v; want an HTTP status 302 error", err)
	}
}

func TestNewClientRejectsInvalidAddresses(t *testing.T) {
	for _, address := range []string{
		"", "127.0.0.1:5080", "/run/p2pd.sock", "unix://p2pd.sock", "unix:", "https://127.0.0.1:5080", "http://",
		"http://:80",
		"http://u:p@127.0.0.1", "http://127.0.0.1/v1", "http://127.0.0.1?x=1", "http://127.0.0.1#f", "http://[::1",
		"ftp://a",
	} {
		if c, err := adminclient.New(address); err == nil {
			t.Errorf("New(%q) returned a client for %v; want an error", address, c.Address())
		}
	}
}
