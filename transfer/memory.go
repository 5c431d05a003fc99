package transfer

import (
	"context"
	"fmt"
	"io"
	"time"

	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/piece"
	"github.com/pullonce/pullonce/transfer/swarm"
)

// A node that cannot store a blob keeps a window of its pieces in memory. The window follows the clients of this node and its
// neighbours, so that all get a piece before it is dropped. A neighbour that is too slow for that, or that comes later, reads
// what it has missed from the upstream, as it would without this node.

// A memoryState knows which pieces have left the memory, here and on the neighbours, and which ones must stay. The exchange's
// lock guards it.
type memoryState struct {
	list       *piece.List
	content    *content
	fetcher    *swarm.Fetcher
	neighbours map[swarm.Peer]*neighbour

	dropped  *piece.Bitmap // pieces that this node has had and does not have any more
	missed   *piece.Bitmap // pieces that a neighbour does not have any more
	toldNext int           // the first missing piece of this node, as neighbours were told
	delay    delay
}

// newMemoryState returns the state of an exchange with these parts. No piece has left the memory yet.
func newMemoryState(list *piece.List, c *content, f *swarm.Fetcher, neighbours map[swarm.Peer]*neighbour) memoryState {
	return memoryState{
		list: list, content: c, fetcher: f, neighbours: neighbours,
		dropped: piece.NewBitmap(list.Count()), missed: piece.NewBitmap(list.Count()),
	}
}

// canSend reports whether piece i is here.
func (m *memoryState) canSend(i int) bool { return m.fetcher.Has(i) && !m.dropped.Has(i) }

// droppedPieces returns the numbers of the pieces that are no longer here.
func (m *memoryState) droppedPieces() (all []uint32) {
	for i := m.dropped.Next(0); i >= 0; i = m.dropped.Next(i + 1) {
		all = append(all, uint32(i))
	}
	return all
}

// offered returns the pieces that other nodes can get from here.
func (m *memoryState) offered() *piece.Bitmap {
	have := m.fetcher.Bitmap()
	for i := m.dropped.Next(0); i >= 0; i = m.dropped.Next(i + 1) {
		have.Clear(i)
	}
	return have
}

// isGone reports whether piece i can no longer come from the swarm. That is so when no neighbour has it, and either a
// neighbour has dropped it or this node has already received it into memory. isGone does not check whether the piece is still
// here; see canSend.
func (m *memoryState) isGone(i int) bool {
	if i >= m.list.Known() || m.fetcher.Held(i) {
		return false
	}
	for _, n := range m.neighbours {
		if n.standby != nil && n.standby.Has(i) {
			return false
		}
	}
	passedThrough := m.content.isInMemory() && m.fetcher.Has(i)
	return passedThrough || m.missed.Has(i)
}

// neededByNeighbours returns the first piece that a neighbour needs from this node, or -1 when none does. It ignores neighbours
// that have missed a piece already, and those that are too slow.
func (m *memoryState) neededByNeighbours() int {
	first := -1
	for _, n := range m.neighbours {
		if !m.waitsFor(n) {
			continue
		}
		if first < 0 || n.next < first {
			first = n.next
		}
	}
	return first
}

// waitsFor reports whether pieces stay in memory until a neighbour has them. A neighbour that was too slow counts again once it
// has everything that is here.
func (m *memoryState) waitsFor(n *neighbour) bool {
	missing := m.fetcher.Missing()
	if n.next >= missing {
		n.late = false
	}
	if len(n.exchanges) == 0 || n.late || n.next >= m.list.Count() {
		return false
	}
	return n.next >= missing || m.canSend(n.next)
}

// leaveSlowest stops keeping pieces for the slowest neighbours.
func (m *memoryState) leaveSlowest() {
	first := m.neededByNeighbours()
	for _, n := range m.neighbours {
		if m.waitsFor(n) && n.next == first {
			n.late = true
		}
	}
}

// isAwaited reports whether a client of this node, or a neighbour, has all pieces before next and waits for more. awaited are
// the pieces that clients of this node wait for.
func (m *memoryState) isAwaited(next int, awaited []int) bool {
	for _, i := range awaited {
		if i >= next {
			return true
		}
	}
	for _, n := range m.neighbours {
		if len(n.exchanges) > 0 && n.next >= next && n.next < m.list.Count() {
			return true
		}
	}
	return false
}

// noteKept records which pieces are in memory now: those in have. It returns those that have left it since the last call. A
// missing piece between from and to is needed again: it is requested when a neighbour has it.
func (m *memoryState) noteKept(have *piece.Bitmap, from, to int) (dropped []uint32) {
	for i := have.NextClear(0); i >= 0; i = have.NextClear(i + 1) {
		switch {
		case !m.fetcher.Has(i):
		case i >= from && i < to && m.fetcher.Held(i):
			m.fetcher.Drop(i)
			m.dropped.Clear(i)
		case m.dropped.Set(i):
			dropped = append(dropped, uint32(i))
		}
	}
	return dropped
}

// noteHaves records what the neighbour n says about pieces that it has dropped, and about the first one that it
// lacks.
func (m *memoryState) noteHaves(n *neighbour, h *transferpb.Haves) {
	n.inMemory, n.next = h.GetInMemory(), max(0, int(h.GetNext()))
	for _, p := range h.GetDropped() {
		if i := int64(p); i < int64(m.list.Count()) {
			m.missed.Set(int(i))
			m.fetcher.Dropped(n.handle, int(i))
			if n.standby != nil {
				n.standby.Clear(int(i))
			}
		}
	}
}

// offered returns the pieces that other nodes can get from here.
func (x *exchange) offered() *piece.Bitmap {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.memory.offered()
}

// followWindow moves the window of a blob in memory, limits the requests to it, and tells the neighbours which pieces have
// left it. It also tells readers that wait for a piece when no node has the piece any more. It stops keeping pieces for
// neighbours that delay the others for too long. The caller holds mu.
func (x *exchange) followWindow(now time.Duration) {
	_, data := x.content.get()
	if data.partial == nil {
		return
	}
	m := &x.memory
	awaited := data.partial.Awaited()
	for _, i := range awaited {
		if m.isGone(i) {
			data.partial.GiveUp(i)
		}
	}
	if !x.content.isInMemory() {
		return
	}
	data.partial.SetPeers(m.neededByNeighbours())
	from, to := data.partial.Window()
	next := x.fetcher.Missing()
	othersWait := next >= to && m.isAwaited(next, awaited)
	if m.delay.isTooLong(now, x.cfg.MaxDelay, othersWait) {
		m.leaveSlowest()
		x.notify()
	}
	x.fetcher.SetWindow(from, to)
	if dropped := m.noteKept(data.partial.Bitmap(), from, to); len(dropped) > 0 {
		for p := range x.neighbours.byHandle {
			x.sendHaves(p, nil, dropped)
		}
	}
}

// delayShare is the part of the time for which slow neighbours may delay the others, besides Config.MaxDelay: one twentieth.
const delayShare = 20

// A delay measures how long slow neighbours have delayed the others.
type delay struct {
	start, last, spent time.Duration
}

// isTooLong reports whether a slow neighbour has delayed the other readers of a blob in memory for too long. isWaiting says that
// the readers wait now: the time since the last call is then added to the delay. Without isWaiting the result is false. The
// allowed delay is the duration most, plus 1/delayShare of the time since the first call. Call it at least once a second.
func (d *delay) isTooLong(now, most time.Duration, isWaiting bool) bool {
	if d.last == 0 {
		d.start, d.last = now, now
	}
	if isWaiting {
		d.spent += now - d.last
	}
	d.last = now
	return isWaiting && d.spent > most+(now-d.start)/delayShare
}

// readAlone reads bytes from the upstream for one client, from off on, because no node has the piece there any more. It stops
// at end, and before the next piece that comes from the swarm. It returns the offset after the last byte that w has got. Each
// piece is checked, and stored if there is space.
//
// x must be the exchange from which the client has got the earlier bytes: only its list proves them.
func (s *blobSwarm) readAlone(ctx context.Context, x *exchange, want Want, w io.Writer, off, end int64) (int64, error) {
	if s.e.isHosted(want.Repository) {
		return off, fmt.Errorf("byte %d of %s: %w", off, s.digest, errNobody)
	}
	size := x.list.PieceSize()
	from, wanted := int(off/size), int((end+size-1)/size)
	if from >= x.list.Known() { // only a later list can have reported this piece as gone
		return off, fmt.Errorf("byte %d of %s: %w", off, s.digest, errOtherList)
	}
	to := x.goneUntil(from, wanted)
	start, _ := x.list.Bounds(from)
	last, n := x.list.Bounds(to - 1)
	body, err := s.e.openUpstream(ctx, want.reader(), s.digest, start, last+n-start)
	if err != nil {
		return off, err
	}
	defer func() { _ = body.Close() }()
	if body.End != last+n {
		to = wanted // the upstream ignores ranges: for the next missed piece it would send the blob from its start again
	}
	u := newUpstreamReader(s)
	for i := from; i < min(to, x.list.Known()); i++ {
		buf, err := u.readOne(body, x.list, i)
		if err != nil {
			return off, err
		}
		u.counters.gonePieces.Add(1)
		at, _ := x.list.Bounds(i)
		err = s.keepAlone(x, i, *buf)
		if err == nil {
			var m int
			m, err = w.Write((*buf)[off-at : min(int64(len(*buf)), end-at)])
			off += int64(m)
		}
		u.recycleUpstream(buf)
		if err != nil {
			return off, err
		}
	}
	return off, nil
}

// goneUntil returns the first piece after from that is here, or that a node still has; at most to.
func (x *exchange) goneUntil(from, to int) int {
	x.mu.Lock()
	defer x.mu.Unlock()
	for i := from + 1; i < to; i++ {
		if !x.memory.isGone(i) || x.memory.canSend(i) {
			return i
		}
	}
	return to
}

// keepAlone checks piece i, which readAlone has read from the upstream, and tries to store it unless the blob is kept in memory.
// It returns an error only when the check fails. If the piece list came from another node or from the disk, the list may then be
// false, so keepAlone also ends the swarm.
func (s *blobSwarm) keepAlone(x *exchange, i int, data []byte) error {
	if err := x.list.Check(i, data); err != nil {
		if s.listSender() != "" || s.content.isRestored(x.list) {
			s.piecesDoNotLeadToDigest(x.list)
		}
		return err
	}
	if x.content.skipPiece(x.list, i) {
		x.skip(i)
		return nil
	}
	if x.content.writePiece(x.list, i, data) == nil {
		x.noteStored(i, selfHandle, false)
	}
	return nil
}

// skip notes that a client of this node has got piece i, which is not kept here.
func (x *exchange) skip(i int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.fetcher.Has(i) {
		x.memory.dropped.Set(i)
		x.fetcher.Skip(i)
		x.noteComplete()
	}
}
