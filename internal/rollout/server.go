package rollout

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A server implements the gRPC service Rollout. rollout.proto describes its methods.
type server struct {
	rolloutpb.UnimplementedRolloutServer
	*env
	follower   *follower
	warmer     *Warmer
	dispatcher *Dispatcher
	cache      *cache
	leader     *leader
	slots      *slots
	removing   iolock.Mutex // serializes removals from the cache
}

// Register registers the Rollout service with a gRPC server. Errors are converted to gRPC errors here rather than in
// the handlers, because this node also calls the handlers directly.
func (s *Service) Register(registrar grpc.ServiceRegistrar) {
	service := rolloutpb.Rollout_ServiceDesc
	service.Methods = slices.Clone(service.Methods)
	for i, m := range service.Methods {
		service.Methods[i].Handler = func(
			impl any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
		) (any, error) {
			if err := ctx.Err(); err != nil {
				return nil, err
			}
			reply, err := m.Handler(impl, ctx, decode, intercept)
			return reply, toStatus(err)
		}
	}

	registrar.RegisterService(&service, s.server)
}

// callerID returns the node ID in the caller's certificate, or the claimed ID if this node calls itself.
func callerID(ctx context.Context, claimed string) string {
	certified, _ := peerid.From(ctx)
	return cmp.Or(certified, claimed)
}

func (s *server) withEngine(r *rolloutpb.HostReply, images []oci.Image) *rolloutpb.HostReply {
	r.Engine = s.dispatcher.describeEngine(images...)
	r.NoEngine = r.GetEngine().GetName() == "" && s.deps.LacksEngine()
	return r
}

func (s *server) Check(ctx context.Context, q *rolloutpb.HostRequest) (*rolloutpb.HostReply, error) {
	images, err := parseAll(q.GetImages(), oci.ParseImage)
	if err != nil {
		return nil, err
	}
	if q.GetEngine() {
		s.dispatcher.awaitReconnect(ctx)
	}

	err = s.warmer.check(ctx, images, q.GetPlatforms())
	if isFinal(err) {
		return s.withEngine(&rolloutpb.HostReply{Error: errorText(err), Final: true}, images), nil
	}
	return s.withEngine(&rolloutpb.HostReply{}, images), err
}

func (s *server) Progress(ctx context.Context, q *rolloutpb.HostRequest) (*rolloutpb.HostReply, error) {
	images, err := parseAll(q.GetImages(), oci.ParseImage)
	if err != nil {
		return nil, err
	}

	tasks, err := s.warmer.tasksOf(ctx, images, q.GetPlatforms())
	if err != nil {
		return nil, err
	}

	r := s.withEngine(s.warmer.progress(tasks...), images)
	r.Ready = r.Ready && !slices.ContainsFunc(tasks, s.warmer.awaitsArtifacts)
	if q.GetEngine() {
		s.dispatcher.addEngineProgress(r, images)
	}
	return r, nil
}

func (s *server) Sync(ctx context.Context, q *rolloutpb.SyncRequest) (*rolloutpb.SyncReply, error) {
	images, err := parseAll(q.GetImages(), oci.ParseImage)
	if err != nil {
		return nil, err
	}
	if err := s.follower.fresh(ctx).err; err != nil {
		return nil, err
	}
	err = errors.Join(s.warmer.sync(ctx, images), s.dispatcher.awaitEngineTags(ctx, images))
	return &rolloutpb.SyncReply{Engine: s.dispatcher.describeEngine(images...)}, err
}

func (s *server) Resolve(ctx context.Context, q *rolloutpb.ResolveRequest) (*rolloutpb.ResolveReply, error) {
	image, err := oci.ParseImage(q.GetImage())
	if err != nil {
		return nil, err
	}
	if q.GetRecordOnly() {
		return &rolloutpb.ResolveReply{Recorded: s.deps.Images.RecordTag(ctx, image.Repository, image.Tag)}, nil
	}

	d, err := s.deps.Images.Current(ctx, image.Repository, image.Tag)
	return &rolloutpb.ResolveReply{Digest: d.String()}, err
}

func (s *server) LastKnown(ctx context.Context, q *rolloutpb.LastKnownRequest) (*rolloutpb.LastKnownReply, error) {
	image, err := oci.ParseImage(q.GetImage())
	if err != nil {
		return nil, err
	}
	if d := s.deps.Images.ImportedTag(ctx, image.Repository, image.Tag); !d.IsZero() {
		return &rolloutpb.LastKnownReply{Digest: d.String()}, nil
	}
	d, age := s.deps.Images.LastKnown(image.Repository, image.Tag, q.GetForAll())
	return &rolloutpb.LastKnownReply{Digest: d.String(), AgeNs: int64(age)}, nil
}

func (s *server) ListStored(ctx context.Context, q *rolloutpb.ListRequest) (*rolloutpb.ListStoredReply, error) {
	image, digests, err := decodeImageRequest(q, parseOptional)
	if err != nil {
		return nil, err
	}

	list := s.cache.list
	if s.deps.Hosted.Hosts(image.Repository) && !image.Digest.IsZero() {
		list = s.cache.listHosted
	}
	images, err := list(ctx, image)
	if err != nil {
		return nil, err
	}

	r := &rolloutpb.ListStoredReply{Images: encodeImages(filter{image, digests}.apply(images))}
	if q.GetImage() != "" {
		r.Engine = s.dispatcher.describeEngine(image)
	}
	r.Runs = len(digests) > 0 && s.dispatcher.runsAny(ctx, digests)
	return r, nil
}

func (s *server) ListTagged(ctx context.Context, q *rolloutpb.ListRequest) (*rolloutpb.ListStoredReply, error) {
	return s.ListStored(ctx, q)
}

func (s *server) Watch(_ context.Context, q *rolloutpb.WatchRequest) (*rolloutpb.WatchReply, error) {
	if len(q.GetDigests()) > maxWatched {
		return nil, imageapi.ErrInvalid
	}

	image, digests, err := decodeImageRequest(q, oci.ParseImage)
	if err != nil {
		return nil, err
	}

	r := s.cache.watch(image, digests)
	r.Engine = s.dispatcher.describeEngine(image)
	return r, nil
}

func (s *server) RemoveCached(
	ctx context.Context, q *rolloutpb.RemoveCachedRequest,
) (*rolloutpb.RemoveCachedReply, error) {
	image, digests, err := decodeImageRequest(q, oci.ParseImage)
	if err != nil {
		return nil, err
	}

	s.removing.Lock()
	defer s.removing.Unlock()
	if !slices.Contains(digests, image.Digest) { // no node has the manifest
		digests = append(digests, image.Digest)
	}
	if err := s.remove(ctx, image, digests, time.Time{}); err != nil {
		return nil, err
	}

	for _, r := range s.follower.latest().plan.Removals {
		if r.image == image.ByDigest() {
			s.markApplied(r)
		}
	}
	return &rolloutpb.RemoveCachedReply{}, nil
}

func (s *server) Change(ctx context.Context, q *rolloutpb.ChangeRequest) (*rolloutpb.ChangeReply, error) {
	c, err := decodeChange(q)
	if err != nil {
		return nil, err
	}
	if c.Event.ID == "" { // the caller predates events, and identifies only deployers
		c.Event = newEvent(audit.WithActor(ctx, audit.Actor{User: c.User}), c.Kind)
	}
	ctx = audit.WithActor(ctx, c.Event.Actor)
	c.Node = callerID(ctx, c.Node)
	if deleted, err := s.leader.changeDeleted(ctx, c); deleted != nil || err != nil {
		return &rolloutpb.ChangeReply{Deleted: deleted}, err
	}
	removed, err := s.leader.apply(ctx, c)
	return &rolloutpb.ChangeReply{Removed: oci.Strings(removed)}, err
}

func (s *server) ListHosted(ctx context.Context, q *rolloutpb.ListRequest) (*rolloutpb.ListHostedReply, error) {
	image, digests, err := decodeImageRequest(q, parseOptional)
	if err != nil {
		return nil, err
	}

	images, err := s.deps.Hosted.Images(ctx)
	r := &rolloutpb.ListHostedReply{Images: encodeImages(filter{image, digests}.apply(images))}
	if q.GetImage() == "" && len(digests) == 0 {
		r.Keeps = s.leader.keepRules.list()
	}
	return r, err
}

func (s *server) Retain(ctx context.Context, q *rolloutpb.RetainRequest) (*rolloutpb.RetainReply, error) {
	var actor audit.Actor
	_ = json.Unmarshal(q.GetActor(), &actor) // a server that predates events sends none
	retention, err := s.deps.Hosted.Retain(audit.WithActor(ctx, actor), q.GetDryRun())
	return encodeRetention(retention), err
}

func (s *server) Slot(ctx context.Context, q *rolloutpb.SlotRequest) (*rolloutpb.SlotReply, error) {
	r := &rolloutpb.SlotReply{}
	node := callerID(ctx, q.GetNode())
	switch q.GetAction() {
	case rolloutpb.SlotRequest_ACTION_ACQUIRE:
		r.Acquired = s.slots.acquire(ctx, node, int(q.GetLimit()))
	case rolloutpb.SlotRequest_ACTION_RENEW:
		s.slots.renew(node)
	case rolloutpb.SlotRequest_ACTION_RELEASE:
		s.slots.release(node)
	}
	return r, nil
}

func (s *server) Running(ctx context.Context, q *rolloutpb.RunningRequest) (*rolloutpb.RunningReply, error) {
	if len(q.GetImages()) > maxReported || checkPlatforms([]string{q.GetPlatform()}) != nil {
		return nil, imageapi.ErrInvalid
	}

	images, err := parseAll(q.GetImages(), oci.ParseImage)
	if err != nil {
		return nil, err
	}

	// Avoid a Raft write in the common case where another host has already reported the same images.
	return &rolloutpb.RunningReply{}, s.transactIfNeeded(ctx, func(v catalog.View) []catalog.Action {
		return renewRunning(v, images, q.GetPlatform())
	})
}
