package gossip

import (
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// A gossip update that races with ApplyBlocklist must not add the blocked member to the table again.
func TestBlocklistWinsRaceWithMemberUpdate(t *testing.T) {
	var blocked atomic.Bool
	cfg := testConfig()
	cfg.Blocked = func(m member.Member) bool { return m.ID == "stolen" && blocked.Load() }
	g, err := New(cfg, discard())
	if err != nil {
		t.Fatal(err)
	}

	m := member.Member{ID: "stolen", State: member.Active, PeerAddr: "192.0.2.1:5947", GossipAddr: "192.0.2.1:5946"}
	meta, err := encodeMeta(m, 0)
	if err != nil {
		t.Fatal(err)
	}
	node := &memberlist.Node{Name: m.ID, Addr: net.IP{192, 0, 2, 1}, Port: 5946, Meta: meta}

	for round := range 2000 {
		blocked.Store(false)
		g.table.update(m, time.Now())

		var sender sync.WaitGroup
		started := make(chan struct{})
		sender.Go(func() {
			close(started)
			for range 50 {
				delegate{g}.NotifyUpdate(node)
			}
		})

		<-started
		blocked.Store(true)
		g.ApplyBlocklist()
		sender.Wait()

		if _, ok := g.Member(m.ID); ok {
			t.Fatalf("round %d: blocked member is still in the member table", round)
		}
	}
}
