package rollout

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

type document = rolloutpb.Document

// A server implements the service Rollout. serve does the work of all methods.
type server struct {
	rolloutpb.UnimplementedRolloutServer
	agent                   *Agent
	ordinary, ordinaryQuick sync.Mutex // held during a slow or a quick call of an ordinary member
}

func (s *server) Check(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callCheck, d)
}

func (s *server) Progress(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callProgress, d)
}

func (s *server) Sync(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callSync, d)
}

func (s *server) Resolve(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callResolve, d)
}

func (s *server) LastKnown(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callLastKnown, d)
}

func (s *server) ListStored(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callListStored, d)
}

func (s *server) Watch(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callWatch, d)
}

func (s *server) RemoveCached(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callRemoveCached, d)
}

func (s *server) Change(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callChange, d)
}

func (s *server) ListHosted(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callListHosted, d)
}

func (s *server) Retain(ctx context.Context, d *document) (*document, error) {
	return s.serve(ctx, callRetain, d)
}

// check answers Check. It fails when this node cannot get the manifests of q.Images, or has no space for their layers.
func (a *Agent) check(ctx context.Context, q request) (reply, error) {
	sizes := map[oci.Digest]int64{}
	for _, image := range q.Images {
		g := a.warmGoal(image, q.Platforms)
		c, err := a.fetchManifests(ctx, g)
		if err != nil {
			return reply{}, err
		}
		maps.Copy(sizes, c.sizes)
		if t := a.currentTasks()[g]; t != nil {
			notify(t.retry)
		}
	}
	return reply{}, a.checkSpace(sizes)
}

// report answers Progress. It fails when the plan cannot be read, or does not ask this node for all of q.Images.
func (a *Agent) report(ctx context.Context, q request) (reply, error) {
	var tasks []*task
	for _, image := range q.Images {
		g := a.warmGoal(image, q.Platforms)
		t := a.currentTasks()[g]
		if t == nil {
			if err := a.follower.since(ctx, time.Now()).err; err != nil {
				return reply{}, err
			}
			t = a.update()[g]
		}
		if t == nil {
			return reply{}, errors.New("is no longer asked to keep the image")
		}
		tasks = append(tasks, t)
	}
	return reply{Host: a.progress(tasks...)}, nil
}

// sync reads the latest plan, stores it, and fetches the manifests of the pinned images in q.Images. The reply is empty. It fails when
// one of these steps fails, and when ctx ends.
func (a *Agent) sync(ctx context.Context, q request) (reply, error) {
	if err := a.follower.since(ctx, time.Now()).err; err != nil {
		return reply{}, err
	}
	tasks := a.update()
	errs := []error{a.follower.save()}
	for _, image := range q.Images {
		if t := tasks[a.pinGoal(image)]; t != nil && !a.attempt(ctx, t) {
			errs = append(errs, t.state().err, ctx.Err())
		}
	}
	return reply{}, errors.Join(errs...)
}

// resolve answers Resolve for the only one of q.Images. It fails with the upstream's error.
func (a *Agent) resolve(ctx context.Context, q request) (r reply, err error) {
	if len(q.Images) != 1 {
		return r, imageapi.ErrInvalid
	}
	r.Digest, err = a.parts.Images.Current(ctx, q.Images[0].Repository, q.Images[0].Tag)
	return r, err
}

// lastKnown answers LastKnown for the only one of q.Images. The digest is zero for a tag that this node does not know.
func (a *Agent) lastKnown(_ context.Context, q request) (r reply, _ error) {
	if len(q.Images) != 1 {
		return r, imageapi.ErrInvalid
	}
	r.Digest, r.Age = a.parts.Images.LastKnown(q.Images[0].Repository, q.Images[0].Tag, q.ForAll)
	return r, nil
}
