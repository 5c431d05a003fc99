package transfer

import (
	"errors"
	"fmt"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Config holds the settings of a Manager.
type Config struct {
	Self member.Member // this node

	Outstanding int   // pieces that are requested at once for one blob, at least. Default: 8
	UploadSlots int   // pieces that are sent at once for one blob, at least. Default: 8
	Budget      int64 // bytes of pieces on their way to this node, over all blobs. Default: 64 MiB
	InlineMax   int64 // bytes of the largest blob that the owner sends in its first reply. Default: 256 KiB

	// UpstreamConnections is how many ranges of one blob are read at once when one connection does not saturate the
	// network link. Default: 4.
	UpstreamConnections int
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{Outstanding: 8, UploadSlots: 8, Budget: 64 << 20, InlineMax: 256 << 10, UpstreamConnections: 4}
}

// Validate returns one error with all invalid settings, or nil. Self needs an id and an address, and all numbers must
// be positive.
func (c Config) Validate() error {
	var errs []error
	if c.Self.ID == "" || c.Self.PeerAddr == "" {
		errs = append(errs, errors.New("transfer: node id and address are required"))
	}
	for name, n := range map[string]int64{
		"Outstanding": int64(c.Outstanding), "UploadSlots": int64(c.UploadSlots), "Budget": c.Budget,
		"InlineMax": c.InlineMax, "UpstreamConnections": int64(c.UpstreamConnections),
	} {
		if n <= 0 {
			errs = append(errs, fmt.Errorf("transfer: %s is %d, but must be positive", name, n))
		}
	}
	return errors.Join(errs...)
}

// Parts are the dependencies of a Manager.
type Parts struct {
	Store    *blobstore.Store
	Peers    *peers.Network
	Tracker  *tracker.Tracker
	Members  Members
	Upstream ingest.Upstream
	// Connections returns how many ranges of one blob of a repository may be read at once. 0 means that its upstream
	// does not support ranges, and a negative result that its upstream is not configured. Nil means
	// Config.UpstreamConnections for all.
	Connections func(oci.Repository) int
	// Hosted reports whether a repository belongs to the farm itself and has no upstream. The caller has checked that
	// the blob exists in it. Nil means that there are none.
	Hosted      func(oci.Repository) bool
	Credentials tracker.Credentials // nil means that there are none
	// SetImpaired announces member.Member.Impaired of this node. It may be nil.
	SetImpaired func(bool)
}

// Members provides the membership of the farm.
type Members interface {
	tracker.Members
	// Snapshot returns what this node knows of the members, for a node with another ring. Merge adds the snapshot of
	// another node.
	Snapshot() []byte
	Merge(snapshot []byte)
}
