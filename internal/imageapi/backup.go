package imageapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// The files that a backup has in addition to those of an OCI image layout.
const (
	BackupCatalogFile = "catalog.backup" // as written by p2pctl catalog backup
	BackupRecordFile  = "backup.json"    // a BackupRecord
)

// A BackupRequest describes the directory to which a client adds a backup.
type BackupRequest struct {
	// Have holds the sizes of the directory's blobs, which the node does not send again.
	Have map[oci.Digest]int64 `json:"have,omitempty"`
	// Lineage is that of the directory's latest backup. The node rejects the request if its own catalog is unrelated.
	Lineage []string `json:"lineage,omitempty"`
}

// A BackupSummary describes a backup to the operator.
type BackupSummary struct {
	Time   time.Time `json:"time"`   // when the catalog was read
	Images int       `json:"images"` // complete images, including signatures and other referrers
	// Blocked lists the images that were skipped, in whole or in part, because they are blocked.
	Blocked []oci.Image `json:"blocked,omitempty"`
	// Missing lists the images that the backup lacks because the farm could not supply them.
	Missing []MissingImage `json:"missing,omitempty"`
}

// A MissingImage is an image that could not be read.
type MissingImage struct {
	Name  oci.Image `json:"name"`
	Error string    `json:"error"`
}

// A BackupRecord lists everything that belongs to one backup.
type BackupRecord struct {
	BackupSummary
	// Lineage holds the IDs of the catalog and of the catalogs that it replaced. It is empty if the catalog has no user
	// data.
	Lineage []string     `json:"lineage"`
	Catalog oci.Digest   `json:"catalog"` // of BackupCatalogFile
	Blobs   []oci.Digest `json:"blobs"`   // including manifests
	// Index is the digest of the index.json that was written with the backup.
	Index oci.Digest `json:"index,omitzero"`
}

// Repaired describes the state of the farm's images after their files have been restored from a backup.
type Repaired struct {
	// Images is the number of the farm's images that the backup contains in full.
	Images int `json:"images"`
	// Lost lists the images that neither the backup nor a running server has in full, unless they are blocked.
	Lost []oci.Image `json:"lost,omitempty"`
	// Blocked lists the blocked images that are lost in this way.
	Blocked []oci.Image `json:"blocked,omitempty"`
	// Damaged lists the files in the backup that do not match their digests.
	Damaged []string `json:"damaged,omitempty"`
}
