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

// HasNeverReserved reports whether the package is installed, but neither a node nor setup has claimed the registry's
// ports yet. It is false if the operator has masked the reservation.
func HasNeverReserved() bool {
	mask, _ := os.Readlink("/etc/systemd/system/p2pd-ports.service")
	return exists(reservationUnit) && !exists(reservationMarker) && mask != os.DevNull
}

// ReservePorts keeps other users off the registry's ports, now and at each boot.
func ReservePorts(ctx context.Context) error {
	if err := os.WriteFile(reservationMarker, nil, 0o644); err != nil {
		return fmt.Errorf("reserve the registry's ports: %w", err)
	}
	// systemd does not run while a machine image is built.
	_, _ = output(ctx, "systemctl", "start", "p2pd-ports.service")
	return nil
}
