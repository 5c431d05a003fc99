package transfer

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/progress"
	"github.com/pullonce/pullonce/internal/support/sleep"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/transfer/codec"
	"github.com/pullonce/pullonce/transfer/exchange"
	"github.com/pullonce/pullonce/transfer/search"
)

// A parentRegistration is this node's Register call to its parent in a swarm.
type parentRegistration struct {
	*resources
	parent   member.Member
	life     *lifetime
	demand   *demand
	rootPath *rootPath
	local    *localBlob
	stored   <-chan struct{} // closed once the store has accepted or rejected the blob
	opened   chan<- bool     // receives the result of isCrossZone when the stream opens
	limited  bool            // this node's own download has failed with status 429
	// handsOver is true until this node has redirected its children to the parent, because its link is slow.
	handsOver bool

	link   *parent
	stream transferpb.Transfer_RegisterClient
	x      *exchange.Exchange // exchange for the parent's piece list; nil until the list arrives
}

// register joins the parent's swarm and blocks until the blob is downloaded or the parent fails. The without argument
// lists the nodes that the search skipped, and token gives the parent access to a private repository. See
// search.Request.Remote for the errors that register can return.
//
// After a successful download, the registration stays open until the swarm stops, so that the parent can refer peers to
// this node.
func (c *parentRegistration) register(ctx context.Context, without []string, token string) error {
	streamCtx, leave := context.WithCancelCause(c.life.ctx)
	c.link = &parent{id: c.parent.ID, leave: leave, more: make(chan struct{}, 1)}

	stopCancelling := context.AfterFunc(ctx, func() { leave(nil) })
	err := c.open(streamCtx, without, token) //nolint:contextcheck // the stream outlives ctx
	stopCancelling()
	if err != nil {
		leave(nil)
		return fmt.Errorf("%w: %w", search.ErrInterrupted, err)
	}

	c.rootPath.add(c.link)
	c.opened <- c.isCrossZone()

	ended := make(chan error, 1)
	c.group.Go(func() {
		err := c.receive(streamCtx)
		c.rootPath.remove(c.link)
		leave(nil)
		ended <- err
	})

	return c.report(ctx, ended)
}

func (c *parentRegistration) isCrossZone() bool { return c.parent.Zone != c.cfg.Self.Zone }

// open starts the Register stream and sends the initial request, which identifies the blob and lists this node's
// pieces.
func (c *parentRegistration) open(ctx context.Context, without []string, token string) error {
	access := c.demand.Access()
	conn, err := c.conn(c.parent)
	if err != nil {
		return err
	}
	if c.stream, err = transferpb.NewTransferClient(conn).Register(ctx); err != nil {
		return err
	}

	q := &transferpb.RegisterRequest{
		Ahead:         !c.demand.wanted.Load(),
		Digest:        c.local.digest.String(),
		Upstream:      access.Repository.Upstream,
		Repository:    access.Repository.Path,
		Size:          c.demand.ManifestSize(),
		Node:          codec.EncodeNode(c.cfg.Self),
		Lost:          without,
		Tried:         c.rootPath.triedNodes(),
		RingHash:      c.members.View().Hash(),
		Refuted:       c.blocklist.refuted.Has(c.local.digest),
		Token:         token,
		LikelyPrivate: access.LikelyPrivate,
		ListedIn:      access.ListedIn.String(),
		RateLimited:   c.limited,
		DownloadLimit: c.peers.Download.Rate(),
		Delegated:     c.rootPath.isDelegate(c.parent.ID),
	}

	if c.ownLink.wasSlow() { // a limit prevents scattering, which would make every node wait for this one
		q.DownloadLimit = cmp.Or(q.DownloadLimit, slowRateThreshold)
	}

	if x := c.local.current(); x != nil {
		q.Neighbours = int32(x.NeighbourCount())
		q.List = codec.EncodeHeader(x.List.Header())
		q.Have = x.Pieces().Bytes()
	}
	if q.Delegated {
		q.Neighbours += int32(len(c.rootPath.offeredNeighbours()))
	} else {
		q.OtherHolders = int32(len(c.usableInZone(c.rootPath.offeredNeighbours(), c.parent.ID)))
	}

	return c.stream.Send(q)
}

// report sends status updates to the parent until the blob is downloaded or the call ends. It ignores send errors,
// because c.receive reports why the stream failed.
func (c *parentRegistration) report(ctx context.Context, ended <-chan error) error {
	wanted := c.demand.firstWanted
	for !c.local.isWhole() {
		select {
		case err := <-ended:
			return err
		case <-c.local.whole:
		case <-wanted:
			_ = c.stream.Send(&transferpb.RegisterRequest{Wanted: true})
			wanted = nil
		case <-c.link.more:
			_ = c.stream.Send(&transferpb.RegisterRequest{
				More:       true,
				Neighbours: int32(c.local.current().NeighbourCount()),
			})
		case <-ctx.Done():
			if !c.local.isWhole() {
				c.link.leave(nil)
				return <-ended // wait so that a late reply cannot overwrite the next parent's piece list
			}
		}
	}

	c.group.Go(c.reportComplete)
	return nil
}

// reportComplete tells the parent that this node has the whole blob. It first waits until the store has accepted or
// rejected the blob.
func (c *parentRegistration) reportComplete() {
	if c.life.await(c.stream.Context(), c.stored) == nil && c.local.current().Pieces().Full() {
		_ = c.stream.Send(&transferpb.RegisterRequest{Complete: true})
	}
}

// receive processes the parent's replies until the call ends. It never returns nil.
func (c *parentRegistration) receive(ctx context.Context) error {
	for {
		reply, err := c.stream.Recv()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			return fmt.Errorf("%w: %w", search.ErrInterrupted, err)
		}

		c.peers.MarkAlive(c.parent.ID)
		if err := c.handle(ctx, reply); err != nil {
			return err
		}
	}
}

func (c *parentRegistration) handle(ctx context.Context, r *transferpb.RegisterReply) error {
	switch {
	case r.GetDeclined():
		return search.ErrDeclined
	case r.GetError() != nil:
		err := peers.DecodeError(r.GetError(), c.parent.Label(), c.local.digest)
		if oci.IsMismatch(err) {
			c.local.handleCorruptListReport(c.parent.ID)
		}
		return err
	case r.GetRedirect() != "":
		return c.handleRedirect(r)
	case c.local.isWhole():
		return nil
	case r.GetProgress() != nil:
		if c.handsOver { // the first heartbeat shows that the parent has accepted the registration
			c.handsOver = false
			c.rootPath.handOver(c.parent.ID)
		}
		return c.recordHeartbeat(r)
	case r.GetIsInline():
		return c.receiveInline(ctx, r.GetInline())
	case r.GetList() != nil:
		if err := c.useList(r.GetList()); err != nil {
			return err
		}
	}

	return c.extendSwarm(r)
}

func (c *parentRegistration) extendSwarm(r *transferpb.RegisterReply) error {
	if c.x == nil || c.local.isWhole() {
		return nil
	}
	if c.x != c.local.current() {
		return fmt.Errorf("%w: the blob's piece checksums changed during the download", search.ErrDeclined)
	}

	if err := c.x.AddMidstates(int(r.GetMidstatesFrom()), r.GetMidstates()); err != nil {
		if c.local.yieldsToParent(c.x.List) {
			c.local.rejectCorruptList(c.x.List)
		}
		return fmt.Errorf("%w: %w", search.ErrDeclined, err)
	}

	if from := int(r.GetMidstatesFrom()); from > 0 {
		c.local.recordMidstates(c.x.List, from-1+len(r.GetMidstates())/c.local.digest.New().Size())
	}
	if len(r.GetMidstates()) > 0 {
		c.life.meter().Record()
	}

	if offered := append(r.GetNeighbours(), c.rootPath.takeNeighbours()...); len(offered) > 0 {
		c.x.OfferNeighbours(offered)
	}
	return nil
}

// recordHeartbeat records the parent's progress and path to the root. If the path forms a cycle in which this node has
// the lowest ID, recordHeartbeat breaks the cycle by returning a MovedError that redirects the search to this node.
func (c *parentRegistration) recordHeartbeat(r *transferpb.RegisterReply) error {
	c.life.meter().Add(codec.DecodeProgress(r.GetProgress()))
	breaksCycle := c.rootPath.recordChain(c.link, r.GetWaitsFor(), pace{
		throttled:    r.GetThrottled() || c.isCrossZone(),
		slowDownload: r.SlowDownload != nil,
		downloadRate: r.GetSlowDownload(),
	})

	if breaksCycle && !c.local.isRoot() {
		return &search.MovedError{Node: c.cfg.Self.ID}
	}
	return nil
}

// useList adopts the parent's piece list. Only the most recent parent may replace an existing list, and a root never
// replaces its list.
func (c *parentRegistration) useList(h *transferpb.ListHeader) error {
	list, err := codec.DecodeList(h)
	if err == nil && list.Digest() != c.local.digest {
		err = fmt.Errorf("received piece checksums for the wrong blob (%s)", list.Digest())
	}
	if err != nil {
		return fmt.Errorf("%w: %w", search.ErrDeclined, err)
	}

	current, _ := c.local.content.get()
	isNewest := c.rootPath.parent() == c.parent.ID && !c.local.isRoot()
	if current != nil && current.ID() != list.ID() && !isNewest {
		return fmt.Errorf("%w: %w", search.ErrDeclined, exchange.ErrIncompatibleList)
	}

	if err := c.local.useList(list, c.parent.ID); err != nil {
		return err
	}
	c.x = c.local.current()
	return nil
}

// handleRedirect converts a redirect to a MovedError. It also merges any member list in the reply, because the parent
// may have a different view of the ring.
func (c *parentRegistration) handleRedirect(r *transferpb.RegisterReply) error {
	if len(r.GetMembers()) > 0 {
		c.members.Merge(r.GetMembers())
	}
	c.rootPath.addNeighbours(r.GetNeighbours())

	switch {
	case r.GetDelegated():
		c.rootPath.setDelegate(r.GetRedirect())
	case c.x == nil: // the parent sent no piece list, so it does not have the blob
		c.tracker.Forget(c.local.digest, c.parent.ID)
		c.rootPath.addTried(c.parent.ID)
	}

	if slices.Contains(c.blocklist.nodesFor(c.local.digest), r.GetRedirect()) {
		return fmt.Errorf("%w: the request was redirected to a node that previously sent corrupt data",
			search.ErrDeclined)
	}
	return &search.MovedError{Node: r.GetRedirect()}
}

// receiveInline verifies and stores a small blob that the parent sent in one message. It applies the download rate
// limit, and blocklists the parent if the digest does not match.
func (c *parentRegistration) receiveInline(ctx context.Context, data []byte) error {
	d := c.local.digest
	n := int64(len(data))
	c.traffic.Origins.Add(d, c.parent.ID, n)
	c.traffic.AddReceived(n, c.parent.Zone)

	wait := c.peers.Download.Spend(n)
	c.life.meter().Add(progress.Report{LastProgress: time.Now().Add(wait)})
	if err := sleep.For(ctx, wait); err != nil {
		return err
	}

	if oci.FromBytes(d.Algorithm(), data) != d {
		c.local.log.Error("peer sent a blob that does not match the requested digest", slog.String("peer", c.parent.ID))
		return c.blameSender(d, c.parent.ID)
	}

	return c.local.put(data)
}
