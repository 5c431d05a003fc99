package transfer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/ingest"
	"github.com/pullonce/pullonce/transfer/search"
	"github.com/pullonce/pullonce/transfer/tracker"
)

var errNoEgress = oci.FarmError("no node with access to the upstream can be reached")

// fetch blocks until every piece has been received and verified. It runs a search that chooses between another node's
// swarm (fetchFrom) and the upstream (fetchLocally). If the upstream request fails, fetch retries with the repository
// and credentials of the next client that requested the blob.
func (s *blobSwarm) fetch(ctx context.Context) error {
	if s.local.isUnconfirmed() && s.blocklist.refuted.Has(s.digest) { // the list on disk is probably corrupt too
		s.local.rejectCorruptList(s.local.current().List)
		return s.life.failure()
	}

	var localErr error // needs no lock, because RunSearch waits for Local to return
	request := search.Request{
		Remote:   s.fetchFrom,
		Progress: s.local.pieceCount,
		Delays:   s.delays,
		Local: func(ctx context.Context, a search.Attempt) error {
			localErr = s.fetchLocally(ctx, a)
			return localErr
		},
		// If the upstream returns a server error to this node or keeps limiting its rate, retry through the successor.
		// This one retry serves all registered nodes.
		SecondTry: func(err error, isLocal bool) bool {
			return isLocal && (errors.Is(err, oci.ErrServerStatus) || isRateLimit(err))
		},
	}

	localOnly := false
	for !s.local.isWhole() {
		request.Excluded = s.blocklist.nodesFor(s.digest)
		request.Hosted = s.demand.IsHosted()
		request.Impaired = s.isTooSlow.Load()
		request.Owner = s.thisNode
		if !localOnly {
			request.Owner = s.preferHolder(ctx, s.ownerOf(ctx, s.digest, s.demand.Access(), request.Impaired))
		}

		localErr = nil
		err := s.tracker.RunSearch(ctx, request)
		if s.local.isWhole() {
			break
		}

		if errors.Is(err, errSlowLink) { // search again, with this node as the last choice
			continue
		}
		if !s.demand.nextAccess(err) {
			return err
		}

		// If this node received a 403 and the next attempt uses a registered peer's token, make that attempt on this
		// node only. Each peer already fails over by itself, so contacting other nodes for every peer would cause a
		// request storm.
		localOnly = errors.Is(localErr, oci.ErrDenied) && s.demand.Access().Node != ""
	}
	return nil
}

// preferHolder wraps a search.Request.Owner function. If a peer has failed over from the blob's owner, the result
// selects a holder, if there is one. Otherwise, that peer would wait for the owner a second time, until this node has
// also found it unresponsive.
func (s *blobSwarm) preferHolder(
	ctx context.Context, next func(*ring.View, []string) string,
) func(*ring.View, []string) string {
	owner := s.members.View().Owner(s.digest)
	if !s.blocklist.orphaned.Has(s.digest) || owner == s.cfg.Self.ID || slices.Contains(s.tracker.Lost(), owner) {
		return next
	}
	if s.tracker.FindHolder(ctx, s.digest, s.blocklist.nodesFor(s.digest), false) == "" {
		return next
	}

	return func(view *ring.View, without []string) string {
		holder := s.tracker.Holder(s.digest, s.cfg.Self.Zone, append(slices.Clip(without), s.cfg.Self.ID))
		if holder != "" && !s.isInOtherZone(holder) { // other zones are reached through a gateway (P11)
			return holder
		}
		return next(view, without)
	}
}

func isRateLimit(err error) bool {
	_, ok := errors.AsType[*oci.TooManyRequestsError](err)
	return ok
}

// thisNode implements search.Request.Owner for a local-only search.
func (r *resources) thisNode(*ring.View, []string) string { return r.cfg.Self.ID }

// ownerOf returns the search.Request.Owner function for a blob. If the blob's owner is in another zone, the function
// selects this zone's gateway, which fetches from the owner. If no peer can access the repository, it selects this
// node. isTooSlow indicates that this node is leaving the download to another, which must be in the same zone (P11).
func (r *resources) ownerOf(
	ctx context.Context, d oci.Digest, a ingest.Access, isTooSlow bool,
) func(*ring.View, []string) string {
	me := r.cfg.Self
	if _, err := r.pullToken(ctx, a); err != nil { // no other node can access the repository
		return r.thisNode
	}

	return func(view *ring.View, without []string) string {
		owner := view.OwnerWithout(d, without...)
		m, ok := view.Member(owner)
		// If this node has already failed to download from the upstream, contact the owner directly. The search now
		// skips this node, so it would pick another gateway, which would only redirect back here.
		upstreamFailedHere := slices.Contains(without, me.ID) && !r.store.Unwritable() && !isTooSlow
		if !ok || m.Zone == me.Zone || upstreamFailedHere {
			return owner
		}

		if gateway := view.ZoneOwner(d, me.Zone, without...); gateway != "" && gateway != me.ID {
			return gateway
		}
		return owner
	}
}

// fetchFrom implements search.Request.Remote. It registers with node m and fetches the blob from m's swarm. If an error
// may be specific to m, fetchFrom converts it so that the search tries another source.
func (s *blobSwarm) fetchFrom(ctx context.Context, m member.Member, without []string) error {
	// Skip m if it has reported that it cannot fetch the blob.
	if s.blocklist.unable.Has(blobNode{s.digest, m.ID}) {
		return search.ErrDeclined
	}

	token, tokenErr := s.pullToken(ctx, s.demand.Access())
	call := &parentRegistration{
		resources: s.resources,
		parent:    m,
		life:      s.life,
		demand:    s.demand,
		rootPath:  s.rootPath,
		local:     s.local,
		stored:    s.stored,
		opened:    s.registered,
		limited:   s.rateLimited.Load(),
		handsOver: s.isTooSlow.Load(),
	}
	err := call.register(ctx, without, token)
	if s.local.isWhole() {
		return nil
	}

	if errors.Is(err, oci.ErrUnauthorized) && token != "" {
		if renewed, err := s.pullToken(ctx, s.demand.Access()); err == nil && renewed != token {
			return fmt.Errorf("%w: the token has expired", search.ErrInterrupted)
		}
	}

	if isRepositoryError(err) && tokenErr != nil { // the upstream may accept this node's credentials
		return fmt.Errorf("%w: %v", search.ErrDeclined, err) //nolint:errorlint // it is not the upstream's response
	}
	if _, blamed := errors.AsType[*search.CorruptPeerDataError](err); oci.IsMismatch(err) && !blamed {
		return fmt.Errorf("%s reported: %w: %w",
			m.Label(), oci.ErrUnavailable, err) // another node may receive intact data
	}

	return err
}

// fetchLocally implements search.Request.Local. It makes this node the swarm's root, reuses the pieces that peers have,
// and downloads the rest from the upstream.
func (s *blobSwarm) fetchLocally(ctx context.Context, a search.Attempt) error {
	if a.Trial != nil {
		return s.runTrial(ctx, *a.Trial, a.Slow)
	}
	if err := s.store.CheckWritable(); err != nil {
		return s.local.checkDisk(err)
	}

	claim, err := s.tracker.Claim(ctx, tracker.ClaimRequest{
		Digest:    s.digest,
		HasPieces: s.local.current() != nil,
		Excluded:  a.Excluded,
		Final:     a.Final,
		QueryAll:  s.demand.IsHosted(),
		Avoid:     slices.Concat(s.blocklist.nodesFor(s.digest), a.Stalled),
	})
	if moved, ok := errors.AsType[*search.MovedError](err); ok {
		// The node has the blob or is fetching it, so any earlier report that it cannot fetch the blob is out of date.
		s.blocklist.unable.Remove(blobNode{s.digest, moved.Node})
	}
	if err != nil {
		return err
	}
	if !s.hasEgress() && !s.demand.IsHosted() && s.rootPath.parent() != "" { // only the parent can supply the blob
		claim.Release(false)
		return errNoEgress
	}
	if s.shouldLeaveDownload(ctx, a) {
		claim.Release(false)
		return errSlowLink
	}

	for _, id := range s.replacedNodes(a) {
		s.announceTakeOver(id, false)
	}

	if err := s.local.resumeFrom(claim.Partials); err != nil {
		claim.Release(false)
		return err
	}

	reader := s.newReader()
	if s.blocklist.limited.Has(s.digest) { // a second wait would delay the engines' fallback to the upstream
		reader.SkipRateLimitWait()
	}
	return s.readUpstream(ctx, claim, reader)
}

// shouldLeaveDownload reports whether another node should download the blob, because this node's link is slow. It
// returns true at most once, so that this node still downloads the blob if no other node can.
func (s *blobSwarm) shouldLeaveDownload(ctx context.Context, a search.Attempt) bool {
	hasChoice := a.Cause == nil && !s.demand.IsHosted() && s.rootPath.parent() == ""
	if !hasChoice || s.isTooSlow.Load() {
		return false
	}

	isSlow := s.ownLink.wasSlow()
	if s.demand.ManifestSize() >= minCheckedBlob {
		isSlow = s.hasSlowLink(ctx)
	}
	s.isTooSlow.Store(isSlow)
	return isSlow
}

// readUpstream downloads the pieces that no peer can supply, then releases claim. It returns a MovedError if another
// node takes over.
func (s *blobSwarm) readUpstream(ctx context.Context, claim *tracker.Claim, reader *ingest.Reader) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	s.readers <- &upstreamRead{reader, stop}
	s.fromUpstream.Store(true)
	err := reader.Run(ctx)
	s.rateLimited.Store(isRateLimit(err))
	if err != nil && !s.local.isWhole() {
		s.fromUpstream.Store(false)
	}
	if errors.Is(err, oci.ErrUnavailable) && !s.demand.IsHosted() { // log the details, which peers do not receive
		s.log.Warn("cannot download a blob from the upstream", slog.Any("error", err))
	}

	s.readers <- nil
	claim.Release(err == nil)
	return err
}

// An upstreamRead is a running ingest.Reader.
type upstreamRead struct {
	*ingest.Reader
	stop context.CancelCauseFunc
}

func (s *blobSwarm) newReader() *ingest.Reader {
	return s.upstreams.NewReader(s.digest, readerTarget{s.local}, s.demand)
}

// A readerTarget adapts a localBlob to ingest.Blob.
type readerTarget struct{ local *localBlob }

func (t readerTarget) Exchange() *exchange.Exchange   { return t.local.current() }
func (t readerTarget) Whole() <-chan struct{}         { return t.local.whole }
func (t readerTarget) UseList(list *piece.List) error { return t.local.useList(list, "") }
func (t readerTarget) Refute(list *piece.List)        { t.local.rejectCorruptList(list) }

func (t readerTarget) IsOwnList(list *piece.List) bool {
	return t.local.listSender() == "" && !t.local.content.isRestored(list)
}
