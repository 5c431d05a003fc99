package engineconfig

import (
	"context"
	"fmt"
	"os"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

const (
	reservationUnit = "/usr/lib/systemd/system/p2pd-ports.service"
	// reservationMarker must exist for reservationUnit to start (ADR 24).
	reservationMarker = "/var/lib/p2pd-ports.enabled"
)

// HasNeverReserved reports whether the port reservation service is installed, is not masked, and has never been
// enabled.
func HasNeverReserved() bool {
	mask, _ := os.Readlink("/etc/systemd/system/p2pd-ports.service")
	return filestat.Exists(reservationUnit) && !filestat.Exists(reservationMarker) && mask != os.DevNull
}

// ReservePorts prevents other users from binding the registry's ports, now and after each boot.
func ReservePorts(ctx context.Context) error {
	if err := os.WriteFile(reservationMarker, nil, 0o644); err != nil {
		return fmt.Errorf("reserve the registry's ports: %w", err)
	}
	// Ignore errors, because systemd is not running during a machine image build.
	_, _ = output(ctx, "systemctl", "start", "p2pd-ports.service")
	return nil
}
