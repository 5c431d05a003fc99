package gossip

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// An announcement is what a member says of itself over a connection that proves its ID.
type announcement struct {
	member   member.Member
	meta     []byte // the member's metadata, encoded
	uptime   time.Duration
	stopping bool // the member stops now
	ringHash uint64
	absent   []absentMember
}

const (
	// maxAbsent limits the absent members in one announcement.
	maxAbsent = 4096
	// maxAbsence limits the durations that other nodes report. It is longer than any hold-down.
	maxAbsence = 365 * 24 * time.Hour
)

// encodeAnnouncement returns this node's announcement, with at most maxAbsent of the absent members that are not blocked.
func (g *Gossip) encodeAnnouncement() []byte {
	a := &gossippb.Announcement{
		Id: g.cfg.ID, Meta: g.currentMeta(), GossipAddress: g.Self().GossipAddr, UptimeMs: uint64(g.uptime().Milliseconds()),
		Stopping: g.stopping.Load(), RingHash: g.ringHashes.get(),
	}
	for _, m := range g.table.absent(time.Now()) {
		if len(a.Absent) == maxAbsent {
			break
		}
		if g.isBlocked(m.member.ID) {
			continue
		}
		a.Absent = append(a.Absent, &gossippb.AbsentMember{
			Id: m.member.ID, GossipAddress: m.member.GossipAddr, Meta: m.meta,
			AbsentMs: uint64(max(m.absentFor, 0).Milliseconds()), Left: m.left,
		})
	}
	raw, err := proto.Marshal(a)
	if err != nil {
		return nil // all texts were checked before
	}
	return raw
}

// decodeAnnouncement decodes the announcement of the member id, or of any member when id is "". It skips invalid absent
// members. It fails when raw is invalid, is about another member or farm, or contains more than maxAbsent absent members.
func decodeAnnouncement(raw []byte, id, farm string) (announcement, error) {
	var a gossippb.Announcement
	if err := proto.Unmarshal(raw, &a); err != nil {
		return announcement{}, fmt.Errorf("invalid announcement: %w", err)
	}
	if id != "" && a.Id != id || len(a.Absent) > maxAbsent {
		return announcement{}, fmt.Errorf("announcement about %.64q with %d absent members", a.Id, len(a.Absent))
	}
	m, err := decodeOwnMeta(a.Id, a.GossipAddress, a.Meta, farm)
	if err != nil {
		return announcement{}, err
	}
	out := announcement{
		member: m, meta: a.Meta, stopping: a.Stopping, ringHash: a.RingHash,
		uptime: time.Duration(min(a.UptimeMs, uint64(maxAbsence.Milliseconds()))) * time.Millisecond,
	}
	for _, h := range a.Absent {
		m, err := decodeOwnMeta(h.Id, h.GossipAddress, h.Meta, farm)
		if err != nil || h.AbsentMs > uint64(maxAbsence.Milliseconds()) {
			continue
		}
		out.absent = append(out.absent, absentMember{m, h.Meta, time.Duration(h.AbsentMs) * time.Millisecond, h.Left})
	}
	return out, nil
}

// decodeOwnMeta decodes the metadata of a member of this node's farm. It fails when the metadata or the gossip address is
// invalid, and when the member belongs to another farm.
func decodeOwnMeta(id, gossipAddress string, meta []byte, farm string) (member.Member, error) {
	address, err := parseAddress(gossipAddress)
	if err != nil {
		return member.Member{}, err
	}
	m, itsFarm, err := decodeMeta(id, address, meta)
	if err == nil && itsFarm != farm {
		err = fmt.Errorf("node of farm %q; this is %q", itsFarm, farm)
	}
	return m, err
}

// Answer takes the announcement that another node has sent by Config.Ask, and returns this node's own one. caller is the
// other node's ID, as its certificate proves it, or "" in a farm without trust. Answer writes the announcement to the table,
// and ignores an invalid one. If a live member announces a new peer address, Answer only queues a check of that member.
func (g *Gossip) Answer(caller string, raw []byte) []byte {
	a, err := decodeAnnouncement(raw, caller, g.cfg.Farm)
	if err != nil {
		g.log.LogAttrs(context.Background(), slog.LevelDebug, "invalid announcement ignored", slog.String("member", caller), slog.Any("error", err))
		return g.encodeAnnouncement()
	}
	id := a.member.ID
	if known, ok := g.table.member(id); ok && id != g.cfg.ID && known.Alive() && known.PeerAddr != a.member.PeerAddr {
		// It has moved, or is a copy of a member that is still at the known address. ask tries the known address first.
		g.claims.add(id, a.member.PeerAddr)
	} else {
		g.learn(a)
	}
	return g.encodeAnnouncement()
}

// learn writes a member's announcement to the table, and the absent members that it reports if this node trusts it. It
// returns true when the member itself has changed. It ignores a blocked member, and marks a stopping member as absent. It
// records an announcement with this node's own ID as a copy of this node. In these three cases it returns false.
func (g *Gossip) learn(a announcement) (news bool) {
	id, now := a.member.ID, time.Now()
	if id == g.cfg.ID {
		g.noteCopy(a)
		return false
	}
	if g.isBlocked(id) {
		return false
	}
	if a.stopping {
		g.markGone(id)
		return false
	}
	news = g.table.update(a.member, a.meta, now)
	g.ObserveRingHash(id, a.ringHash)
	changed, blocked := news, g.isBlocked(id)
	if g.trusts(id) {
		for _, m := range a.absent {
			if !g.isBlocked(m.member.ID) && g.table.mergeAbsent(m, now) {
				changed, blocked = true, blocked || g.isBlocked(m.member.ID)
			}
		}
	}
	if blocked { // since the first check, too late for ApplyBlocklist
		g.table.removeIf(g.isBlocked)
	}
	if news {
		g.log.LogAttrs(context.Background(), slog.LevelInfo, "member changed", slog.String("member", id),
			slog.String("state", string(a.member.State)), slog.String("zone", a.member.Zone), slog.String("address", a.member.GossipAddr))
	}
	if changed {
		g.noteChange()
	}
	return news
}

// tellAll sends this node's announcement to all present members. It blocks until each has answered or failed to.
func (g *Gossip) tellAll(ctx context.Context) {
	var calls errgroup.Group
	calls.SetLimit(maxQuestions)
	for _, m := range g.Members() {
		if m.ID == g.cfg.ID || !m.Alive() {
			continue
		}
		calls.Go(func() error {
			if _, err := g.introduce(ctx, m.ID, m.PeerAddr); err != nil {
				g.log.LogAttrs(ctx, slog.LevelDebug, "member not told of a change", slog.String("member", m.ID), slog.Any("error", err))
			}
			return nil
		})
	}
	_ = calls.Wait() // none fails
}
