package main

import (
	"context"
	"errors"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// A refreshMode is the value of p2pctl setup --refresh, which the package's systemd units run.
type refreshMode string

const (
	refreshAll  refreshMode = "all"  // the engines' files and the hosted name, every minute
	refreshName refreshMode = "name" // only the hosted name, at shutdown
	refreshBoot refreshMode = "boot" // like refreshName, but restores the name
)

// refresh updates the files that setup derived from other settings. It does nothing while a setup is running.
func (a *app) refresh(ctx context.Context, mode refreshMode) error {
	if mode != refreshAll && mode != refreshName && mode != refreshBoot {
		return usageError("--refresh must be %s, %s or %s", refreshAll, refreshName, refreshBoot)
	}

	unlock, isLocked, err := engineconfig.TryLock()
	defer unlock()
	if !isLocked {
		return err
	}

	changes, err := engineconfig.OtherClients().RefreshName(ctx, mode == refreshBoot)
	for _, e := range engineconfig.Engines() {
		if mode == refreshAll && e.Name != "crio" { // CRI-O shares Podman's files
			written, engineErr := e.Refresh(ctx)
			changes = append(changes, written...)
			err = errors.Join(err, engineErr)
		}
	}

	if len(changes) > 0 {
		a.inform("updated %s", strings.Join(changedFiles(changes), ", "))
	}
	return err
}
