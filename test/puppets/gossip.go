package puppets

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// streamTimeout is the timeout for a full state exchange over TCP. It is generous because the puppets and the real
// nodes compete for the same machine.
const streamTimeout = time.Minute

// A gossiper runs the gossip protocol for all puppets. The puppets share one member list and report the ring hash last
// received from a real node.
type gossiper struct {
	sealer
	tcp              net.Listener
	udp              net.PacketConn
	redundantUpdates atomic.Int64

	mu       sync.Mutex
	puppets  map[string]entry
	real     map[string]entry
	ringHash uint64 // latest hash reported by a real node
}

func newGossiper(ctx context.Context, key []byte) (*gossiper, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}

	g := &gossiper{puppets: map[string]entry{}, real: map[string]entry{}}
	if g.aead, err = cipher.NewGCMWithRandomNonce(block); err != nil {
		return nil, err
	}

	for range 10 { // retry if the matching UDP port is taken
		if g.tcp, err = listen(ctx); err != nil {
			return nil, err
		}
		if g.udp, err = new(net.ListenConfig).ListenPacket(ctx, "udp4", g.tcp.Addr().String()); err == nil {
			return g, nil
		}
		_ = g.tcp.Close()
	}
	return nil, err
}

func (g *gossiper) add(p *puppet) error {
	const meanPadding = 16
	cfg := gossip.Default()
	meta, err := proto.Marshal(&gossippb.Meta{
		Name:        p.Name,
		BootId:      p.BootID,
		Version:     "dev",
		State:       gossippb.State_STATE_ACTIVE,
		Egress:      true,
		ProtocolMin: cfg.ProtoMin,
		ProtocolMax: cfg.ProtoMax,
		PeerAddress: p.PeerAddr,
		Token:       p.Token,
		Padding:     make([]byte, rand.IntN(2*meanPadding)),
	})

	g.mu.Lock()
	defer g.mu.Unlock()
	g.puppets[p.ID] = entry{
		Name:        p.ID,
		Addr:        p.ip.AsSlice(),
		Port:        portOf(g.tcp.Addr()),
		Meta:        meta,
		Incarnation: 1,
		Vsn: []uint8{
			memberlist.ProtocolVersionMin, memberlist.ProtocolVersionMax, memberlist.ProtocolVersion2Compatible, 0, 0,
			0,
		},
	}
	return err
}

// run gossips until ctx is done and then closes the sockets.
func (g *gossiper) run(ctx context.Context) {
	var work sync.WaitGroup
	work.Go(g.receivePackets)
	work.Go(func() {
		for {
			conn, err := g.tcp.Accept()
			if err != nil {
				return
			}
			work.Go(func() { g.handleStream(conn) })
		}
	})

	g.probe(ctx)
	_, _ = g.tcp.Close(), g.udp.Close()
	work.Wait()
}

// probe sends pings and full state exchanges to each real node until ctx is done. The rate matches what a node would
// receive on average in a real farm.
func (g *gossiper) probe(ctx context.Context) {
	tick := time.NewTicker(gossip.LAN().ProbeInterval)
	defer tick.Stop()

	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		// Scale the push/pull interval with the farm size, as memberlist does above 32 members.
		intervals := 1 + max(0, math.Ceil(math.Log2(float64(g.size())/32)))
		chance := gossip.LAN().ProbeInterval.Seconds() / (intervals * gossip.LAN().ExchangeInterval.Seconds())
		for _, node := range g.realNodes() {
			g.send(addressOf(node), encode(pingType, probe{rand.Uint32(), node.Name}))
			if rand.Float64() < chance {
				_ = g.exchange(ctx, addressOf(node).String(), false) // the node may have stopped
			}
		}
	}
}

func (g *gossiper) size() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.puppets) + len(g.real)
}

// realNodes returns the real nodes that have been seen alive.
func (g *gossiper) realNodes() []entry {
	g.mu.Lock()
	defer g.mu.Unlock()

	var nodes []entry
	for _, e := range g.real {
		if e.State == memberlist.StateAlive {
			nodes = append(nodes, e)
		}
	}
	return nodes
}

func (g *gossiper) knowsActive(id string) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return metaOf(g.real[id]).GetState() == gossippb.State_STATE_ACTIVE
}

// metaOf returns a member's metadata, which is empty for the zero entry.
func metaOf(e entry) *gossippb.Meta {
	meta := &gossippb.Meta{}
	_ = proto.Unmarshal(e.Meta, meta) // encoded by a trusted node
	return meta
}

func addressOf(e entry) *net.UDPAddr {
	ip, _ := netip.AddrFromSlice(e.Addr)
	return net.UDPAddrFromAddrPort(netip.AddrPortFrom(ip.Unmap(), e.Port))
}

func (g *gossiper) send(to net.Addr, message []byte) { _, _ = g.udp.WriteTo(g.seal(message, nil), to) }

// broadcast sends message to each real node as many times as memberlist would retransmit it in a real farm.
func (g *gossiper) broadcast(message []byte) {
	times := memberlist.DefaultLANConfig().RetransmitMult * int(math.Ceil(math.Log10(float64(g.size()+1))))
	for _, node := range g.realNodes() {
		for range times {
			g.send(addressOf(node), message)
		}
	}
}

// announce increments a puppet's incarnation number and broadcasts an alive message. It ignores IDs of real nodes.
func (g *gossiper) announce(id string) {
	g.mu.Lock()
	e, ok := g.puppets[id]
	if ok {
		e.Incarnation++
		g.puppets[id] = e
	}
	g.mu.Unlock()

	if ok {
		g.broadcast(encode(aliveType, e.alive()))
	}
}

func (g *gossiper) receivePackets() {
	buf := make([]byte, 1<<16)
	for {
		n, from, err := g.udp.ReadFrom(buf)
		if err != nil {
			return
		}

		packet, err := g.open(buf[:n], nil)
		if err != nil {
			continue
		}
		for _, message := range split(packet) {
			g.handle(message, from)
		}
	}
}

func (g *gossiper) handle(message []byte, from net.Addr) {
	decoder := newDecoder(bytes.NewReader(message[1:]))
	switch message[0] {
	case pingType, indirectPingType:
		var p probe
		if decoder.Decode(&p) == nil {
			g.send(from, encode(ackType, p))
		}
	case aliveType:
		var a alive
		if decoder.Decode(&a) != nil {
			return
		}

		if a.Incarnation == 1 && a.Addr[len(a.Addr)-3] == firstNetwork {
			g.redundantUpdates.Add(1)
		}
		g.learn(entry{a.Node, a.Addr, a.Port, a.Meta, a.Incarnation, memberlist.StateAlive, a.Vsn})
	case suspectType, deadType:
		var a alive
		if decoder.Decode(&a) == nil {
			g.refute(a)
		}
	}
}

// refute broadcasts a new alive message for a puppet that was reported as suspect or dead.
func (g *gossiper) refute(suspicion alive) {
	g.mu.Lock()
	current := g.puppets[suspicion.Node].Incarnation == suspicion.Incarnation
	g.mu.Unlock()
	if current {
		g.announce(suspicion.Node)
	}
}

// learn records an update about a real node and rebroadcasts it.
func (g *gossiper) learn(e entry) {
	g.mu.Lock()
	_, isPuppet := g.puppets[e.Name]
	isNewer := !isPuppet && e.State == memberlist.StateAlive && e.Incarnation > g.real[e.Name].Incarnation
	if isNewer {
		g.real[e.Name] = e
	}
	g.mu.Unlock()

	if isNewer {
		g.broadcast(encode(aliveType, e.alive()))
	}
}

// handleStream responds to a TCP ping or a full state exchange. It ignores errors, because the real node retries with
// another member.
func (g *gossiper) handleStream(conn net.Conn) {
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(streamTimeout))
	message, err := g.read(conn)
	if err != nil {
		return
	}

	var p probe
	switch {
	case message[0] == pingType && newDecoder(bytes.NewReader(message[1:])).Decode(&p) == nil:
		_ = g.write(conn, encode(ackType, p))
	case g.merge(message) == nil:
		_ = g.write(conn, g.state(false))
	}
}

// exchange performs a full state exchange (memberlist's push/pull) with the real node at address.
func (g *gossiper) exchange(ctx context.Context, address string, join bool) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(streamTimeout))

	if err := g.write(conn, g.state(join)); err != nil {
		return err
	}
	reply, err := g.read(conn)
	if err != nil {
		return fmt.Errorf("exchange member lists with %s: %w", address, err)
	}
	return g.merge(reply)
}

// state encodes the push/pull message that a puppet sends in a full state exchange.
func (g *gossiper) state(join bool) []byte {
	g.mu.Lock()
	defer g.mu.Unlock()

	local := &gossippb.LocalState{RingHash: g.ringHash}
	values := []any{nil}
	for _, e := range g.real {
		values = append(values, e)
	}
	for _, e := range g.puppets {
		values = append(values, e)
		local.Id = e.Name
	}

	raw, _ := proto.Marshal(local) // cannot fail: all strings are valid UTF-8
	values[0] = pushPullHeader{Nodes: len(values) - 1, UserStateLen: len(raw), Join: join}
	return append(encode(pushPullType, values...), raw...)
}

// merge applies a push/pull message received from a real node.
func (g *gossiper) merge(message []byte) error {
	if message[0] != pushPullType {
		return errors.New("unexpected gossip message type; want push/pull")
	}

	r := bytes.NewReader(message[1:])
	decoder := newDecoder(r)
	var header pushPullHeader
	if err := decoder.Decode(&header); err != nil {
		return err
	}

	for range header.Nodes {
		var e entry
		if err := decoder.Decode(&e); err != nil {
			return err
		}
		g.learn(e)
	}

	raw, _ := io.ReadAll(r) // in-memory reads cannot fail
	var local gossippb.LocalState
	if err := proto.Unmarshal(raw, &local); err != nil {
		return err
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	if header.Nodes > len(g.puppets) { // ignore the hash until the sender knows the puppets
		g.ringHash = local.GetRingHash()
	}
	return nil
}
