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

// A countingNetwork counts the UDP packets that a node sends, and its writes to the connections that it has opened.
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

// Virtual time cannot show CPU time, but an idle node spends most of it on messages (P10).
func TestAnIdleAgentSendsFewMessages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const seconds, mostPerSecond = 120, 2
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
		if got := writes.Load(); got == 0 || got > seconds*mostPerSecond {
			t.Errorf("an idle agent sent %d messages in %d s; want some, and at most %d a second",
				got, seconds, mostPerSecond)
		}
	})
}
