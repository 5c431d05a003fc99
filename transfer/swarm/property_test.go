package swarm_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A model drives a Fetcher with random events and compares its behaviour with the expected state.
type model struct {
	t       *testing.T
	f       *swarm.Fetcher
	n       int
	known   int
	now     time.Duration
	have    map[swarm.Peer]*piece.Bitmap
	pending map[swarm.Request]bool
	blocked map[swarm.Peer]bool
	stored  *piece.Bitmap
}

func newModel(t *testing.T, n int) *model {
	return &model{
		t:       t,
		f:       swarm.NewFetcher(swarm.Default(n), nil, seeded(3)),
		n:       n,
		have:    map[swarm.Peer]*piece.Bitmap{},
		pending: map[swarm.Request]bool{},
		blocked: map[swarm.Peer]bool{},
		stored:  piece.NewBitmap(n),
	}
}

func key(p swarm.Peer, i int) swarm.Request { return swarm.Request{Peer: p, Piece: i} }

// step applies the event encoded by op and arg, and then checks the Fetcher's invariants.
func (m *model) step(op, arg byte) {
	p := swarm.Peer(arg % 7)
	i := int(arg) % m.n
	m.now += time.Duration(op/16) * ms

	switch op % 16 {
	case 0, 1:
		if !m.blocked[p] && m.have[p] == nil {
			b := piece.NewBitmap(m.n)
			for j := i; j < m.n; j += int(op/16) + 1 {
				b.Set(j)
			}
			m.have[p] = b
			m.f.AddPeer(p, swarm.PeerInfo{OtherZone: arg&1 == 0}, b)
		}
	case 2:
		m.f.RemovePeer(p)
		m.forget(p)
	case 3:
		if b := m.have[p]; b != nil {
			b.Set(i)
			m.f.Have(p, []uint32{uint32(i), 1 << 31})
		}
	case 4:
		m.known = max(m.known, i+1)
		m.f.SetKnown(i + 1)
	case 5:
		m.f.SetWanted(i, i+3)
	case 6:
		if m.f.Expect(i, m.now) && m.stored.Has(i) {
			m.t.Errorf("Expect(%d) = true for a stored piece; want false", i)
		}
	case 7:
		m.f.Unexpect(i)
	case 8:
		m.f.Stored(i, m.now)
		m.stored.Set(i)
	case 9:
		m.completeRequest(arg, func(r swarm.Request) { m.f.Busy(r.Peer, r.Piece, m.now, 0) })
	case 10:
		m.completeRequest(arg, func(r swarm.Request) { m.f.Failed(r.Peer, r.Piece, swarm.Broken, m.now) })
	case 11:
		m.completeRequest(arg, func(r swarm.Request) {
			m.f.Failed(r.Peer, r.Piece, swarm.Mismatch, m.now)
			m.blocked[r.Peer] = true
			m.forget(r.Peer)
		})
	case 12:
		m.f.Haves(m.now)
	default:
		m.completeRequest(arg, func(r swarm.Request) {
			m.f.Received(r.Peer, r.Piece, m.now)
			m.stored.Set(r.Piece)
		})
	}

	m.checkNext(int(arg % 12))
}

func (m *model) forget(p swarm.Peer) {
	delete(m.have, p)
	for r := range m.pending {
		if r.Peer == p {
			delete(m.pending, r)
		}
	}
}

// completeRequest removes the pending request selected by arg, if there is one, and passes it to the callback.
func (m *model) completeRequest(arg byte, do func(swarm.Request)) {
	for i := range m.n {
		for p := range swarm.Peer(7) {
			if r := key((p+swarm.Peer(arg))%7, (i+int(arg))%m.n); m.pending[r] {
				delete(m.pending, r)
				do(r)
				return
			}
		}
	}
}

func (m *model) checkNext(budget int) {
	requests := m.f.Next(m.now, budget)
	if len(requests) > budget {
		m.t.Errorf("Next() returned %d requests; want at most %d", len(requests), budget)
	}

	for _, r := range requests {
		k := key(r.Peer, r.Piece)
		switch {
		case m.blocked[r.Peer]:
			m.t.Errorf("request %v was sent to a blocked peer", r)
		case m.have[r.Peer] == nil || !m.have[r.Peer].Has(r.Piece):
			m.t.Errorf("request %v is for a piece that the peer does not have", r)
		case m.stored.Has(r.Piece):
			m.t.Errorf("request %v is for a piece that is already stored", r)
		case r.Piece >= m.known:
			m.t.Errorf("request %v is for a piece whose checksum is unknown", r)
		case m.pending[k]:
			m.t.Errorf("request %v duplicates a pending request", r)
		}
		m.pending[k] = true
	}
	for _, c := range m.f.Cancels() {
		delete(m.pending, key(c.Peer, c.Piece))
	}

	if got := m.f.Outstanding(); got > 8+m.n { // unrequested pieces may arrive in addition to requested pieces
		m.t.Errorf("Outstanding() = %d; want at most %d", got, 8+m.n)
	}
	if len(m.pending) > 24 {
		m.t.Errorf("%d requests are pending; want at most 24 (3 * Config.Outstanding)", len(m.pending))
	}
	if at, ok := m.f.NextWake(m.now); ok && at <= m.now && len(m.f.Haves(m.now)) == 0 {
		if at, ok = m.f.NextWake(m.now); ok && at <= m.now {
			m.t.Errorf("NextWake() = %v; want later than the current time %v", at, m.now)
		}
	}
	if m.f.Count() != m.stored.Count() {
		m.t.Errorf("Count() = %d; want %d", m.f.Count(), m.stored.Count())
	}
}

// finish adds a peer that has every piece and checks that the download then completes.
func (m *model) finish() {
	m.f.SetKnown(m.n)
	m.known = m.n
	m.have[99] = piece.FullBitmap(m.n)
	m.f.AddPeer(99, swarm.PeerInfo{}, m.have[99])

	for range 100_000 {
		if m.f.Complete() {
			return
		}

		m.now += 5 * ms
		for r := range m.pending {
			delete(m.pending, r)
			if r.Peer == 99 {
				m.f.Received(r.Peer, r.Piece, m.now)
				m.stored.Set(r.Piece)
			} else {
				m.f.Failed(r.Peer, r.Piece, swarm.Broken, m.now)
			}
		}
		m.checkNext(16)
	}

	m.t.Errorf("download did not complete: stored %d of %d pieces", m.f.Count(), m.n)
}

func FuzzFetcher(f *testing.F) {
	f.Add([]byte{0, 3, 4, 39, 0, 4, 13, 1, 14, 2, 9, 9, 250, 1, 11, 3})
	for seed := range uint64(20) {
		rng := seeded(seed)
		b := make([]byte, 600)
		for i := range b {
			b[i] = byte(rng.Uint32())
		}
		f.Add(b)
	}

	f.Fuzz(func(t *testing.T, events []byte) {
		m := newModel(t, 40)
		for i := 0; i+1 < len(events) && !t.Failed(); i += 2 {
			m.step(events[i], events[i+1])
		}
		if !t.Failed() {
			m.finish()
		}
	})
}
