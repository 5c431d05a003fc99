package gossip

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

func TestMetadataAlwaysFits(t *testing.T) {
	long := strings.Repeat("x", maxTextBytes)
	m := member.Member{
		ID: long, BootID: long, Zone: long, Version: long, State: member.Draining, Egress: true,
		PeerAddr: "255.255.255.255:65535", PeerAddr6: "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535",
		ProtoMin: 1<<32 - 1, ProtoMax: 1<<32 - 1, Epoch: 1<<64 - 1,
	}
	raw, err := encodeMeta(m, long, maxPadding)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("the longest metadata has %d bytes", len(raw))
	if len(raw) > maxMetaBytes {
		t.Errorf("encodeMeta of the longest member: %d bytes; want at most %d", len(raw), maxMetaBytes)
	}
	m.GossipAddr = "10.0.0.1:5946"
	got, farm, err := decodeMeta(long, m.GossipAddr, raw)
	if err != nil || farm != long || got != m {
		t.Errorf("decodeMeta = %+v, %q, %v; want %+v", got, farm, err, m)
	}
}

func TestInvalidMetadataIsRefused(t *testing.T) {
	fits := member.Member{ID: "a", State: member.Active}
	for what, change := range map[string]func(*member.Member){
		"no id":              func(m *member.Member) { m.ID = "" },
		"long id":            func(m *member.Member) { m.ID = strings.Repeat("x", maxIDBytes+1) },
		"long zone":          func(m *member.Member) { m.Zone = strings.Repeat("x", maxTextBytes+1) },
		"no text":            func(m *member.Member) { m.Version = "\xff" },
		"no state":           func(m *member.Member) { m.State = "" },
		"gone":               func(m *member.Member) { m.State = member.Gone },
		"a name as address":  func(m *member.Member) { m.PeerAddr = "localhost:5947" },
		"two IPv4 addresses": func(m *member.Member) { m.PeerAddr, m.PeerAddr6 = "10.0.0.1:1", "10.0.0.2:1" },
		"a zoned address":    func(m *member.Member) { m.PeerAddr = "[fe80::1%eth0]:1" },
	} {
		m := fits
		change(&m)
		if _, err := encodeMeta(m, "farm", 0); err == nil {
			t.Errorf("encodeMeta with %s = nil; want an error", what)
		}
	}
}

func FuzzMeta(f *testing.F) {
	raw, err := encodeMeta(member.Member{ID: "a", State: member.Active, Zone: "z", PeerAddr: "10.0.0.1:1", PeerAddr6: "[::1]:2", Epoch: 7}, "farm", 3)
	if err != nil {
		f.Fatal(err)
	}
	f.Add("node", raw)
	f.Add("node", []byte{})
	f.Fuzz(func(t *testing.T, id string, raw []byte) {
		m, farm, err := decodeMeta(id, "10.0.0.1:5946", raw)
		if err != nil {
			return
		}
		again, err := encodeMeta(m, farm, maxPadding)
		if err != nil {
			t.Fatalf("encodeMeta(%+v) = %v after it was decoded", m, err)
		}
		if got, _, err := decodeMeta(id, "10.0.0.1:5946", again); err != nil || got != m {
			t.Fatalf("a round trip made %+v of %+v (%v)", got, m, err)
		}
	})
}

func FuzzExchange(f *testing.F) {
	cfg := testConfig()
	cfg.Blocked = func(id string) bool { return strings.HasPrefix(id, "refused") }
	g, err := New(cfg, discard())
	if err != nil {
		f.Fatal(err)
	}
	if _, err := g.setSelf(member.Member{ID: "self", State: member.Active, GossipAddr: "10.0.0.1:5946"}); err != nil {
		f.Fatal(err)
	}
	f.Add(g.Snapshot())
	f.Add(delegate{g}.LocalState(false))
	f.Add(g.encodeAnnouncement())
	for _, id := range []string{"a", "refused"} {
		meta, err := encodeMeta(member.Member{ID: id, State: member.Active, Epoch: 7}, cfg.Farm, 3)
		if err != nil {
			f.Fatal(err)
		}
		raw, err := proto.Marshal(&gossippb.Announcement{Id: id, Meta: meta, GossipAddress: "10.0.0.2:5946", RingHash: 7, Absent: []*gossippb.AbsentMember{
			{Id: "b", Meta: meta, AbsentMs: 1, GossipAddress: "10.0.0.3:5946"},
			{Id: "refused2", Meta: meta, AbsentMs: 1, GossipAddress: "10.0.0.4:5946"},
		}})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		before := len(g.Members())
		_ = g.Merge(raw)
		for len(g.discovered) > 0 {
			<-g.discovered
		}
		delegate{g}.MergeRemoteState(raw, false)
		if len(g.Members()) != before {
			t.Fatal("gossip alone made a member")
		}
		if answer, err := decodeAnnouncement(g.Answer("a", raw), "self", cfg.Farm); err != nil {
			t.Fatalf("Answer = %+v, %v; want this node's announcement", answer, err)
		}
		self, _ := g.Member("self")
		if self.State != member.Active || len(g.Members()) > maxAbsent+2 {
			t.Fatalf("an announcement made this node %+v", self)
		}
		for _, m := range g.Members() {
			if cfg.Blocked(m.ID) {
				t.Fatalf("an announcement made %s a member, which is refused", m.ID)
			}
		}
		g.table.entries = map[string]*tableEntry{"self": g.table.entries["self"]}
	})
}
