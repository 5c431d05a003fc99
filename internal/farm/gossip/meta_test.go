package gossip

import (
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

func TestMetadataFitsSizeLimit(t *testing.T) {
	long := strings.Repeat("x", maxTextBytes)
	m := member.Member{
		ID:             long,
		Name:           long,
		Server:         true,
		Token:          long[:32],
		BootID:         long,
		Zone:           long,
		Version:        long,
		State:          member.Draining,
		Egress:         true,
		PeerAddr:       "255.255.255.255:65535",
		PeerAddr6:      "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535",
		ProtoMin:       1<<32 - 1,
		ProtoMax:       1<<32 - 1,
		Revocations:    1<<64 - 1,
		Impaired:       true,
		FastStart:      true,
		CatalogVersion: 1<<64 - 1,
		PlanVersion:    1<<64 - 1,
		Retention:      1<<32 - 1,
		WrittenCatalog: long[:24], // A catalog ID has 24 hexadecimal digits.
	}

	raw, err := encodeMeta(m, maxPadding)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("encoded metadata size: %d bytes", len(raw))

	m.GossipAddr = "10.0.0.1:5946"
	got, err := decodeMeta(long, m.GossipAddr, raw)
	if err != nil || got != m {
		t.Errorf("decodeMeta = %+v, %v; want %+v", got, err, m)
	}
}

// A node must neither announce nor accept invalid member metadata (P8).
func TestMetadataRejectsInvalidFields(t *testing.T) {
	valid := member.Member{ID: "a", State: member.Active}
	if _, err := encodeMeta(valid, 0); err != nil {
		t.Fatalf("encodeMeta of a valid member = %v; want nil", err)
	}

	for name, change := range map[string]func(*member.Member){
		"empty ID":             func(m *member.Member) { m.ID = "" },
		"oversized ID":         func(m *member.Member) { m.ID = strings.Repeat("x", maxTextBytes+1) },
		"oversized zone":       func(m *member.Member) { m.Zone = strings.Repeat("x", maxTextBytes+1) },
		"invalid UTF-8":        func(m *member.Member) { m.Version = "\xff" },
		"empty state":          func(m *member.Member) { m.State = "" },
		"state Gone":           func(m *member.Member) { m.State = member.Gone },
		"host name as address": func(m *member.Member) { m.PeerAddr = "localhost:5947" },
		"IPv6 zone in address": func(m *member.Member) { m.PeerAddr = "[fe80::1%eth0]:1" },
	} {
		m := valid
		change(&m)
		if _, err := encodeMeta(m, 0); err == nil {
			t.Errorf("encodeMeta with %s = nil; want an error", name)
		}

		if !m.Alive() {
			continue // an unknown state is decoded as Joining
		}
		if _, err := fromWire(m.ID, "", toWire(m)); err == nil {
			t.Errorf("fromWire with %s = nil; want an error", name)
		}
	}
}

func FuzzMeta(f *testing.F) {
	raw, err := encodeMeta(member.Member{
		ID:          "a",
		State:       member.Active,
		Zone:        "z",
		PeerAddr:    "10.0.0.1:1",
		PeerAddr6:   "[::1]:2",
		Revocations: 7,
	}, 3)
	if err != nil {
		f.Fatal(err)
	}
	f.Add("node", raw)
	f.Add("node", []byte{})

	f.Fuzz(func(t *testing.T, id string, raw []byte) {
		m, err := decodeMeta(id, "10.0.0.1:5946", raw)
		// Re-encoding adds two bytes if the input has no state field, so skip inputs that are close to the size limit.
		if err != nil || len(raw) > memberlist.MetaMaxSize-2 {
			return
		}

		again, err := encodeMeta(m, 0)
		if err != nil {
			t.Fatalf("encodeMeta(%+v) = %v; want nil for successfully decoded metadata", m, err)
		}
		if got, err := decodeMeta(id, "10.0.0.1:5946", again); err != nil || got != m {
			t.Fatalf("decodeMeta after re-encoding = %+v, %v; want %+v", got, err, m)
		}
	})
}

func FuzzExchange(f *testing.F) {
	cfg := testConfig()
	cfg.Blocked = func(m member.Member) bool { return strings.HasPrefix(m.ID, "refused") }
	meta := toWire(member.Member{State: member.Active})
	absent := []*gossippb.AbsentMember{
		{Id: "b", Meta: meta, AbsentMs: 1, GossipAddress: "10.0.0.3:5946"},
		{Id: "refused", Meta: meta, AbsentMs: 1, GossipAddress: "10.0.0.4:5946"},
	}
	f.Add(marshal(&gossippb.LocalState{Id: "a", RingHash: 7, Absent: absent}))
	f.Add(marshal(absent[1]))
	f.Add(marshal(&gossippb.Snapshot{GossipAddresses: map[string]string{"c": "10.0.0.5:5946"}}))

	f.Fuzz(func(t *testing.T, raw []byte) {
		g, err := New(cfg, discard())
		if err != nil {
			t.Fatal(err)
		}
		g.table.update(member.Member{ID: "a", State: member.Active}, time.Now())

		_ = g.Merge(raw)
		delegate{g}.MergeRemoteState(raw, false)
		delegate{g}.NotifyMsg(raw)

		for _, m := range g.Members() {
			if wasAlive := m.ID == "a" || m.ID == cfg.ID; cfg.Blocked(m) || m.Alive() != wasAlive {
				t.Fatalf("Members() contains %+v; want no blocked members and an unchanged set of live members", m)
			}
		}
	})
}

// memberlist can drop a queued announcement when another of the same length is added, so nodes with similar
// configurations must not all announce metadata of the same length.
func TestMetadataLengthVariesBetweenNodes(t *testing.T) {
	lengths := make(map[int]bool)
	for range 20 {
		g, err := New(testConfig(), discard())
		if err != nil {
			t.Fatal(err)
		}
		lengths[len(delegate{g}.NodeMeta(memberlist.MetaMaxSize))] = true
	}

	if len(lengths) < 2 {
		t.Errorf("metadata lengths of 20 nodes = %v; want at least 2 different lengths", lengths)
	}
}
