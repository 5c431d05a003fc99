package simnet_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"

	"github.com/pullonce/pullonce/test/simnet"
)

const mib = 1 << 20

// A pair is a network with a client host and a server host. A process on the server listens on port 80.
type pair struct {
	*simnet.Network
	client, server *simnet.Host
	daemon         *simnet.Process
	listener       net.Listener
}

func newPair(t *testing.T) *pair {
	t.Helper()
	p := &pair{Network: simnet.New()}
	t.Cleanup(p.Close)
	p.client = p.AddHost(netip.MustParseAddr("10.0.0.1"))
	p.server = p.AddHost(netip.MustParseAddr("10.0.0.2"))
	p.SetName("server.test", p.server.IP())

	p.daemon = p.server.NewProcess()
	var err error
	if p.listener, err = p.daemon.Listen(t.Context(), "tcp", ":80", nil); err != nil {
		t.Fatal(err)
	}
	return p
}

func (p *pair) connect(t *testing.T) (client, server net.Conn) {
	t.Helper()
	client, err := p.client.DialContext(t.Context(), "tcp", "server.test:80")
	if err == nil {
		server, err = p.listener.Accept()
	}
	if err != nil {
		t.Fatal(err)
	}
	return client, server
}

func inBubble(t *testing.T, test func(*testing.T, *pair)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, newPair(t)) })
}

func wantElapsed(t *testing.T, start time.Time, want time.Duration) {
	t.Helper()
	if got := time.Since(start); (got - want).Abs() > want/50 {
		t.Errorf("elapsed time = %v; want within 2%% of %v", got, want)
	}
}

func TestConnConformsToNetConn(t *testing.T) {
	nettest.TestConn(t, func() (client, server net.Conn, stop func(), err error) {
		p := newPair(t)
		client, server = p.connect(t)
		return client, server, p.Close, nil
	})
}

func TestHostsCountTraffic(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		client, server := p.connect(t)
		_, _ = client.Write(make([]byte, 100))
		_, _ = server.Write(make([]byte, 3000))
		time.Sleep(time.Second)

		got := [4]int64{p.client.Sent(), p.client.Received(), p.server.Sent(), p.server.Received()}
		if want := [4]int64{100, 3000, 3000, 100}; got != want {
			t.Errorf("bytes sent and received by the client and the server = %v; want %v", got, want)
		}
	})
}

// Connections share their host's bandwidth equally, and high latency does not reduce their throughput.
func TestConnsShareLinkBandwidth(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		const delay = 200 * time.Millisecond
		p.server.SetNetworkLink(simnet.NetworkLink{Up: 4 * mib, Down: 100 * mib, Delay: delay})

		start := time.Now()
		var downloads sync.WaitGroup
		for range 2 {
			client, server := p.connect(t)
			downloads.Go(func() {
				time.Sleep(time.Until(start.Add(time.Second)))
				_, _ = server.Write(make([]byte, 8*mib))
				_ = server.Close()
			})
			downloads.Go(func() {
				if n, err := io.Copy(io.Discard, client); n != 8*mib || err != nil {
					t.Errorf("io.Copy() = %d, %v; want %d, nil", n, err, 8*mib)
				}
				wantElapsed(t, start, time.Second+4*time.Second+delay)
			})
		}
		downloads.Wait()
	})
}

func TestWriteBlocksWhenPeerDoesNotRead(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		for _, p.client = range []*simnet.Host{p.client, p.server} { // test a remote client, then a local client
			_, server := p.connect(t)
			_ = server.SetWriteDeadline(time.Now().Add(time.Minute))
			if n, err := server.Write(make([]byte, 8*mib)); n > mib || !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("Write() to stalled reader %s = %d, %v; want at most 1 MiB and a timeout",
					p.client.IP(), n, err)
			}
		}
	})
}

func TestWriteFailsAfterPeerCloses(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		client, server := p.connect(t)
		start := time.Now()
		time.AfterFunc(time.Second, func() { _ = client.Close() })

		if _, err := server.Write(make([]byte, 8*mib)); !errors.Is(err, syscall.EPIPE) {
			t.Errorf("Write() to a closed peer = %v; want %v", err, syscall.EPIPE)
		}
		wantElapsed(t, start, time.Second)
	})
}

func TestConnSurvivesShortPartition(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		client, server := p.connect(t)
		p.Partition(p.client, p.server)
		start := time.Now()
		time.AfterFunc(time.Minute, p.Heal)

		_, _ = client.Write([]byte("x"))
		buf := make([]byte, 1)
		if n, err := server.Read(buf); err != nil || string(buf[:n]) != "x" {
			t.Errorf(`Read() across a one-minute partition = %q, %v; want "x", nil`, buf[:n], err)
		}
		wantElapsed(t, start, time.Minute)
	})
}

func TestReadFailsAfterPeerCrashes(t *testing.T) {
	for name, c := range map[string]struct {
		crash func(*pair)
		want  error
		after time.Duration
	}{
		"process killed": {func(p *pair) { p.daemon.Kill() }, syscall.ECONNRESET, 100 * time.Microsecond},
		"power loss": {func(p *pair) {
			p.server.Disconnect()
			p.daemon.Kill()
		}, syscall.ETIMEDOUT, 150 * time.Second},
		"reboot": {func(p *pair) {
			p.server.Disconnect()
			p.daemon.Kill()
			time.AfterFunc(time.Minute, p.server.Reconnect)
		}, syscall.ECONNRESET, time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, p *pair) {
				client, _ := p.connect(t)
				synctest.Wait()

				start := time.Now()
				c.crash(p)
				if _, err := client.Read(make([]byte, 1)); !errors.Is(err, c.want) {
					t.Errorf("Read() after the peer crashed = %v; want %v", err, c.want)
				}
				wantElapsed(t, start, c.after)
			})
		})
	}
}

func TestDialAndListenErrors(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		for address, want := range map[string]error{
			"10.0.0.2:81":  syscall.ECONNREFUSED,
			"127.0.0.1:80": syscall.ECONNREFUSED, // each host has its own loopback interface
			"10.0.0.3:80":  context.DeadlineExceeded,
		} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if _, err := p.client.DialContext(ctx, "tcp", address); !errors.Is(err, want) {
				t.Errorf("DialContext(%s) = %v; want %v", address, err, want)
			}
			cancel()
		}

		_, err := p.client.DialContext(t.Context(), "tcp", "unknown.test:80")
		if dns, ok := errors.AsType[*net.DNSError](err); !ok || !dns.IsNotFound {
			t.Errorf("DialContext(unknown.test:80) = %v; want a DNS not-found error", err)
		}

		if _, err := p.server.Listen(t.Context(), "tcp", "127.0.0.1:80", nil); !errors.Is(err, syscall.EADDRINUSE) {
			t.Errorf("Listen() on a port in use = %v; want %v", err, syscall.EADDRINUSE)
		}
	})
}

func TestPartitionDropsUDPPackets(t *testing.T) {
	inBubble(t, func(t *testing.T, p *pair) {
		sender, err1 := p.client.ListenPacket(t.Context(), "udp", ":53")
		receiver, err2 := p.server.ListenPacket(t.Context(), "udp", ":53")
		if err := errors.Join(err1, err2); err != nil {
			t.Fatal(err)
		}

		to := &net.UDPAddr{IP: p.server.IP().AsSlice(), Port: 53}
		p.Partition(p.client, p.server)
		_, _ = sender.WriteTo([]byte("lost"), to)
		p.Heal()
		_, _ = sender.WriteTo([]byte("delivered"), to)

		b := make([]byte, 100)
		n, from, err := receiver.ReadFrom(b)
		if err != nil || string(b[:n]) != "delivered" || from.String() != "10.0.0.1:53" {
			t.Errorf(`ReadFrom() = %q, %v, %v; want "delivered", 10.0.0.1:53, nil`, b[:n], from, err)
		}
	})
}
