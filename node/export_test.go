package node

import (
	"context"
	"log/slog"
)

// OpenCache is like Open, but omits the catalog, the features that depend on it, and the admin API.
func OpenCache(ctx context.Context, cfg Config, log *slog.Logger) (*Node, error) {
	return open(ctx, cfg, log, (*Node).openServers)
}
