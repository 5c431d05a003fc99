package mirror

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Policy provides the pins, imports and blocks configured by operators.
type Policy interface {
	Pins
	Imports
	Blocks
}

// Pins tracks pinned tags. *rollout.Pins implements Pins, Blocks and Imports.
type Pins interface {
	// Pinned returns the digest at which a tag is pinned, or false if it is not pinned. It may block for up to two
	// seconds.
	Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool)
	// Keeps reports whether d is part of an image in repo that this node protects from eviction.
	Keeps(repo oci.Repository, d oci.Digest) bool
	// KeptDigest returns the digest that is kept warm for tag, and when it was set. Both are zero if no keep rule
	// applies, or if the rule took its digest from a pin.
	KeptDigest(repo oci.Repository, tag string) (d oci.Digest, since time.Time)
	// IsPinned reports whether d belongs to a pinned image in repo.
	IsPinned(repo oci.Repository, d oci.Digest) bool
	// IsPinnedAsPublic reports whether d belongs to an image in repo that was public when it was pinned.
	IsPinnedAsPublic(ctx context.Context, repo oci.Repository, d oci.Digest) (bool, error)
	// PullFailed records a failed pull of a manifest or blob.
	PullFailed(repo oci.Repository, d oci.Digest, err error)
}

// Blocks tracks the digests that operators have blocked.
type Blocks interface {
	// CheckBlocked returns an *auth.DeniedError with the operator's reason if d is blocked. It uses only local state.
	CheckBlocked(repo oci.Repository, d oci.Digest) error
	// AwaitPlan waits briefly for the current list of blocked digests if the node has just started or reconnected.
	AwaitPlan(ctx context.Context)
}

// Imports tracks which upstream repositories have images imported from archives (ADR 35).
type Imports interface {
	// HasImports reports whether repo has imported images. If mayBlock is true, it may block like Blocks.AwaitPlan.
	HasImports(ctx context.Context, repo oci.Repository, mayBlock bool) bool
}

type emptyPolicy struct{}

func (emptyPolicy) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	return oci.Digest{}, false
}

func (emptyPolicy) IsPinnedAsPublic(context.Context, oci.Repository, oci.Digest) (bool, error) {
	return false, nil
}

func (emptyPolicy) KeptDigest(oci.Repository, string) (oci.Digest, time.Time) {
	return oci.Digest{}, time.Time{}
}
func (emptyPolicy) Keeps(oci.Repository, oci.Digest) bool                 { return false }
func (emptyPolicy) IsPinned(oci.Repository, oci.Digest) bool              { return false }
func (emptyPolicy) PullFailed(oci.Repository, oci.Digest, error)          {}
func (emptyPolicy) CheckBlocked(oci.Repository, oci.Digest) error         { return nil }
func (emptyPolicy) AwaitPlan(context.Context)                             {}
func (emptyPolicy) HasImports(context.Context, oci.Repository, bool) bool { return false }

// CheckBlocked returns an *auth.DeniedError if d is blocked. The Mirror's methods differ in whether and when they call
// it, so it is not a general hook for access rules:
//
//   - Blob, StatBlob and BlobLocation check the blob's digest before fetching anything. So do the Allow, Manifest,
//     Fetch and WriteBlob methods of Images. FetchForPeer checks only if the blob is not stored yet.
//   - Manifest checks after fetching, so the upstream may receive a request for a blocked manifest. For a tag, it
//     checks the digest that the tag resolves to.
//   - Allow checks only a manifest or blob that is requested by digest. It runs only for upstream repositories, and
//     never for a request with a grant (auth.Caller.Granted). Such a request is subject only to the checks above.
//   - Background work checks a layer before prefetching it, and a manifest before reporting its pull to the upstream.
//
// The Mirror checks nothing else. In particular, Tags, Referrers, Document, UnpackedLayer, StoreUnpackedLayer,
// Images.Size and Images.HeldManifest ignore blocks, as does the transfer of pieces between nodes. Package faststart
// therefore checks the image's digest itself before it sends an unpacked layer, also for a request with a grant.
func (m *Mirror) CheckBlocked(repo oci.Repository, d oci.Digest) error {
	return m.policy.CheckBlocked(repo, d)
}

// reportFailure reports a failed pull of d to the policy. It does nothing if err is nil or was caused by the client.
func (m *Mirror) reportFailure(ctx context.Context, repo oci.Repository, d oci.Digest, err error) {
	if err == nil {
		return
	}

	_, connectionFailed := errors.AsType[*net.OpError](err)
	clientLost := connectionFailed && !isOutage(err)
	clientLeft := errors.Is(context.Cause(ctx), context.Canceled)
	if clientLost || clientLeft {
		return
	}

	if name, isImport := oci.ImportedAt(repo.Path); isImport && m.cfg.IsHosted(repo) {
		repo = name // pins use the image's original upstream name
	}
	m.policy.PullFailed(repo, d, err)
}
