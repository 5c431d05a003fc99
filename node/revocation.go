package node

import (
	"bytes"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"

	"github.com/pullonce/pullonce/internal/farm/trust"
)

// lastRevocationFile in the data directory has the epoch of the last revocation after which the node has discarded its partial blobs.
// The number of revocations follows, because with trust.mode files a new revocation can have a lower epoch.
const lastRevocationFile = "last-revocation"

// cleanUpAfterRevocation deletes the partial blobs, once after each revocation in s. The revoked node may have left false
// piece lists, also by way of honest nodes. It also resets the bandwidth limiters, which the revoked node may have overdrawn.
// It logs errors; the next call then tries again.
func (t *farmTrust) cleanUpAfterRevocation(s trust.State) {
	epoch := s.LastRevocation()
	if epoch == 0 {
		return
	}
	name, text := filepath.Join(t.dir, lastRevocationFile), fmt.Appendf(nil, "%d %d\n", epoch, len(s.Revoked)+len(s.Readmitted))
	if done, err := os.ReadFile(name); err == nil && bytes.Equal(done, text) {
		return
	}
	t.network.Upload.Forgive()
	t.network.Download.Forgive()
	err := t.store.DiscardPartials()
	if err == nil {
		err = renameio.WriteFile(name, text, 0o644)
	}
	if err != nil {
		t.log.Error("partial blobs not discarded after a revocation", slog.Any("error", err))
	}
}
