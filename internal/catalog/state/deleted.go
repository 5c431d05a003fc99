package state

import (
	"context"
	"encoding/json"
	"iter"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// DeletedKeys is the key prefix for deleted manifests and blobs (ADR 59). Each value is a JSON object that includes the
// fields of DeletedParts. Package hosted defines the other fields and the rest of the key.
const DeletedKeys = "deleted/"

// DeletedParts lists the content that a deleted manifest references.
type DeletedParts struct {
	Parts []DeletedPart `json:"parts"`
	// Freed means that the data is no longer kept, so servers may remove it from their disks.
	Freed bool `json:"freed,omitempty"`
}

// A DeletedPart is an entry in DeletedParts.
type DeletedPart struct {
	Digest oci.Digest `json:"digest"`
	Kind   PartKind   `json:"kind"`
	Size   int64      `json:"size,omitempty"` // in bytes; only for PartStored
}

// A PartKind describes how a DeletedPart is preserved.
type PartKind string

// The kinds of parts.
const (
	PartStored PartKind = "stored" // a blob, or the deleted manifest itself, that the servers keep
	PartChild  PartKind = "child"  // a manifest that is in the repository, or has its own setting
	PartAbsent PartKind = "absent" // content that the repository did not have
)

// countKept adjusts s.kept for a setting that is being added or removed. It ignores invalid values.
func (s *state) countKept(key string, value []byte, by int) {
	var deleted DeletedParts
	if !strings.HasPrefix(key, DeletedKeys) || json.Unmarshal(value, &deleted) != nil || deleted.Freed {
		return
	}

	for _, part := range deleted.Parts {
		if part.Kind != PartStored || part.Digest.IsZero() {
			continue
		}

		old, _ := s.kept.get(refCountItem{digest: part.Digest})
		if item := (refCountItem{part.Digest, old.count + by}); item.count > 0 {
			s.kept.put(item)
		} else {
			s.kept.remove(item)
		}
	}
}

// Keeps reports whether the blob or manifest d is kept so that a deletion can be undone. Unlike Holds, it does not
// permit any access to d.
func (v View) Keeps(d oci.Digest) bool {
	_, ok := v.s.kept.get(refCountItem{digest: d})
	return ok
}

// Retains reports whether the servers must store d, because Holds or Keeps is true.
func (v View) Retains(d oci.Digest) bool { return v.Holds(d) || v.Keeps(d) }

// Kept yields the digests for which Keeps is true and Holds is false, in sorted order.
func (v View) Kept() iter.Seq[oci.Digest] {
	return func(yield func(oci.Digest) bool) {
		for k := range v.s.kept.all() {
			if !v.Holds(k.digest) && !yield(k.digest) {
				return
			}
		}
	}
}

// Usage returns the results of View.Holds and View.Keeps for d.
func (query Reader) Usage(ctx context.Context, d oci.Digest, stale bool) (isHeld, isKept bool, _ error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_HOLDS, Digest: d.String()}, stale)
	return res.GetFound(), res.GetKept(), err
}
