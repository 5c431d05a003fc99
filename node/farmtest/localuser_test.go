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

// withAllPorts opens the ports that a node has only on request.
func withAllPorts(_ int, c *node.Config) {
	testfarm.WithRegistryTLS(c)
	c.MetricsListen = "0.0.0.0:5081"
}

// wantServed fails the test unless a client on the node's host gets status 200 over a new connection.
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

func TestNoOtherUserGetsTheClientsOfLocalhost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: withAllPorts}).Nodes[0]
		for _, port := range []string{"5000", "5443", "5080", "5081"} {
			if _, err := n.Host.Listen(t.Context(), "tcp", "[::1]:"+port, nil); !errors.Is(err, syscall.EADDRINUSE) {
				t.Errorf("another user listens on [::1]:%s: %v; want the address in use", port, err)
			}
		}
		wantServed(t, n, "http://[::1]:5000/v2/", "https://[::1]:5443/v2/", "http://[::1]:5080/livez")
	})
}

// P4.
func TestIdleConnectionsBlockNoPort(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const limit = 256 // of the admin and the metrics port
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(i int, c *node.Config) {
			withAllPorts(i, c)
			c.Registry.MaxConnections = limit
		}}).Nodes[0]
		const partOfHeader, partOfHandshake = "GET / HTTP/1.1\r\nHo", "\x16\x03\x01"
		for _, c := range []struct{ scheme, address, path, sent string }{
			{"http", "127.0.0.1:5000", "/v2/", partOfHeader},
			{"https", "127.0.0.1:5443", "/v2/", partOfHandshake},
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

// P3.
func TestPullsWorkWhileAnotherUserHoldsTheAdminPort(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: withAllPorts})
		n := f.Nodes[0]
		n.Stop()
		admin, metrics := f.Listen(n.Host, "127.0.0.1:5080"), f.Listen(n.Host, "0.0.0.0:5081")
		n.Start()
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutBlob(t, f, 1, 1000, testfarm.AppRepo), n)
		alarms := strings.Join(n.MustStatus().Alarms, "\n")
		for _, want := range []string{"127.0.0.1:5080", "dashboard", "admin.listen", "metrics.listen"} {
			if !strings.Contains(alarms, want) {
				t.Errorf("the alarms are %q; want %q in them", alarms, want)
			}
		}

		testfarm.NoError(t, errors.Join(admin.Close(), metrics.Close()))
		f.Eventually("the end of the alarms", func() bool { return len(n.MustStatus().Alarms) == 0 })
		wantServed(t, n, "http://127.0.0.1:5080/livez", "http://127.0.0.1:5081/metrics")
	})
}

func TestNoRepositoryWaitsForTheWebhookOfAnother(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		var called atomic.Bool
		f := testfarm.New(t, hub.Config{})
		hook := f.Serve(func(http.ResponseWriter, *http.Request) { called.Store(true) })
		silent := "http://" + f.Listen(f.Outside, ":0").Addr().String()
		noisy, _ := auth.ParsePattern("noisy/*")
		team, _ := auth.ParsePattern("team/*")
		f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Rollout.OnPush = []rollout.PushRule{
				{Match: noisy, Warm: "all", Webhook: silent}, {Match: team, Warm: "all", Webhook: hook},
			}
		}})
		for i := range 20 { // to one repository, and to many
			testfarm.HostedAt(t, f.Nodes[0], "noisy/app").Small(uint64(i), fmt.Sprint(i))
			testfarm.HostedAt(t, f.Nodes[0], fmt.Sprint("noisy/", i)).Small(uint64(i), "1")
		}
		testfarm.HostedAt(t, f.Nodes[0], testfarm.Web).Small(100, "1")
		time.Sleep(5 * time.Second)
		if !called.Load() {
			t.Error("the webhook is not called within 5 s of the push")
		}
	})
}
