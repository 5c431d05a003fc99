package node

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

func TestListenNetworkMatchesIPVersion(t *testing.T) {
	for address, want := range map[string]string{
		"127.0.0.1:5000": "tcp4",
		"0.0.0.0:5000":   "tcp4",
		"[::1]:5000":     "tcp6",
		"[fd00::5]:5000": "tcp6",
		"[::]:5000":      "tcp",
		"localhost:5000": "tcp",
	} {
		if got := network("tcp", address); got != want {
			t.Errorf("network(tcp, %s) = %s; want %s", address, got, want)
		}
	}
}

func TestCheckPortsReportsAddressesInUse(t *testing.T) {
	cfg := Default(t.TempDir())
	var taken []string
	for range 3 {
		l, err := net.Listen("tcp4", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }()
		taken = append(taken, l.Addr().String())
	}

	cfg.Registry.Listen = []string{taken[0]}
	cfg.PeerListen = "127.0.0.1:0"
	cfg.Gossip.Listen = taken[1]
	cfg.AdminListen = taken[2] // This conflict is not reported, because the node can start without the admin port.

	err := cfg.CheckPorts(t.Context())
	if err == nil {
		t.Fatal("CheckPorts() = nil; want an error that lists two addresses")
	}
	want := "address " + taken[0] + " is in use by another program; change registry.listen (--registry-listen)\n" +
		"address " + taken[1] + " is in use by another program; change gossip.listen (--gossip-listen)"
	if err.Error() != want {
		t.Errorf("CheckPorts() = %v; want\n%s", err, want)
	}
	if _, ok := errors.AsType[*AddressError](err); !ok || !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("CheckPorts() = %#v; want an AddressError wrapping EADDRINUSE", err)
	}

	cfg.Registry.Listen = []string{"127.0.0.1:0"}
	cfg.Gossip.Listen = "127.0.0.1:0"
	cfg.AdminListen = ""
	if err := cfg.CheckPorts(t.Context()); err != nil {
		t.Errorf("CheckPorts() with free addresses = %v; want nil", err)
	}
}

func TestListenWarnsIfExposedWithoutTLS(t *testing.T) {
	for address, want := range map[string]int{"0.0.0.0:0": 1, "127.0.0.1:0": 0} {
		var out bytes.Buffer
		cfg := Default(t.TempDir())
		cfg.Registry.Listen = []string{address}

		var s registryServer
		if err := s.listen(t.Context(), cfg, slog.New(slog.NewTextHandler(&out, nil))); err != nil {
			t.Fatal(err)
		}
		for _, l := range s.listeners {
			if err := l.Close(); err != nil {
				t.Error(err)
			}
		}

		if got := strings.Count(out.String(), "level=WARN"); got != want {
			t.Errorf("listen(%s) logged %d warnings; want %d\n%s", address, got, want, &out)
		}
	}
}

func TestPullAddressUsesFirstListener(t *testing.T) {
	for first, want := range map[string]string{"[::1]:5000": "localhost:5000", "127.0.0.2:5000": "127.0.0.2:5000"} {
		if got := pullAddress([]string{first, "0.0.0.0:5443"}); got != want {
			t.Errorf("pullAddress(%s, 0.0.0.0:5443) = %s; want %s", first, got, want)
		}
	}
}

func TestListenToleratesMissingIPv6(t *testing.T) {
	for failure, want := range map[syscall.Errno]error{
		syscall.EADDRNOTAVAIL: nil,
		syscall.EAFNOSUPPORT:  nil,
		syscall.EADDRINUSE:    syscall.EADDRINUSE,
	} {
		cfg := Default(t.TempDir())
		cfg.ListenRegistry = func(network, _ string) (net.Listener, error) {
			if network == "tcp6" {
				return nil, failure
			}
			l, err := net.Listen(network, "127.0.0.1:0")
			t.Cleanup(func() { _ = l.Close() })
			return l, err
		}

		if err := new(registryServer).listen(t.Context(), cfg, slog.New(slog.DiscardHandler)); !errors.Is(err, want) {
			t.Errorf("listen() = %v when binding to ::1 fails with %q; want %v", err, failure, want)
		}
	}
}

func TestPeerConnectionErrorsAreSummarized(t *testing.T) {
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := l.Addr().String()
	expired, cancel := context.WithCancelCause(t.Context())
	cancel(context.DeadlineExceeded)
	dialErr := status.Error(codes.Unavailable, `connection error: desc = "transport: Error while dialing"`)

	for _, test := range []struct {
		name string
		ctx  context.Context
		err  error
		want string
	}{
		{"deadline exceeded", expired, dialErr, "context deadline exceeded"},
		{"permission denied", t.Context(), status.Error(codes.PermissionDenied, "another farm"), "another farm"},
		{"not a node", t.Context(), dialErr, "the port accepts connections, but no Pullonce node is responding on it"},
	} {
		if got := shortError(test.ctx, hostnet.OS{}, address, test.err); got.Error() != test.want {
			t.Errorf("%s: error summary = %q; want %q", test.name, got, test.want)
		}
	}

	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if got := shortError(t.Context(), hostnet.OS{}, address, dialErr); got.Error() != "connection refused" {
		t.Errorf(`error summary for a closed port = %q; want "connection refused"`, got)
	}
}
