package imageapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Cause identifies what deleted an image.
type Cause string

// The causes of a deletion.
const (
	ByRetention Cause = "retention"
	ByOperator  Cause = "operator" // p2pctl image rm
	ByClient    Cause = "client"   // a DELETE request
)

// A Deletion is a deleted tag, or a deleted image without a tag, that can be restored.
type Deletion struct {
	Name  oci.Image `json:"name"` // includes the digest
	Cause Cause     `json:"cause"`
	Time  time.Time `json:"time"`
	Until time.Time `json:"until"` // when the deletion becomes permanent, unless its space is needed earlier
	// Bytes is the size of the deleted manifests and their blobs. It is 0 if only the tag was deleted.
	Bytes int64 `json:"bytes"`
	// Missing indicates that no running server has some of the data, for example after a backup was restored.
	Missing bool `json:"missing,omitempty"`
}

// An Erasure is the result of Erase or EraseDeleted.
type Erasure struct {
	// Bytes is the disk space that the servers have freed, including all replicas.
	Bytes int64 `json:"bytes"`
	// Shared lists the erased image's manifests and blobs that remain, because other images need them.
	Shared []oci.Digest `json:"shared,omitempty"`
}

// A Doubt reports that retention may have removed tags by mistake. It contains no image names, which may be private.
type Doubt struct {
	Reason string `json:"reason"`
	// Likely indicates that the rule is probably misspelled, rather than unused or meant for a similar repository.
	Likely bool      `json:"likely,omitempty"`
	Tags   int       `json:"tags,omitempty"` // how many removed tags can be restored
	Until  time.Time `json:"until,omitzero"` // when the first of these removals becomes permanent
}
