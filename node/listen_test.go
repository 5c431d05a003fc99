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

func TestListenersUseTheIPVersionOfTheirAddress(t *testing.T) {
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

func TestBusyNamesAllAddressesInUse(t *testing.T) {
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
	cfg.Registry.Listen, cfg.PeerListen = []string{taken[0]}, "127.0.0.1:0"
	cfg.Gossip.Listen, cfg.AdminListen = taken[1], taken[2] // the node starts without the admin port
	err := cfg.CheckPorts(t.Context())
	if err == nil {
		t.Fatal("Busy() = nil; want two addresses")
	}
	want := "address " + taken[0] + " is in use by another program; change registry.listen (--registry-listen)\n" +
		"address " + taken[1] + " is in use by another program; change gossip.listen (--gossip-listen)"
	if err.Error() != want {
		t.Errorf("Busy() = %v; want\n%s", err, want)
	}
	if _, ok := errors.AsType[*AddressError](err); !ok || !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("Busy() = %#v; want AddressErrors of EADDRINUSE", err)
	}
	cfg.Registry.Listen, cfg.Gossip.Listen, cfg.AdminListen = []string{"127.0.0.1:0"}, "127.0.0.1:0", ""
	if err := cfg.CheckPorts(t.Context()); err != nil {
		t.Errorf("Busy() with free addresses = %v; want nil", err)
	}
}

func TestTheRegistryWarnsWhenOtherHostsReachItWithoutTLS(t *testing.T) {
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
			t.Errorf("registry on %s: %d warnings; want %d\n%s", address, got, want, &out)
		}
	}
}

func TestTheRegistryNeedsIPv6OnlyIfTheHostHasIt(t *testing.T) {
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
			t.Errorf("listen = %v when ::1 gives %q; want %v", err, failure, want)
		}
	}
}

func TestErrorsOfUnreachablePeersAreShort(t *testing.T) {
	l, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	open := l.Addr().String()
	gone, cancel := context.WithCancelCause(t.Context())
	cancel(context.DeadlineExceeded)
	dial := status.Error(codes.Unavailable, `connection error: desc = "transport: Error while dialing"`)
	for _, test := range []struct {
		name string
		ctx  context.Context
		err  error
		want string
	}{
		{"deadline exceeded", gone, dial, "context deadline exceeded"},
		{"request refused", t.Context(), status.Error(codes.PermissionDenied, "another farm"), "another farm"},
		{"not a node", t.Context(), dial, "the port accepts connections, but no Pullonce node is responding on it"},
	} {
		if got := shortError(test.ctx, hostnet.OS{}, open, test.err); got.Error() != test.want {
			t.Errorf("%s: %q; want %q", test.name, got, test.want)
		}
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if got := shortError(t.Context(), hostnet.OS{}, open, dial); got.Error() != "connection refused" {
		t.Errorf("nobody listens: %q; want connection refused", got)
	}
}
