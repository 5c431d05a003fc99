package node

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// A hostNamer is a log handler that replaces member IDs with member names.
type hostNamer struct {
	slog.Handler
	// members is sorted by ID. The handler cannot query gossip directly, because gossip logs while holding its lock.
	members *atomic.Pointer[[]member.Member]
}

func newHostNamer(next slog.Handler) hostNamer {
	h := hostNamer{next, new(atomic.Pointer[[]member.Member])}
	h.setMembers(nil)
	return h
}

func (h hostNamer) setMembers(sortedByID []member.Member) { h.members.Store(&sortedByID) }

// nameOf returns the name of the member whose ID is value. It returns other values unchanged.
func (h hostNamer) nameOf(value string) string {
	members := *h.members.Load()
	i, found := slices.BinarySearchFunc(members, value, func(m member.Member, id string) int {
		return cmp.Compare(m.ID, id)
	})
	if !found {
		return value
	}
	return members[i].Label()
}

// Handle implements slog.Handler. It replaces member IDs in all string attributes except "id".
func (h hostNamer) Handle(ctx context.Context, r slog.Record) error {
	named := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for a := range r.Attrs {
		if a.Value.Kind() == slog.KindString && a.Key != "id" {
			a.Value = slog.StringValue(h.nameOf(a.Value.String()))
		}
		named.AddAttrs(a)
	}
	return h.Handler.Handle(ctx, named)
}

// WithAttrs implements slog.Handler.
func (h hostNamer) WithAttrs(attrs []slog.Attr) slog.Handler {
	return hostNamer{h.Handler.WithAttrs(attrs), h.members}
}
