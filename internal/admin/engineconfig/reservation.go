package engineconfig

import (
	"context"
	"fmt"
	"os"
)

const (
	reservationUnit = "/usr/lib/systemd/system/p2pd-ports.service"
	// reservationMarker is the condition of that unit (ADR 24).
	reservationMarker = "/var/lib/p2pd-ports.enabled"
)

// ReservesPorts reports whether the package reserves the registry's ports at each boot.
func ReservesPorts() bool {
	_, err := os.Stat(reservationMarker)
	return err == nil
}

// ReservePorts keeps other users off the registry's ports, now and at each boot. It does nothing without the package.
func ReservePorts(ctx context.Context) error {
	_, err := os.Stat(reservationUnit)
	if isInstalled := err == nil; !isInstalled || ReservesPorts() {
		return nil
	}
	if err := os.WriteFile(reservationMarker, nil, 0o644); err != nil {
		return fmt.Errorf("reserve the registry's ports: %w", err)
	}
	// The unit may be masked, and systemd does not run while a machine image is built.
	_, _ = output(ctx, "systemctl", "start", "p2pd-ports.service")
	return nil
}
