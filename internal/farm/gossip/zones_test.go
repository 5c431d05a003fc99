package gossip_test

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// Nodes do not compare what a member has told them about itself.
func TestEachNodeBelievesTheZoneThatAMemberAnnouncesToIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		for end := time.Now().Add(5 * time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			for _, nd := range nodes {
				m := meta(net.address(9), gossippb.State_STATE_ACTIVE)
				m.Zone = nd.Self().ID
				encoded, err := proto.Marshal(m)
				if err != nil {
					t.Fatal(err)
				}
				raw, err := proto.Marshal(&gossippb.Announcement{Id: "node-009", Meta: encoded, GossipAddress: net.address(9)})
				if err != nil {
					t.Fatal(err)
				}
				nd.Answer("node-009", raw)
			}
		}
		for _, nd := range nodes {
			if m, _ := nd.Member("node-009"); m.Zone != nd.Self().ID || len(ringOf(nd)) != 4 {
				t.Errorf("%s has the ring %v and the zone %q; want four members and the announced zone", nd.Self().ID, ringOf(nd), m.Zone)
			}
		}
	})
}
