package rollout

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// unlinkDelay gives a deletion time to commit before it is announced, so that no member caches its links again. It also
// combines a client's requests into few calls.
const unlinkDelay = time.Second

// ListDeleted returns the deleted images that can be restored; see hosted.Registry.Deleted.
func (o *Operator) ListDeleted(ctx context.Context, _ imageapi.Request) (imageapi.Result, error) {
	if err := o.checkServer(); err != nil {
		return imageapi.Result{}, err
	}
	deleted, err := o.deps.Hosted.Deleted(ctx)
	return imageapi.Result{Deleted: deleted}, err
}

// Restore undoes the deletion of each image in q.Images; see hosted.Registry.Restore. It stops at the first error. The
// result lists the restored names, and the tags that were skipped.
func (o *Operator) Restore(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, false)
	if err != nil {
		return imageapi.Result{}, err
	}

	var restored, skipped []oci.Image
	for i, image := range images {
		isDone := func(name oci.Image) bool { return name == image || name.ByTag() == image }
		if slices.ContainsFunc(slices.Concat(restored, skipped), isDone) { // an earlier image had this tag too
			continue
		}

		r, err := o.changeDeleted(ctx, rolloutpb.ChangeRequest_KIND_RESTORE, image)
		if err != nil && i > 0 {
			err = fmt.Errorf("%w; the images before it in the list were restored", err)
		}
		if err != nil {
			return imageapi.Result{}, err
		}
		restored = append(restored, r.names...)
		skipped = append(skipped, r.skipped...)
	}

	var failed []imageapi.Host
	if imports := slices.DeleteFunc(slices.Clone(restored), o.isHostedImage); len(imports) > 0 {
		failed = o.announce(ctx, imports).Failed
	}

	out := o.describe(o.asImported(restored)...)
	out.Skipped = skipped
	out.Failed = failed
	return out, nil
}

// Erase permanently deletes the single hosted, imported or deleted image in q.Images. It removes the data that no other
// image needs from the servers and from all caches. The result lists the image and the members that failed.
func (o *Operator) Erase(ctx context.Context, q imageapi.Request) (imageapi.Result, error) {
	images, _, err := o.begin(ctx, q, false)
	if err != nil {
		return imageapi.Result{}, err
	}
	if len(images) > 1 {
		return imageapi.Result{}, fmt.Errorf("%w: specify exactly one image", imageapi.ErrInvalid)
	}

	r, err := o.changeDeleted(ctx, rolloutpb.ChangeRequest_KIND_ERASE, images[0])
	if err != nil {
		return imageapi.Result{}, err
	}
	out, err := o.removeFreed(ctx)
	if err != nil {
		return out, err
	}

	for _, name := range r.names {
		// A cache lists an import under its hidden repository, which would count as another image.
		var links []oci.Image
		for _, d := range r.erased {
			links = append(links, oci.Image{Repository: o.deps.Hosted.StorageOf(name.Repository), Digest: d})
		}
		o.client.unlink(ctx, links)

		for _, host := range o.removeCached(ctx, name, r.erased) {
			if !slices.ContainsFunc(out.Failed, func(h imageapi.Host) bool { return h.ID == host.ID }) {
				out.Failed = append(out.Failed, host)
			}
		}
	}
	out.Images = o.describe(o.asImported(r.names)...).Images
	out.Erasure.Shared = r.shared
	return out, nil
}

// EraseDeleted makes all deletions permanent, and removes their data from the servers.
func (o *Operator) EraseDeleted(ctx context.Context, _ imageapi.Request) (imageapi.Result, error) {
	if err := o.checkServer(); err != nil {
		return imageapi.Result{}, err
	}
	if _, err := o.changeDeleted(ctx, rolloutpb.ChangeRequest_KIND_ERASE_DELETED, oci.Image{}); err != nil {
		return imageapi.Result{}, err
	}
	return o.removeFreed(ctx)
}

func (o *Operator) removeFreed(ctx context.Context) (imageapi.Result, error) {
	servers, err := o.deps.Hosted.RemoveFreed(ctx)
	out := imageapi.Result{Erasure: &imageapi.Erasure{}}
	for _, s := range servers {
		out.Erasure.Bytes += s.Bytes
		if status.Code(s.Err) == codes.Unimplemented {
			s.Err = errors.New("the server runs an earlier release")
		}
		if s.Err != nil {
			out.Failed = append(out.Failed, imageapi.Host{ID: s.Node, Error: errorText(s.Err)})
		}
	}
	return out, err
}

// A deletedReply is a parsed ChangeReply.Deleted.
type deletedReply struct {
	names, skipped []oci.Image
	erased, shared []oci.Digest
}

// changeDeleted asks the leader to restore or erase deleted images.
func (o *Operator) changeDeleted(
	ctx context.Context, kind rolloutpb.ChangeRequest_Kind, image oci.Image,
) (out deletedReply, _ error) {
	reply, err := o.send(ctx, change{Kind: kind, Deleted: image})
	if err != nil {
		return out, err
	}
	r := reply.GetDeleted()
	if r == nil {
		return out, fmt.Errorf("%w: the catalog leader runs an earlier release: upgrade all servers first",
			imageapi.ErrRefused)
	}

	// The leader has validated these names and digests.
	out.names, _ = parseAll(r.GetNames(), oci.ParseImage)
	out.skipped, _ = parseAll(r.GetSkipped(), oci.ParseImage)
	out.erased, _ = oci.ParseDigests(r.GetErased())
	out.shared, _ = oci.ParseDigests(r.GetShared())
	return out, nil
}

// changeDeleted restores or erases deleted images. It returns nil if q is another kind of change.
func (l *leader) changeDeleted(ctx context.Context, q change) (*rolloutpb.ChangeReply_Deleted, error) {
	switch q.Kind {
	case rolloutpb.ChangeRequest_KIND_RESTORE:
		names, skipped, err := l.deps.Hosted.Restore(ctx, q.Deleted)
		return &rolloutpb.ChangeReply_Deleted{Names: oci.Strings(names), Skipped: oci.Strings(skipped)}, err
	case rolloutpb.ChangeRequest_KIND_ERASE:
		return l.erase(ctx, q.Deleted)
	case rolloutpb.ChangeRequest_KIND_ERASE_DELETED:
		return &rolloutpb.ChangeReply_Deleted{}, l.deps.Hosted.EraseDeleted(ctx)
	}
	return nil, nil
}

// erase deletes image if necessary, and erases it. It adds the removal to the plan, for the hosts that are unreachable.
func (l *leader) erase(ctx context.Context, image oci.Image) (*rolloutpb.ChangeReply_Deleted, error) {
	image, isLive, err := l.deps.Hosted.Identify(ctx, image)
	if err == nil {
		err = l.checkNotKept(ctx, image)
	}
	if err == nil && isLive {
		removal := change{Kind: changeRemoveImport, Images: []oci.Image{image}, Event: audit.New(ctx, audit.Remove)}
		if l.deps.Hosted.Hosts(image.Repository) {
			removal.Kind = changeRemove
		}
		_, err = l.remove(ctx, removal)
	}
	if err != nil {
		return nil, err
	}

	parts, err := l.deps.Hosted.Erase(ctx, image)
	if err == nil { // a client's deletion leaves the warm-up jobs
		err = l.forget(ctx, []oci.Image{image})
	}
	if err != nil {
		return nil, err
	}

	reply := &rolloutpb.ChangeReply_Deleted{Names: []string{image.String()}}
	return reply, l.transact(ctx, func(v catalog.View) ([]catalog.Action, error) {
		erased := slices.DeleteFunc(slices.Clone(parts), v.Retains)
		shared := slices.DeleteFunc(parts, func(d oci.Digest) bool { return !v.Retains(d) })
		reply.Erased = oci.Strings(erased)
		reply.Shared = slices.Sorted(slices.Values(oci.Strings(shared)))
		return recordRemoval(v, image, erased), nil
	})
}

// checkNotKept returns imageapi.ErrRefused if a keep rule applies to image, because hosts would not remove its layers.
func (l *leader) checkNotKept(ctx context.Context, image oci.Image) error {
	v, err := l.deps.Catalog.Latest(ctx)
	if err != nil {
		return err
	}
	for _, w := range warmupJobsIn(v, state.WarmKeys) {
		if w.Kept && w.Image.ByDigest() == image {
			return fmt.Errorf("%w: %s is kept warm: run p2pctl unkeep IMAGE first", imageapi.ErrRefused, image)
		}
	}
	return nil
}

// announceUnlinked tells the reachable members what this node has deleted as the catalog leader, until ctx is done.
// Otherwise, a member that loses contact with the servers would serve a deleted image from its cache.
func (s *Service) announceUnlinked(ctx context.Context) {
	for ctx.Err() == nil {
		links := s.deps.Hosted.AwaitUnlinked(ctx)
		if sleep.For(ctx, unlinkDelay) != nil {
			return
		}
		s.client.unlink(ctx, links)
	}
}

// unlink makes the reachable members forget the given links of hosted repositories.
func (cl *client) unlink(ctx context.Context, links []oci.Image) {
	for batch := range slices.Chunk(links, imageapi.MaxListed) {
		invokeAll(ctx, cl, cl.deps.Members.Members(), callUnlink, &rolloutpb.UnlinkRequest{Links: oci.Strings(batch)})
	}
}

func (s *server) Unlink(_ context.Context, q *rolloutpb.UnlinkRequest) (*rolloutpb.UnlinkReply, error) {
	links, err := parseAll(q.GetLinks(), oci.ParseImage)
	for _, link := range links {
		if s.deps.Hosted.Hosts(link.Repository) {
			s.deps.Images.RemoveRepoLink(link.Repository, link.Digest)
		}
	}
	return &rolloutpb.UnlinkReply{}, err
}
