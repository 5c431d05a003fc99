package farmtest

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A countingNetwork counts a node's outgoing UDP packets and its writes to outbound connections.
type countingNetwork struct {
	hostnet.Network
	writes *atomic.Int64
}

func (n countingNetwork) Dial(ctx context.Context, network, address string, c hostnet.Control) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, network, address, c)
	if err != nil {
		return nil, err
	}
	return countingConn{conn, n.writes}, nil
}

func (n countingNetwork) ListenPacket(ctx context.Context, network, address string) (net.PacketConn, error) {
	conn, err := n.Network.ListenPacket(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return countingPacketConn{conn, n.writes}, nil
}

type countingConn struct {
	net.Conn
	writes *atomic.Int64
}

func (c countingConn) Write(p []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(p)
}

type countingPacketConn struct {
	net.PacketConn
	writes *atomic.Int64
}

func (c countingPacketConn) WriteTo(p []byte, to net.Addr) (int, error) {
	c.writes.Add(1)
	return c.PacketConn.WriteTo(p, to)
}

// An idle agent uses very little CPU (P10). CPU usage cannot be measured in virtual time, so the test counts messages,
// which account for most of it.
func TestIdleAgentSendsFewMessages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const (
			seconds      = 120
			maxPerSecond = 2
		)
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		agent := f.Agents()[0]
		var writes atomic.Int64
		agent.WrapNetwork = func(host hostnet.Network) hostnet.Network { return countingNetwork{host, &writes} }
		agent.Restart()
		f.Settle()
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutBlob(t, f, 1, 1<<20, testfarm.AppRepo), f.Nodes...)
		time.Sleep(time.Minute)

		writes.Store(0)
		time.Sleep(seconds * time.Second)
		if got := writes.Load(); got == 0 || got > seconds*maxPerSecond {
			t.Errorf("idle agent sent %d messages in %ds; want at least one message and at most %d per second",
				got, seconds, maxPerSecond)
		}
	})
}
