package hosted

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// parallelRepairs is how many restored blobs are copied to other servers concurrently.
	parallelRepairs = 4
	// confirmLossTimeout limits how long an unresponsive server can delay a pin.
	confirmLossTimeout = 2 * time.Second
)

// checkNotLost returns imageapi.ErrRefused if no live server has one of a hosted image's manifests or blobs.
func (r *Registry) checkNotLost(ctx context.Context, image oci.Image) error {
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return err
	}

	for _, d := range v.Parts(image.Repository.Path, image.Digest) {
		// The content may have been restored since the last check, which Confirm would confirm.
		if r.replicas.IsLost(d) && r.replicas.Confirm(ctx, d) != nil {
			return lostError(image, d)
		}
	}
	return nil
}

// CheckPinTarget returns imageapi.ErrRefused if pinning image would move a hosted tag to a lost image. Unlike Retag, it
// requires every server to confirm the loss, so that an unavailable server cannot prevent a rollback. It must be called
// on the catalog leader.
func (r *Registry) CheckPinTarget(ctx context.Context, image oci.Image) error {
	if !r.Hosts(image.Repository) {
		return nil
	}
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return err
	}

	pin, _ := v.Pin(image.ByTag().String())
	tag, _ := v.Tag(image.Repository.Path, image.Tag)
	if cmp.Or(pin.Digest, tag.Digest) == image.Digest {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, confirmLossTimeout)
	defer cancel()
	for _, d := range v.Parts(image.Repository.Path, image.Digest) {
		if r.replicas.ConfirmLoss(ctx, d) {
			return lostError(image, d)
		}
	}
	return nil
}

func lostError(image oci.Image, missing oci.Digest) error {
	return fmt.Errorf("%w: %s is lost: no live server has %s", imageapi.ErrRefused, image.ByDigest(), missing)
}

// Repair restores lost content without changing the catalog. It calls read, which must pass each available file to
// offer. Repair stores and replicates the files that the catalog lists, and ignores the others. offer returns an
// *oci.MismatchError for a damaged file.
//
// Repair returns the hosted and imported images whose files were all offered. After an error, the files that were
// already restored remain. It must be called on a server.
func (r *Registry) Repair(
	ctx context.Context, read func(offer func(d oci.Digest, size int64, content io.Reader) error) error,
) ([]oci.Image, error) {
	v, err := r.catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}

	mediaTypes := map[oci.Digest]string{}
	for _, repository := range v.Repositories("", math.MaxInt) {
		for m := range v.Manifests(repository) {
			mediaTypes[m.Descriptor.Digest] = m.Descriptor.MediaType
		}
	}

	var copies errgroup.Group
	copies.SetLimit(parallelRepairs)
	restored := map[oci.Digest]bool{}
	err = read(func(d oci.Digest, size int64, content io.Reader) error {
		if !v.Holds(d) {
			return nil
		}
		origin := blobstore.Origin{MediaType: mediaTypes[d], Hosted: true}
		if err := r.storeBlob(ctx, d, size, content, origin); err != nil {
			return err
		}

		restored[d] = true
		copies.Go(func() error { return r.replicas.Restore(ctx, d) })
		return nil
	})
	if err := cmp.Or(err, copies.Wait()); err != nil {
		return nil, err
	}

	isMissing := func(d oci.Digest) bool { return !restored[d] }
	return slices.DeleteFunc(r.Contents(v), func(image oci.Image) bool {
		return isMissing(image.Digest) ||
			slices.ContainsFunc(v.Parts(r.StorageOf(image.Repository).Path, image.Digest), isMissing)
	}), nil
}

// LostImages returns the latest catalog, and its images that have a file of which no live server has a copy. It does
// not check the images in intact. It must be called on a server.
func (r *Registry) LostImages(ctx context.Context, intact []oci.Image) (v catalog.View, lost []oci.Image, err error) {
	if v, err = r.catalog.Latest(ctx); err != nil {
		return v, nil, err
	}

	isIntact := map[oci.Image]bool{}
	for _, image := range intact {
		isIntact[image] = true
	}

	isLost := func(d oci.Digest) bool { return !r.replicas.HasCopy(ctx, d) }
	for _, image := range r.Contents(v) {
		if !isIntact[image] && slices.ContainsFunc(v.Parts(r.StorageOf(image.Repository).Path, image.Digest), isLost) {
			lost = append(lost, image)
		}
	}
	return v, lost, ctx.Err()
}
