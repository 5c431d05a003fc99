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

// fetch blocks until every piece is here and checked. The search decides where they come from: from the swarm that
// another node leads (fetchFrom), or from the upstream (fetchHere). When the upstream refuses or fails the request for
// one client, fetch tries the repository and credential of the next.
func (s *blobSwarm) fetch(ctx context.Context) error {
	if s.local.isUnconfirmed() && s.blocklist.refuted.Has(s.digest) { // its file is probably from the same download
		s.local.piecesDoNotLeadToDigest(s.local.current().List)
		return s.life.failure()
	}
	var localErr error // RunSearch waits for Local
	request := search.Request{
		Remote: s.fetchFrom, Progress: s.local.pieceCount, Delays: s.delays,
		Local: func(ctx context.Context, a search.Attempt) error {
			localErr = s.fetchHere(ctx, a)
			return localErr
		},
		// The owner tries its successor on behalf of all nodes that have registered with it.
		SecondTry: func(err error, isLocal bool) bool { return isLocal && errors.Is(err, oci.ErrServerStatus) },
	}
	staysHere := false
	for !s.local.isWhole() {
		request.Without, request.Hosted = s.blocklist.about(s.digest), s.demand.IsHosted()
		request.Owner = s.thisNode
		if !staysHere {
			request.Owner = s.ownerOf(ctx, s.digest, s.demand.Access())
		}
		localErr = nil
		err := s.tracker.RunSearch(ctx, request)
		if s.local.isWhole() {
			break
		}
		if !s.demand.nextAccess(err) {
			return err
		}
		// After a 403, each registered node goes on to other nodes itself. Doing that for it would cause a storm.
		staysHere = errors.Is(localErr, oci.ErrDenied) && s.demand.Access().Node != ""
	}
	return nil
}

// thisNode is the search.Request.Owner of a search that calls no other node.
func (r *resources) thisNode(*ring.View, []string) string { return r.cfg.Self.ID }

// ownerOf returns the function that names a blob's owner for a search. Only one node of each zone, the gateway, fetches
// the blob from an owner in another zone; the other nodes of the zone fetch it from the gateway. When only this node
// can read the blob from the upstream, it counts as the owner.
func (r *resources) ownerOf(ctx context.Context, d oci.Digest, a ingest.Access) func(*ring.View, []string) string {
	me := r.cfg.Self
	if _, err := r.pullToken(ctx, a); err != nil { // there is no token that another node could use
		return r.thisNode
	}
	return func(view *ring.View, without []string) string {
		owner := view.OwnerWithout(d, without...)
		m, ok := view.Member(owner)
		// The next gateway would only come back to this node.
		upstreamFailedHere := slices.Contains(without, me.ID) && !r.store.Unwritable()
		if !ok || m.Zone == me.Zone || upstreamFailedHere {
			return owner
		}
		if gateway := view.ZoneOwner(d, me.Zone, without...); gateway != "" && gateway != me.ID {
			return gateway
		}
		return owner
	}
}

// fetchFrom registers with node m and gets the blob from its swarm. It implements search.Request.Remote. Errors that
// may be specific to m are converted so that the search fails over to another source.
func (s *blobSwarm) fetchFrom(ctx context.Context, m member.Member, without []string) error {
	// That node cannot fetch the blob, and has itself requested it from this one.
	if s.blocklist.unable.Has(suspect{s.digest, m.ID}) {
		return search.ErrDeclined
	}
	token, tokenErr := s.pullToken(ctx, s.demand.Access())
	call := &parentCall{
		resources: s.resources, parent: m, life: s.life, demand: s.demand, rootPath: s.rootPath, local: s.local,
		stored: s.stored, opened: s.registered,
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
	if isRepositoryError(err) && tokenErr != nil { // the upstream may tell this node something else
		return fmt.Errorf("%w: %v", search.ErrDeclined, err) //nolint:errorlint // it is not the upstream's response
	}
	if _, blamed := errors.AsType[*search.CorruptPeerDataError](err); oci.IsMismatch(err) && !blamed {
		return fmt.Errorf("%s reported: %w: %w",
			m.Label(), oci.ErrUnavailable, err) // another node may get the right bytes
	}
	return err
}

// fetchHere gets the blob as its owner, or in place of the owner: it continues with what other nodes have, and reads
// the rest from the upstream. It implements search.Request.Local.
func (s *blobSwarm) fetchHere(ctx context.Context, a search.Attempt) error {
	if a.Trial != nil { // a trial beside a slow swarm
		return s.tryUpstream(ctx, *a.Trial, a.Slow)
	}
	if err := s.store.CheckWritable(); err != nil {
		return s.local.checkDisk(err)
	}
	claim, err := s.tracker.Claim(ctx, tracker.ClaimRequest{
		Digest: s.digest, HasPieces: s.local.current() != nil, Without: a.Without, Final: a.Final,
		Everybody: s.demand.IsHosted(),
		Avoid:     slices.Concat(s.blocklist.about(s.digest), a.Stalled),
	})
	if err != nil {
		return err
	}
	if !s.hasEgress() && !s.demand.IsHosted() && s.rootPath.parent() != "" { // it can only wait for that node
		claim.Release(false)
		return errNoEgress
	}
	for _, id := range s.leftBehind(a) {
		s.announceTakeOver(id, false)
	}
	if err := s.local.continueWith(claim.Found); err != nil {
		claim.Release(false)
		return err
	}
	return s.readUpstream(ctx, claim, s.newReader())
}

// readUpstream reads the pieces that no other node can deliver, and releases the claim. It returns a MovedError when
// another node takes over meanwhile.
func (s *blobSwarm) readUpstream(ctx context.Context, claim *tracker.Claim, reader *ingest.Reader) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	s.readers <- &upstreamRead{reader, stop}
	s.fromUpstream.Store(true)
	err := reader.Run(ctx)
	if err != nil && !s.local.isWhole() {
		s.fromUpstream.Store(false)
	}
	if errors.Is(err, oci.ErrUnavailable) && !s.demand.IsHosted() { // other nodes learn only the kind of the error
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

// A readerTarget is a localBlob as an ingest.Blob.
type readerTarget struct{ local *localBlob }

func (t readerTarget) Exchange() *exchange.Exchange   { return t.local.current() }
func (t readerTarget) Whole() <-chan struct{}         { return t.local.whole }
func (t readerTarget) UseList(list *piece.List) error { return t.local.useList(list, "") }
func (t readerTarget) Refute(list *piece.List)        { t.local.piecesDoNotLeadToDigest(list) }

func (t readerTarget) IsOwnList(list *piece.List) bool {
	return t.local.listSender() == "" && !t.local.content.isRestored(list)
}
