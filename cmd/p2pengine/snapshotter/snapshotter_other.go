//go:build !linux

package snapshotter

import (
	"context"
	"errors"
	"log/slog"
)

var errNeedsLinux = errors.New("fast start needs Linux")

// Snapshotter is a stub for platforms other than Linux.
type Snapshotter struct{}

// Open returns an error, because fast start requires Linux.
func Open(context.Context, Config, Node, *slog.Logger) (*Snapshotter, error) {
	return nil, errNeedsLinux
}

// Run always returns an error on this platform.
func (*Snapshotter) Run(context.Context) error { return errNeedsLinux }

// MountError always returns an error on this platform.
func (*Snapshotter) MountError() error { return errNeedsLinux }

// Purge always returns an error on this platform.
func Purge(context.Context, Config) error { return errNeedsLinux }
