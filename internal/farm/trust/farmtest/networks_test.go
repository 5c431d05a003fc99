package farmtest

import (
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

const natAddress = "192.168.121.15"

// twoNetworks adds a NAT interface with the default route to a host. Other hosts cannot reach that interface.
type twoNetworks struct{ hostnet.Network }

func (n twoNetworks) Route(to netip.Addr) (netip.Addr, error) {
	if to.IsPrivate() || to.IsLoopback() {
		return n.Network.Route(to)
	}
	return netip.MustParseAddr(natAddress), nil
}

// A server whose only seed is its own loopback address advertises the address of its default route until it has a
// member. CheckSeeds must accept that server, but not one that would keep its unreachable address.
func TestCheckSeedsTriesNextPeerAddress(t *testing.T) {
	for name, c := range map[string]struct {
		peerAdvertise string
		isClosed      bool
	}{
		"guessed":    {"", false},
		"configured": {natAddress + ":5947", true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				server := f.Nodes[0]
				seed := server.GossipAddress()
				server.WrapNetwork = func(n hostnet.Network) hostnet.Network { return twoNetworks{n} }
				server.Config.Gossip.Seeds = []string{"127.0.1.1"}
				server.Config.PeerAdvertise = c.peerAdvertise
				server.Restart()
				if got := server.MustStatus().Addresses.Peer; got != natAddress+":5947" {
					t.Fatalf("the server advertises %s; want the NAT address", got)
				}

				got, err := trust.CheckSeeds(t.Context(), f.Outside, f.AgentToken, []string{seed})
				if err != nil || !got.Accepted || (got.PeerPortErr != nil) != c.isClosed {
					t.Fatalf("CheckSeeds() = %+v, %v; want peer port closed = %v", got, err, c.isClosed)
				}
				if c.isClosed && !strings.Contains(got.PeerPortErr.Error(), "peer.advertise") {
					t.Errorf("PeerPortErr = %q; want it to mention peer.advertise", got.PeerPortErr)
				}
			})
		})
	}
}

// After its first member has joined, such a server needs a few seconds to restart with its new address. Agents that
// join in the meantime must not be rejected.
func TestCheckSeedsWaitsForServerToChangeAddress(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		seed := server.GossipAddress()
		server.Config.PeerAdvertise = f.Outside.IP().String() + ":5947" // refuses connections
		server.Restart()

		var checking sync.WaitGroup
		defer checking.Wait()
		checking.Go(func() {
			got, err := trust.CheckSeeds(t.Context(), f.Outside, f.AgentToken, []string{seed})
			if err != nil || !got.Accepted || got.PeerPortErr != nil {
				t.Errorf("CheckSeeds() = %+v, %v; want the token accepted and the peer port open", got, err)
			}
		})

		time.Sleep(5 * time.Second)
		server.Stop()
		time.Sleep(2 * time.Second)
		server.Config.PeerAdvertise = ""
		server.Start()
	})
}
