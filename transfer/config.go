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

	Outstanding int   // initial limit on concurrent piece requests per blob; may grow. Default: 8
	UploadSlots int   // initial limit on concurrent piece uploads per blob; may grow. Default: 8
	Budget      int64 // limit on incoming bytes in flight, across all blobs. Default: 64 MiB
	InlineMax   int64 // size in bytes of the largest blob sent inline in a Register reply. Default: 256 KiB

	// UpstreamConnections is the number of ranges of a blob to download concurrently when one connection does not
	// saturate the network link. Default: 4.
	UpstreamConnections int
}

// Default returns the default settings. Self is empty.
func Default() Config {
	return Config{Outstanding: 8, UploadSlots: 8, Budget: 64 << 20, InlineMax: 256 << 10, UpstreamConnections: 4}
}

// Validate returns an error listing all invalid settings, or nil. Self must have an ID and an address, and all numbers
// must be positive.
func (c Config) Validate() error {
	var errs []error
	if c.Self.ID == "" || c.Self.PeerAddr == "" {
		errs = append(errs, errors.New("transfer: node id and address are required"))
	}

	for name, n := range map[string]int64{
		"Outstanding":         int64(c.Outstanding),
		"UploadSlots":         int64(c.UploadSlots),
		"Budget":              c.Budget,
		"InlineMax":           c.InlineMax,
		"UpstreamConnections": int64(c.UpstreamConnections),
	} {
		if n <= 0 {
			errs = append(errs, fmt.Errorf("transfer: %s is %d, but must be positive", name, n))
		}
	}

	return errors.Join(errs...)
}

// Deps holds the dependencies of a Manager.
type Deps struct {
	Store    *blobstore.Store
	Peers    *peers.Network
	Tracker  *tracker.Tracker
	Members  Members
	Upstream ingest.Upstream
	// Connections returns the maximum number of concurrent range requests per blob for a repository. It returns 0 if
	// the upstream does not support ranges, and a negative number if the upstream is not configured. If Connections is
	// nil, Config.UpstreamConnections is used.
	Connections func(oci.Repository) int
	// Hosted reports whether a repository is hosted by the farm and has no upstream. If Hosted is nil, no repository is
	// hosted.
	//
	// Get assumes that a hosted repository contains the requested blob, so callers must check the catalog first.
	Hosted      func(oci.Repository) bool
	Credentials tracker.Credentials // optional
	// SetImpaired, if non-nil, publishes this node's member.Member.Impaired flag.
	SetImpaired func(bool)
}

// Members provides the membership of the farm.
type Members interface {
	tracker.Members
	// Snapshot encodes this node's member list for a peer whose ring differs. Merge applies a peer's snapshot.
	Snapshot() []byte
	Merge(snapshot []byte)
}
