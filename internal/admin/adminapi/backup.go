package adminapi

import (
	"errors"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
)

// ErrNotReady means that a backup or restore has changed nothing, and may succeed if it is repeated shortly.
var ErrNotReady = errors.New("the farm is not ready")

// CodeNotReady is the Error.Code for ErrNotReady.
const CodeNotReady = "not_ready"

// Backup describes the farm's backups, as a server sees them.
type Backup struct {
	Last time.Time `json:"last,omitzero"` // the last successful p2pctl backup, on any server
	// Overdue reports whether backup.max_age has passed since Last. Before the first backup, the time counts from the
	// start of a server that has a backup.dir.
	Overdue bool `json:"overdue,omitempty"`
	// Needed reports whether the farm has hosted or imported images, but has never been backed up.
	Needed bool `json:"needed,omitempty"`
}

// Recovery describes the result of restoring a backup directory.
type Recovery struct {
	Document
	// Catalog describes the restored catalog. It is nil if the farm already had a catalog with user data.
	Catalog *RestoreReport `json:"catalog,omitempty"`
	// Unrelated reports whether the farm has kept a catalog that shares no history with the backup.
	Unrelated bool `json:"unrelated,omitempty"`
	imageapi.Repaired
}
