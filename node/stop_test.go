package node

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/registryapi"
)

// An upstream request can outlive the client that triggered it, but it must finish before Run returns.
func TestStopCancelsUpstreamRequests(t *testing.T) {
	requested := make(chan struct{}, 1)
	hanging := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodHead {
			requested <- struct{}{}
		}
		<-r.Context().Done()
	}))
	defer hanging.Close()

	cfg := Default(t.TempDir())
	cfg.Registry.Listen = []string{"127.0.0.1:0"}
	cfg.Egress = EgressYes
	cfg.PeerListen = "127.0.0.1:0"
	cfg.PeerAdvertise = "127.0.0.1:0"
	cfg.Gossip.Listen = "127.0.0.1:0"
	cfg.AdminListen = ""
	cfg.AdminSocket = ""
	client := upstream.Default()
	client.URL = hanging.URL
	cfg.Mirror.Upstreams = map[string]mirror.Upstream{oci.DockerHub: {Client: client}}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	n, err := Open(ctx, cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	runErr := make(chan error, 1)
	go func() { runErr <- n.Run(ctx) }()
	<-n.Ready()

	callerCtx, cancelCaller := context.WithCancel(t.Context())
	manifestErr := make(chan error, 1)
	go func() {
		_, err := n.mirror.Manifest(callerCtx, oci.Repository{Upstream: oci.DockerHub, Path: "library/app"},
			oci.Reference{Tag: "latest"}, nil, true)
		manifestErr <- err
	}()

	findRequest := func() (stacks []byte, found bool) {
		stacks = make([]byte, 1<<20)
		stacks = stacks[:runtime.Stack(stacks, true)]
		return stacks, bytes.Contains(stacks, []byte("mirror.(*Mirror)")) ||
			bytes.Contains(stacks, []byte("mirror.(*sharedRequests)"))
	}

	<-requested
	if stacks, found := findRequest(); !found {
		t.Errorf("no goroutine matches the in-flight upstream request; want at least one:\n%s", stacks)
	}

	cancelCaller()
	if err := <-manifestErr; !errors.Is(err, context.Canceled) {
		t.Errorf("Manifest() after cancellation = %v; want %v", err, context.Canceled)
	}

	stop()
	if err := <-runErr; err != nil {
		t.Errorf("Run = %v; want nil", err)
	}

	if stacks, found := findRequest(); found {
		t.Errorf("upstream request is still in flight after Run returned; want it cancelled:\n%s", stacks)
	}
}

func TestStopServesAlreadyConnectedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := registryapi.Default()
		l := bufconn.Listen(4096)
		s := &registryServer{
			listeners: []net.Listener{l},
			http:      registryapi.NewServer(cfg, http.NotFoundHandler(), slog.New(slog.DiscardHandler)),
		}
		var tasks errgroup.Group
		s.serve(cfg, tasks.Go)

		c, err := l.Dial()
		if err != nil {
			t.Fatal(err)
		}
		tasks.Go(func() error {
			s.stopAccepting(t.Context())
			return s.http.Shutdown(t.Context())
		})
		synctest.Wait()

		_, _ = io.WriteString(c, "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
		if got, _ := io.ReadAll(c); !bytes.HasPrefix(got, []byte("HTTP/1.1 404")) {
			t.Errorf("response during shutdown = %q; want status 404 from the handler", got)
		}
		_ = tasks.Wait() // Ignore the non-standard error that a closed bufconn.Listener returns.
	})
}

// A stopping node responds on every connection that it accepts, even if overlapping requests keep the registry busy.
func TestStopUnderLoadServesAcceptedClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &Node{cfg: Default(""), peerServer: grpc.NewServer()}
		slow := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { time.Sleep(3 * time.Second) })
		l := bufconn.Listen(4096)
		n.registry.listeners = []net.Listener{l}
		n.registry.http = registryapi.NewServer(n.cfg.Registry, n.registry.count(slow), slog.New(slog.DiscardHandler))
		var tasks errgroup.Group
		n.registry.serve(n.cfg.Registry, tasks.Go)

		time.AfterFunc(1500*time.Millisecond, func() { n.stopServers(t.Context()) })
		for {
			c, err := l.Dial()
			if err != nil {
				break // The listener is closed. A real client would wait for the node to restart.
			}
			tasks.Go(func() error {
				_, _ = io.WriteString(c, "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
				if got, _ := io.ReadAll(c); !bytes.HasPrefix(got, []byte("HTTP/1.1 200")) {
					t.Errorf("response during shutdown = %q; want status 200", got)
				}
				return nil
			})
			time.Sleep(time.Second)
		}

		_ = tasks.Wait()
		time.Sleep(n.cfg.StopGrace) // Wait for stopServers to return.
	})
}
