package node

import (
	"cmp"
	"context"
	"log/slog"
	"sync/atomic"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// A hostNamer is a log handler that replaces member IDs with member names.
type hostNamer struct {
	slog.Handler
	// names maps member IDs to names. The handler cannot query gossip directly, because gossip logs while holding its
	// lock.
	names *atomic.Pointer[map[string]string]
}

func newHostNamer(next slog.Handler) hostNamer {
	h := hostNamer{next, new(atomic.Pointer[map[string]string])}
	h.setMembers(nil)
	return h
}

func (h hostNamer) setMembers(members []member.Member) {
	names := make(map[string]string, len(members))
	for _, m := range members {
		names[m.ID] = m.Label()
	}
	h.names.Store(&names)
}

// Handle implements slog.Handler. It replaces member IDs in all string attributes except "id".
func (h hostNamer) Handle(ctx context.Context, r slog.Record) error {
	names := *h.names.Load()
	named := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for a := range r.Attrs {
		if a.Value.Kind() == slog.KindString && a.Key != "id" {
			a.Value = slog.StringValue(cmp.Or(names[a.Value.String()], a.Value.String()))
		}
		named.AddAttrs(a)
	}
	return h.Handler.Handle(ctx, named)
}

// WithAttrs implements slog.Handler.
func (h hostNamer) WithAttrs(attrs []slog.Attr) slog.Handler {
	return hostNamer{h.Handler.WithAttrs(attrs), h.names}
}
