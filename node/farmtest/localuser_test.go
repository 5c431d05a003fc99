package farmtest

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// withAllPorts enables the optional TLS registry and metrics listeners.
func withAllPorts(_ int, c *node.Config) {
	testfarm.WithRegistryTLS(c)
	c.MetricsListen = "0.0.0.0:5081"
}

// wantServed checks that a client on n's host gets status 200 from each URL, using a new connection each time.
func wantServed(t *testing.T, n *testfarm.Node, urls ...string) {
	t.Helper()
	for _, url := range urls {
		transport := n.Host.Transport()
		transport.TLSClientConfig = &tls.Config{InsecureSkipVerify: true}
		r, err := (&http.Client{Transport: transport}).Get(url)
		if err != nil {
			t.Fatalf("GET %s: %v", url, err)
		}
		if _ = r.Body.Close(); r.StatusCode != http.StatusOK {
			t.Errorf("GET %s = %s; want 200", url, r.Status)
		}
	}
}

// A node also binds its ports on ::1, so that another local user cannot intercept connections to localhost.
func TestPortsAreReservedOnIPv6Loopback(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: withAllPorts}).Nodes[0]
		for _, port := range []string{"5000", "5443", "5080", "5081"} {
			if _, err := n.Host.Listen(t.Context(), "tcp", "[::1]:"+port, nil); !errors.Is(err, syscall.EADDRINUSE) {
				t.Errorf("Listen([::1]:%s) = %v; want EADDRINUSE", port, err)
			}
		}
		wantServed(t, n, "http://[::1]:5000/v2/", "https://[::1]:5443/v2/", "http://[::1]:5080/livez")
	})
}

// Each port still serves new clients when idle connections have reached its connection limit (P4).
func TestPortsAcceptClientsDespiteIdleConns(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const limit = 256 // connection limit of the admin and metrics ports
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(i int, c *node.Config) {
			withAllPorts(i, c)
			c.Registry.MaxConnections = limit
		}}).Nodes[0]

		const (
			partialHeader    = "GET / HTTP/1.1\r\nHo"
			partialHandshake = "\x16\x03\x01"
		)
		for _, c := range []struct{ scheme, address, path, sent string }{
			{"http", "127.0.0.1:5000", "/v2/", partialHeader},
			{"https", "127.0.0.1:5443", "/v2/", partialHandshake},
			{"http", "127.0.0.1:5080", "/livez", "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"},
			{"http", "127.0.0.1:5081", "/metrics", ""},
		} {
			var held []net.Conn
			for range limit {
				conn, err := n.Host.DialContext(t.Context(), "tcp", c.address)
				testfarm.NoError(t, err)
				_, _ = io.WriteString(conn, c.sent)
				held = append(held, conn)
			}

			time.Sleep(time.Second)
			wantServed(t, n, c.scheme+"://"+c.address+c.path)
			for _, conn := range held {
				_ = conn.Close()
			}
		}
	})
}

// If another process occupies the admin and metrics ports, the node still serves pulls (P3). It raises alarms until it
// can bind the ports.
func TestPortConflictDoesNotBlockPulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: withAllPorts})
		n := f.Nodes[0]
		n.Stop()
		admin := f.Listen(n.Host, "127.0.0.1:5080")
		metrics := f.Listen(n.Host, "0.0.0.0:5081")
		n.Start()

		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutBlob(t, f, 1, 1000, testfarm.AppRepo), n)
		alarms := strings.Join(n.MustStatus().Alarms, "\n")
		for _, want := range []string{"127.0.0.1:5080", "dashboard", "admin.listen", "metrics.listen"} {
			if !strings.Contains(alarms, want) {
				t.Errorf("alarms = %q; want them to contain %q", alarms, want)
			}
		}

		testfarm.NoError(t, errors.Join(admin.Close(), metrics.Close()))
		f.Eventually("the alarms to clear", func() bool { return len(n.MustStatus().Alarms) == 0 })
		wantServed(t, n, "http://127.0.0.1:5080/livez", "http://127.0.0.1:5081/metrics")
	})
}

func TestHungWebhookDoesNotDelayOtherRepos(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		var called, hung atomic.Bool
		f := testfarm.New(t, hub.Config{})
		hook := f.Serve(func(http.ResponseWriter, *http.Request) { called.Store(true) })
		unresponsive := f.Serve(func(http.ResponseWriter, *http.Request) {
			hung.Store(true)
			<-t.Context().Done()
		})
		noisy, _ := auth.ParsePattern("noisy/*")
		team, _ := auth.ParsePattern("team/*")
		f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Rollout.OnPush = []rollout.PushRule{
				{Match: noisy, Warm: "all", Webhook: unresponsive}, {Match: team, Warm: "all", Webhook: hook},
			}
		}})

		for i := range 20 { // flood both a single repository and many separate repositories
			testfarm.HostedAt(t, f.Nodes[0], "noisy/app").PushSmallImage(uint64(i), fmt.Sprint(i))
			testfarm.HostedAt(t, f.Nodes[0], fmt.Sprint("noisy/", i)).PushSmallImage(uint64(i), "1")
		}

		testfarm.HostedAt(t, f.Nodes[0], testfarm.Web).PushSmallImage(100, "1")
		time.Sleep(5 * time.Second)
		if !hung.Load() {
			t.Error("unresponsive webhook was not called; want at least 1 call")
		}
		if !called.Load() {
			t.Error("webhook was not called within 5s of the push")
		}
	})
}
