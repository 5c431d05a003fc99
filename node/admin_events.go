package node

import (
	"context"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
)

// Record implements adminserver.Events.
func (o adminBackend) Record(ctx context.Context, e audit.Event) { o.n.catalog.Record(ctx, e) }

// Events implements adminserver.Events.
func (o adminBackend) Events(ctx context.Context, q adminapi.EventQuery) (list adminapi.EventList, err error) {
	f := audit.Filter{User: q.User, Since: q.Since, Limit: q.Limit + 1}
	if q.Image != "" {
		if f.Image, f.ShortDigest, err = o.n.operator.ParseSelection(q.Image); err != nil {
			return list, err
		}
	}

	events, isStale, err := o.n.catalog.Events(ctx, f)
	list.Events = events[:min(len(events), q.Limit)]
	list.Truncated = len(events) > q.Limit
	list.Stale = isStale
	return list, o.adminError(err)
}
