package gossip

import (
	"net"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/memberlist"
)

// A packetSource is a memberlist.Transport whose incoming packets are supplied by the test.
type packetSource struct {
	memberlist.Transport
	packets chan *memberlist.Packet
}

func (s packetSource) PacketCh() <-chan *memberlist.Packet { return s.packets }

// memberlist reads packets before it has registered the local node, so the port must delay them until then.
func TestPortDelaysPacketsUntilStarted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, err := New(testConfig(), discard())
		if err != nil {
			t.Fatal(err)
		}
		source := packetSource{new(memberlist.MockNetwork).NewTransport("self"), make(chan *memberlist.Packet, 1)}
		p := newPort(g, source)
		defer func() { _ = p.Shutdown() }()
		isDelivered := func() bool {
			synctest.Wait()
			select {
			case <-p.PacketCh():
				return true
			default:
				return false
			}
		}

		source.packets <- &memberlist.Packet{Buf: []byte{encryptionVersion}, From: &net.UDPAddr{}}
		if isDelivered() {
			t.Fatal("the port delivered a packet before startup completed; want it delayed")
		}

		close(g.started)
		if !isDelivered() {
			t.Error("the port delivered no packet after startup completed; want the delayed packet")
		}
	})
}
