package gossip_test

import (
	"bytes"
	"compress/lzw"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"math"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// Types of memberlist's messages.
const suspectMessage, aliveMessage, deadMessage = 3, 4, 5

// A field is one field of a message of memberlist: a uint32, uint16, string or []byte.
type field struct {
	name  string
	value any
}

// forge returns a packet of memberlist that is encrypted with key(1).
func forge(t *testing.T, kind byte, fields ...field) []byte {
	t.Helper()
	plain := []byte{kind, 0x80 | byte(len(fields))} // a MessagePack map
	text := func(s string) {
		plain = append(binary.BigEndian.AppendUint16(append(plain, 0xda), uint16(len(s))), s...)
	}
	for _, f := range fields {
		text(f.name)
		switch v := f.value.(type) {
		case uint32:
			plain = binary.BigEndian.AppendUint32(append(plain, 0xce), v)
		case uint16:
			plain = binary.BigEndian.AppendUint16(append(plain, 0xcd), v)
		case string:
			text(v)
		case []byte:
			text(string(v))
		default:
			t.Fatalf("field %s has the type %T", f.name, v)
		}
	}
	return encrypt(t, 1, plain, nil)
}

// encrypt encrypts plain with key(1) in a version of memberlist's format. before is the authenticated data.
func encrypt(t *testing.T, version byte, plain, before []byte) []byte {
	t.Helper()
	block, err := aes.NewCipher(key(1))
	if err != nil {
		t.Fatal(err)
	}
	sealer, err := cipher.NewGCM(block)
	if err != nil {
		t.Fatal(err)
	}
	nonce := make([]byte, sealer.NonceSize())
	_, _ = rand.Read(nonce)
	return sealer.Seal(append([]byte{version}, nonce...), nonce, plain, before)
}

// frame returns plain as an encrypted message for a connection.
func frame(t *testing.T, version byte, plain []byte) []byte {
	t.Helper()
	const encryptedMessage, overhead = 10, 1 + 12 + 16
	head := binary.BigEndian.AppendUint32([]byte{encryptedMessage}, uint32(overhead+len(plain)))
	return append(head, encrypt(t, version, plain, head)...)
}

// forgedAlive returns a message that a member is alive at a gossip address with this metadata.
func forgedAlive(t *testing.T, id, address string, incarnation uint32, meta *gossippb.Meta) []byte {
	t.Helper()
	raw, err := proto.Marshal(meta)
	if err != nil {
		t.Fatal(err)
	}
	a := netip.MustParseAddrPort(address)
	return forge(t, aliveMessage, field{"Incarnation", incarnation}, field{"Node", id}, field{"Addr", a.Addr().AsSlice()},
		field{"Port", a.Port()}, field{"Meta", raw}, field{"Vsn", []byte{1, 5, 2, 0, 0, 0}})
}

// meta returns metadata with a peer address that belongs to the gossip address.
func meta(address string, state gossippb.State) *gossippb.Meta {
	a := netip.MustParseAddrPort(address)
	return &gossippb.Meta{
		Farm: "pullonce", BootId: "boot-1", State: state, Egress: true, ProtocolMin: 1, ProtocolMax: 1,
		PeerIpv4: a.Addr().AsSlice(), PeerIpv4Port: 5947,
	}
}

// A member holds the gossip key, and can send every message of memberlist in the name of others.
func TestForgedGossipRemovesNobodyFromTheRing(t *testing.T) {
	const victim, last = "node-002", uint32(math.MaxUint32)
	for name, messages := range map[string]func(t *testing.T, own, other string) [][]byte{
		"it is suspected": func(t *testing.T, _, _ string) [][]byte {
			return [][]byte{forge(t, suspectMessage, field{"Incarnation", last}, field{"Node", victim}, field{"From", "node-001"})}
		},
		"it is dead": func(t *testing.T, _, _ string) [][]byte {
			return [][]byte{forge(t, deadMessage, field{"Incarnation", last}, field{"Node", victim}, field{"From", "node-001"})}
		},
		"it has left": func(t *testing.T, _, _ string) [][]byte {
			return [][]byte{forge(t, deadMessage, field{"Incarnation", last}, field{"Node", victim}, field{"From", victim})}
		},
		"it drains and has left": func(t *testing.T, own, _ string) [][]byte {
			return [][]byte{
				forgedAlive(t, victim, own, last-1, meta(own, gossippb.State_STATE_DRAINING)),
				forge(t, deadMessage, field{"Incarnation", last}, field{"Node", victim}, field{"From", victim}),
			}
		},
		"it has moved": func(t *testing.T, _, other string) [][]byte {
			return [][]byte{
				forge(t, deadMessage, field{"Incarnation", last - 1}, field{"Node", victim}, field{"From", victim}),
				forgedAlive(t, victim, other, last, meta(other, gossippb.State_STATE_ACTIVE)),
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				nodes := sealedFarm(t, net, 5, nil)
				eventually(t, 10*time.Second, "all five are in the ring", func() bool { return len(ringOf(nodes[0])) == 5 })
				forged := messages(t, net.address(2), net.address(77))
				for end := time.Now().Add(3 * time.Minute); time.Now().Before(end); time.Sleep(500 * time.Millisecond) {
					for i := range nodes {
						for _, packet := range forged {
							net.inject(net.address(i), packet)
							time.Sleep(time.Millisecond) // memberlist handles the newest message first
						}
					}
					for _, nd := range nodes {
						m, _ := nd.Member(victim)
						if len(ringOf(nd)) != 5 || m.State != member.Active || m.PeerAddr != "10.0.0.3:5947" {
							t.Fatalf("%s sees %+v and the ring %v; want the member as it is", nd.Self().ID, m, ringOf(nd))
						}
					}
				}
				if err := nodes[2].Leave(t.Context()); err != nil {
					t.Fatal(err)
				}
				eventually(t, time.Second, "it can leave by itself", func() bool {
					return !slices.ContainsFunc(nodes, func(nd *node) bool { return len(ringOf(nd)) != 4 })
				})
				nodes[2].kill()
				eventually(t, 2*time.Minute, "its end is noticed", func() bool {
					m, _ := nodes[0].Member(victim)
					return !m.Alive()
				})
			})
		})
	}
}

// liar is the delegate of a memberlist that an attacker runs. It has valid metadata and no certificate.
type liar struct{ meta []byte }

func (l liar) NodeMeta(int) []byte             { return l.meta }
func (l liar) NotifyMsg([]byte)                {}
func (l liar) GetBroadcasts(int, int) [][]byte { return nil }
func (l liar) MergeRemoteState([]byte, bool)   {}

// LocalState claims in the name of another member that its ring differs.
func (l liar) LocalState(bool) []byte {
	raw, _ := proto.Marshal(&gossippb.LocalState{Id: "node-001", Farm: "pullonce", RingHash: 666})
	return raw
}

func TestAForgedStateExchangeChangesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 4, nil)
		for _, nd := range nodes {
			nd.SetRingHash(7)
		}
		address := net.address(9)
		raw, err := proto.Marshal(meta(address, gossippb.State_STATE_ACTIVE))
		if err != nil {
			t.Fatal(err)
		}
		conf := memberlist.DefaultLANConfig()
		conf.Name, conf.Transport, conf.Delegate, conf.LogOutput = "liar", net.attach(address), liar{raw}, io.Discard
		conf.SecretKey, conf.EnableCompression = key(1), false
		list, err := memberlist.Create(conf)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = list.Shutdown() }()
		for range 20 {
			if _, err := list.Join([]string{net.address(0), net.address(3)}); err != nil {
				t.Fatal(err)
			}
			// Now it knows the members, and takes two of them for gone.
			for _, id := range []string{"node-001", "node-002"} {
				net.inject(address, forge(t, deadMessage, field{"Incarnation", uint32(math.MaxUint32)}, field{"Node", id}, field{"From", id}))
			}
			always(t, 5*time.Second, "the farm is as before", func() bool {
				return !slices.ContainsFunc(nodes, func(nd *node) bool {
					return len(ringOf(nd)) != 4 || aliveCount(nd.Gossip) != 4 || len(nd.Disagreements()) > 0
				})
			})
		}
	})
}

func TestInventedMembersGetNoPlaceInTheRing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		for i := range 100 {
			address := net.address(100 + i)
			net.inject(net.address(0), forgedAlive(t, fmt.Sprint("invented-", i), address, 1, meta(address, gossippb.State_STATE_ACTIVE)))
			time.Sleep(10 * time.Millisecond)
		}
		always(t, 2*time.Minute, "the members are the three real ones", func() bool {
			return !slices.ContainsFunc(nodes, func(nd *node) bool { return len(nd.Members()) != 3 || len(ringOf(nd)) != 3 })
		})
	})
}

func TestOnlyTrustedMembersAreBelievedAboutAbsentOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 4, func(cfg *gossip.Config) {
			cfg.Trusted = func(id string) bool { return id == "node-001" }
		})
		nodes[3].kill()
		eventually(t, time.Minute, "it is gone", func() bool { return aliveCount(nodes[0].Gossip) == 3 })
		encoded := func(address string, state gossippb.State) []byte {
			raw, err := proto.Marshal(meta(address, state))
			if err != nil {
				t.Fatal(err)
			}
			return raw
		}
		report := func(i int) {
			raw, err := proto.Marshal(&gossippb.Announcement{
				Id: fmt.Sprintf("node-%03d", i), Meta: encoded(net.address(i), gossippb.State_STATE_ACTIVE), GossipAddress: net.address(i),
				Absent: []*gossippb.AbsentMember{
					{Id: "node-003", Meta: encoded(net.address(3), gossippb.State_STATE_ACTIVE), GossipAddress: net.address(3), AbsentMs: 1, Left: true},
					{Id: "node-009", Meta: encoded(net.address(9), gossippb.State_STATE_ACTIVE), GossipAddress: net.address(9), AbsentMs: 1},
				},
			})
			if err != nil {
				t.Fatal(err)
			}
			nodes[0].Answer(fmt.Sprintf("node-%03d", i), raw)
		}
		report(2)
		if got, want := ringOf(nodes[0]), []string{"node-000", "node-001", "node-002", "node-003"}; !slices.Equal(got, want) {
			t.Errorf("ring after the report of an ordinary member: %v; want %v", got, want)
		}
		report(1)
		if got, want := ringOf(nodes[0]), []string{"node-000", "node-001", "node-002", "node-009"}; !slices.Equal(got, want) {
			t.Errorf("ring after the report of a trusted member: %v; want %v", got, want)
		}
	})
}

func TestAnAnnouncementInAnothersNameIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		raw, err := proto.Marshal(meta(net.address(1), gossippb.State_STATE_DRAINING))
		if err != nil {
			t.Fatal(err)
		}
		for _, stopping := range []bool{false, true} {
			forged, err := proto.Marshal(&gossippb.Announcement{Id: "node-001", Meta: raw, GossipAddress: net.address(1), Stopping: stopping})
			if err != nil {
				t.Fatal(err)
			}
			nodes[0].Answer("node-002", forged)
			if m, _ := nodes[0].Member("node-001"); m.State != member.Active || len(ringOf(nodes[0])) != 3 {
				t.Errorf("after an announcement of node-002 about node-001 (stopping: %v): %+v; want it as it was", stopping, m)
			}
		}
	})
}

func TestTheNewerOfTwoNodesWithOneIdentityIsToldToGo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := farm(t, net, 4)
		time.Sleep(time.Minute)
		cfg := net.config(7, net.address(0))
		cfg.ID, cfg.BootID = "node-001", "boot-2"
		newer := net.startJoining(t, 7, cfg)
		select {
		case <-newer.Older():
		case <-time.After(5 * time.Second):
			t.Fatal("the newer node does not notice within 5 s")
		}
		if got, want := newer.Copy(), "10.0.0.2:5947"; got != want {
			t.Errorf("the newer node sees a copy at %q; want %q", got, want)
		}
		if got, want := nodes[1].Copy(), "10.0.0.8:5947"; got != want {
			t.Errorf("the older node sees a copy at %q; want %q", got, want)
		}
		newer.stop()
		always(t, 2*time.Minute, "the older node keeps its place", func() bool {
			m, _ := nodes[0].Member("node-001")
			return m.PeerAddr == "10.0.0.2:5947" && m.Alive() && len(ringOf(nodes[0])) == 4
		})
		select {
		case <-nodes[1].Older():
			t.Error("the older node is told to go")
		default:
		}
		time.Sleep(time.Minute)
		if got := nodes[1].Copy(); got != "" {
			t.Errorf("three minutes after the copy has stopped, Copy() = %q; want none", got)
		}
	})
}

func TestAMalformedMessageOfAMemberCrashesNoNode(t *testing.T) {
	const pingMessage, exchangeMessage = 0, 6
	for name, message := range map[string][]byte{
		"empty":         frame(t, 1, nil),
		"false padding": frame(t, 0, bytes.Repeat([]byte{0xff}, 32)),
		"deeply nested": frame(t, 1, append([]byte{pingMessage, 0x81, 0xa1, 'x'}, bytes.Repeat([]byte{0x91}, 8<<20-100)...)),
		// The decoder can take the value after an empty extension for its content, at any depth.
		"nested extensions": frame(t, 1, append([]byte{exchangeMessage, 0x81, 0xa1, 'x'}, bytes.Repeat([]byte{0xc7, 0, 1}, 8<<20/3-100)...)),
	} {
		send := func(conn io.ReadWriteCloser) {
			defer conn.Close()
			go func() { _, _ = conn.Write(message) }()
			_, _ = io.Copy(io.Discard, conn) // until the node closes the connection
		}
		t.Run(name+" request", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				nodes := sealedFarm(t, net, 2, nil)
				conn, err := net.attach(net.address(9)).DialTimeout(net.address(0), time.Second)
				if err != nil {
					t.Fatal(err)
				}
				send(conn)
				always(t, time.Minute, "both are there", func() bool { return allKnow(nodes, 2) })
			})
		})
		t.Run(name+" reply", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				attacker := net.attach(net.address(9))
				nodes := sealedFarm(t, net, 2, nil)
				cfg := net.config(2, net.address(0), net.address(9))
				cfg.Keys = [][]byte{key(1)}
				nodes = append(nodes, net.start(t, 2, cfg))
				send(<-attacker.streams)
				_ = attacker.Shutdown()
				eventually(t, time.Minute, "all three are there", func() bool { return allKnow(nodes, 3) })
			})
		})
	}
}

// memberlist exchanges no member lists while it knows two members without a common version. The victim cannot refute the
// highest incarnation number, so the lie would outlast the liar.
func TestForgedProtocolVersionsKeepNobodyFromJoining(t *testing.T) {
	for _, versions := range [][]byte{{3, 5, 2, 0, 0, 0}, {1, 1, 2, 0, 0, 0}, {1, 5, 9, 0, 0, 0}, {1, 5, 2, 9, 9, 0}, {1, 5, 2, 0, 9, 9}} {
		t.Run(fmt.Sprint(versions), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				nodes := sealedFarm(t, net, 3, nil)
				for victim := range nodes {
					a := netip.MustParseAddrPort(net.address(victim))
					raw, err := proto.Marshal(meta(a.String(), gossippb.State_STATE_ACTIVE))
					if err != nil {
						t.Fatal(err)
					}
					net.inject(net.address((victim+1)%3), forge(t, aliveMessage, field{"Incarnation", uint32(math.MaxUint32)},
						field{"Node", nodes[victim].Self().ID}, field{"Addr", a.Addr().AsSlice()}, field{"Port", a.Port()},
						field{"Meta", raw}, field{"Vsn", versions}))
				}
				time.Sleep(10 * time.Minute)
				cfg := net.config(3, net.address(0))
				cfg.Keys = [][]byte{key(1)}
				nodes = append(nodes, net.start(t, 3, cfg))
				eventually(t, 5*time.Minute, "a new node is a member", func() bool { return allKnow(nodes, 4) })
			})
		})
	}
}

// memberlist would need hours to find out that thousands of members do not exist, and hardly probe the real ones meanwhile.
func TestInventedMembersHideNoDeath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		for i := range 4200 {
			address := net.address(100 + i)
			packet := forgedAlive(t, fmt.Sprint("invented-", i), address, 1, meta(address, gossippb.State_STATE_ACTIVE))
			for _, nd := range nodes {
				net.inject(nd.address, packet)
			}
			synctest.Wait()
		}
		time.Sleep(time.Minute)
		nodes[2].kill()
		eventually(t, 2*time.Minute, "its end is noticed", func() bool {
			return aliveCount(nodes[0].Gossip) == 2 && aliveCount(nodes[1].Gossip) == 2
		})
	})
}

// compressed returns a message of memberlist that contains plain in compressed form.
func compressed(t *testing.T, plain []byte) []byte {
	t.Helper()
	var packed bytes.Buffer
	w := lzw.NewWriter(&packed, lzw.LSB, 8)
	if _, err := w.Write(plain); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	const compressedMessage = 9
	head := binary.BigEndian.AppendUint32([]byte{compressedMessage, 0x81, 0xa3, 'B', 'u', 'f', 0xdb}, uint32(packed.Len()))
	return append(head, packed.Bytes()...)
}

func TestASmallMessageOfAMemberTakesLittleMemory(t *testing.T) {
	const exchangeMessage, compoundMessage, userMessage, checksumMessage = 6, 7, 8, 12
	const announced = 16 << 20
	header := func(kind byte, name string, n uint32) []byte {
		return binary.BigEndian.AppendUint32(append(append([]byte{kind, 0x81, 0xa0 + byte(len(name))}, name...), 0xce), n)
	}
	bomb := compressed(t, make([]byte, 9<<20)) // fits into one packet
	compound := append(binary.BigEndian.AppendUint16([]byte{compoundMessage, 1}, uint16(len(bomb))), bomb...)
	const parts, part = 255, "\x00\x81\xa1x\xdb\xff\xff\xff\xff" // a ping with a text of 4 GiB
	texts := slices.Concat([]byte{compoundMessage, parts}, bytes.Repeat([]byte{0, byte(len(part))}, parts), bytes.Repeat([]byte(part), parts))
	checked := append(binary.BigEndian.AppendUint32([]byte{checksumMessage}, crc32.ChecksumIEEE(compound)), compound...)
	for name, c := range map[string]struct{ packet, stream []byte }{
		"compressed packet":       {packet: bomb},
		"compressed part":         {packet: compound},
		"part with a checksum":    {packet: checked},
		"long texts":              {packet: texts},
		"compressed stream":       {stream: compressed(t, make([]byte, announced))},
		"a million members":       {stream: header(exchangeMessage, "Nodes", 1<<20)},
		"a million empty members": {stream: append(header(exchangeMessage, "Nodes", 1<<20), bytes.Repeat([]byte{0x80}, 1<<20)...)},
		"long state":              {stream: header(exchangeMessage, "UserStateLen", announced)},
		"long user message":       {stream: header(userMessage, "UserMsgLen", announced)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				sealedFarm(t, net, 1, nil)
				attacker := net.attach(net.address(9))
				packet, stream := encrypt(t, 1, c.packet, nil), frame(t, 1, c.stream)
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				if c.packet != nil {
					if _, err := attacker.WriteTo(packet, net.address(0)); err != nil {
						t.Fatal(err)
					}
				} else {
					conn, err := attacker.DialTimeout(net.address(0), time.Second)
					if err != nil {
						t.Fatal(err)
					}
					defer conn.Close()
					go func() { _, _ = conn.Write(stream) }()
					_, _ = io.Copy(io.Discard, conn) // until the node closes the connection
				}
				time.Sleep(time.Second)
				synctest.Wait()
				runtime.ReadMemStats(&after)
				if got := after.TotalAlloc - before.TotalAlloc; got >= announced {
					t.Errorf("a message of %d bytes allocates %d MiB; want less than %d", len(c.packet)+len(c.stream), got>>20, announced>>20)
				}
			})
		})
	}
}

// Nodes refuse a list of members that is longer than 8 MiB, also that of an honest node.
func TestInventedMembersDoNotMakeTheListTooLongForJoining(t *testing.T) {
	for name, c := range map[string]struct {
		count, addressBytes int
		incarnation         uint32 // memberlist lists a member with 0 as dead, and reports nothing
	}{
		"long addresses": {count: 1500, addressBytes: 7000, incarnation: 1},
		"dead members":   {count: 20_000, addressBytes: 4},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				nodes := sealedFarm(t, net, 2, nil)
				m := meta(net.address(9), gossippb.State_STATE_ACTIVE)
				m.Padding = make([]byte, 450)
				raw, err := proto.Marshal(m)
				if err != nil {
					t.Fatal(err)
				}
				invent := func(id string, incarnation uint32, addressBytes int) {
					net.inject(net.address(0), forge(t, aliveMessage, field{"Incarnation", incarnation}, field{"Node", id},
						field{"Addr", bytes.Repeat([]byte{11}, addressBytes)}, field{"Port", uint16(5946)}, field{"Meta", raw},
						field{"Vsn", []byte{1, 5, 2, 0, 0, 0}}))
					synctest.Wait()
				}
				for i := range 500 { // memberlist deletes dead members only after it has probed all live ones
					invent(fmt.Sprint("live-", i), 1, 4)
				}
				for i := range c.count {
					invent(fmt.Sprint("invented-", i), c.incarnation, c.addressBytes)
				}
				cfg := net.config(2, net.address(0))
				cfg.Keys = [][]byte{key(1)}
				nodes = append(nodes, net.start(t, 2, cfg))
				eventually(t, 2*time.Minute, "a new node is a member", func() bool { return allKnow(nodes, 3) })
			})
		})
	}
}

// heapBytes returns the size of all live objects.
func heapBytes() int64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// pairs is encoded as a map. Its elements are keys and values in turn, so a key can occur twice.
type pairs []any

func (pairs) MapBySlice() {}

// memberlist queues each new entry for a packet, and keeps those that fit into none. Its decoder also accepts a list of fields,
// and keeps the memory of a repeated field.
func TestANodeKeepsNoHugeEntryOfAnExchange(t *testing.T) {
	const exchangeMessage, entries, entryBytes = 6, 8, 4 << 20
	address, versions := []byte{11, 0, 0, 1}, []byte{1, 5, 2, 0, 0, 0}
	huge := slices.Concat(versions, make([]byte, entryBytes))
	for name, entry := range map[string]func(id string, meta []byte) any{
		"many versions": func(id string, meta []byte) any {
			return pairs{"Name", id, "Addr", address, "Meta", meta, "Incarnation", 1, "Vsn", huge}
		},
		"fields without names": func(id string, meta []byte) any { return []any{id, address, 5946, meta, 1, 0, huge} },
		"repeated field": func(id string, meta []byte) any {
			return pairs{"Name", id, "Addr", address, "Meta", huge, "Meta", meta, "Incarnation", 1, "Vsn", versions}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				net := newNetwork(t)
				sealedFarm(t, net, 1, nil)
				attacker := net.attach(net.address(9))
				raw, err := proto.Marshal(meta(net.address(9), gossippb.State_STATE_ACTIVE))
				if err != nil {
					t.Fatal(err)
				}
				before := heapBytes()
				for i := range entries {
					plain := bytes.NewBuffer([]byte{exchangeMessage})
					encoder := codec.NewEncoder(plain, new(codec.MsgpackHandle))
					encoder.MustEncode(map[string]any{"Nodes": 1})
					encoder.MustEncode(entry(fmt.Sprint("invented-", i), raw))
					conn, err := attacker.DialTimeout(net.address(0), time.Second)
					if err != nil {
						t.Fatal(err)
					}
					go func() { _, _ = conn.Write(frame(t, 1, plain.Bytes())) }()
					_, _ = io.Copy(io.Discard, conn) // until the node closes the connection
					_ = conn.Close()
				}
				synctest.Wait()
				if got := heapBytes() - before; got > entries*entryBytes/2 {
					t.Errorf("the node keeps %d MiB of %d; want none", got>>20, entries*entryBytes>>20)
				}
			})
		})
	}
}

// memberlist passes a message on, and keeps it for good if it fits into no packet.
func TestANodeKeepsNoHugeMessageOfAPacket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const members, senderBytes = 1000, 8000
		net := newNetwork(t)
		sealedFarm(t, net, 1, nil)
		for i := range members {
			net.inject(net.address(0), forgedAlive(t, fmt.Sprint("invented-", i), net.address(9), 1, meta(net.address(9), gossippb.State_STATE_ACTIVE)))
			synctest.Wait()
		}
		before := heapBytes()
		for i := range members {
			net.inject(net.address(0), forge(t, deadMessage, field{"Incarnation", uint32(1)}, field{"Node", fmt.Sprint("invented-", i)},
				field{"From", make([]byte, senderBytes)}))
			synctest.Wait()
		}
		time.Sleep(time.Minute)
		if got := heapBytes() - before; got > members*senderBytes/2 {
			t.Errorf("the node keeps %d KiB of %d; want none", got>>10, members*senderBytes>>10)
		}
	})
}

// memberlist encodes a message again before it passes it on, and then adds the names of the fields.
func TestAMemberCannotMakeNodesRefuseEachOthersGossip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 2, nil)
		raw, err := proto.Marshal(meta(net.address(9), gossippb.State_STATE_ACTIVE))
		if err != nil {
			t.Fatal(err)
		}
		for extra := 0; extra < 1200; extra += 20 {
			versions := append([]byte{1, 5, 2, 0, 0, 0}, make([]byte, extra)...)
			plain := bytes.NewBuffer([]byte{aliveMessage})
			codec.NewEncoder(plain, new(codec.MsgpackHandle)).MustEncode([]any{1, fmt.Sprint("invented-", extra), []byte{11, 0, 0, 1}, 5946, raw, versions})
			net.inject(net.address(0), encrypt(t, 1, plain.Bytes(), nil))
			synctest.Wait()
		}
		time.Sleep(time.Minute)
		if got := nodes[1].Rejected(); got != 0 {
			t.Errorf("a node has refused %d messages of an honest one; want none", got)
		}
	})
}

func TestAnErrorReplyOfAMemberDoesNotFillTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const errorMessage, errorBytes = 13, 1 << 20
		net := newNetwork(t)
		attacker := net.attach(net.address(9))
		cfg := net.config(0, net.address(9))
		cfg.Keys, cfg.Transport, cfg.Ask = [][]byte{key(1)}, net.attach(net.address(0)), net.ask(net.address(0), cfg.ID)
		var log bytes.Buffer
		g, err := gossip.New(cfg, slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug})))
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- g.Run(ctx) }()
		plain := bytes.NewBuffer([]byte{errorMessage})
		codec.NewEncoder(plain, new(codec.MsgpackHandle)).MustEncode(pairs{"Error", bytes.Repeat([]byte{'x'}, errorBytes)})
		reply, conn := frame(t, 1, plain.Bytes()), <-attacker.streams
		go func() { _, _ = conn.Write(reply) }()
		_, _ = io.Copy(io.Discard, conn) // until the node closes the connection
		_ = attacker.Shutdown()
		stop()
		if err := <-done; err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if log.Len() >= errorBytes {
			t.Errorf("the log has %d bytes; want fewer than the reply", log.Len())
		}
	})
}

// memberlist would take the forged entry for its own, delete it as a dead one, and panic at the next announcement.
func TestGossipAboutANodeThatStartsDoesNotCrashIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 1, nil)
		cfg := net.config(1, net.address(0))
		forged := forgedAlive(t, cfg.ID, net.address(9), math.MaxUint32-1, meta(net.address(9), gossippb.State_STATE_ACTIVE))
		cfg.Keys = [][]byte{key(1)}
		net.starting = func() {
			net.inject(net.address(1), forged)
			time.Sleep(time.Millisecond)
		}
		nodes = append(nodes, net.start(t, 1, cfg))
		time.Sleep(time.Minute)
		if got, want := nodes[1].Self().GossipAddr, net.address(1); got != want || !allKnow(nodes, 2) {
			t.Errorf("the node announces the address %s; want %s, and two members", got, want)
		}
	})
}

// A node keeps a connection to each address that it has tried for some seconds, and dials it again and again.
func TestInventedMembersCauseFewConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		sealedFarm(t, net, 1, nil)
		for i := range 4000 {
			address := net.address(100 + i)
			net.inject(net.address(0), forgedAlive(t, fmt.Sprint("invented-", i), address, 1, meta(address, gossippb.State_STATE_ACTIVE)))
			synctest.Wait()
		}
		time.Sleep(10 * time.Second)
		if got := net.questions.Load(); got > 1000 {
			t.Errorf("the node asks invented members %d times in 10 s; want at most 1000", got)
		}
	})
}

// A cut between two nodes causes indirect pings, nacks and pings over TCP. A death causes suspicions.
func TestNodesRefuseNoGossipOfHonestNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 5, func(c *gossip.Config) {
			c.ID += strings.Repeat("x", 64-len(c.ID))
			c.BootID, c.Zone, c.Version, c.Farm = c.ID, c.ID, c.ID, strings.Repeat("f", 64)
		})
		net.setCut(func(from, to string) bool { return from == net.address(0) && to == net.address(1) })
		time.Sleep(time.Minute)
		nodes[4].kill()
		time.Sleep(time.Minute)
		for i, nd := range nodes {
			if got := nd.Rejected(); got != 0 {
				t.Errorf("node %d has refused %d messages; want none", i, got)
			}
		}
	})
}

func TestNodesForgetInventedMembersWithinMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := newNetwork(t)
		nodes := sealedFarm(t, net, 3, nil)
		invented := net.attach(net.address(9))
		for i := range 4000 {
			net.inject(net.address(0), forgedAlive(t, fmt.Sprint("invented-", i), invented.address, 1, meta(invented.address, gossippb.State_STATE_ACTIVE)))
			synctest.Wait()
		}
		time.Sleep(2 * time.Minute)
		before := net.questions.Load()
		always(t, 5*time.Minute, "the three real members are there", func() bool { return allKnow(nodes, 3) })
		if questions, packets := net.questions.Load()-before, len(invented.packets); questions != 0 || packets != 0 {
			t.Errorf("nodes ask %d questions after two minutes, and have sent %d packets to invented members; want none", questions, packets)
		}
		_ = invented.Shutdown()
	})
}
