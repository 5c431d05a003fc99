package rollout

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/chans"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// A target describes an image that this node must store. Targets are comparable, so they can be map keys.
type target struct {
	image     oci.Image // without a tag
	platforms string    // comma-separated
	layers    bool      // if false, fetch only manifests, but still protect layers that clients pull
	pinned    bool
	running   bool // a container on some host is running the image
	part      imagePart
	// otherBuilds makes part refer to the builds that were not chosen for the platforms; see otherBuildTargets.
	otherBuilds bool
}

// An imagePart selects an image's own content, or one kind of artifact that is attached to it. Other builds count as
// artifacts. Only some engines need the artifacts, and a registry or archive may lack them. Each part therefore has its
// own task, and a failure to fetch artifacts does not fail a command.
type imagePart string

const (
	mainPart         imagePart = ""
	buildsPart       imagePart = "other builds"
	attestationsPart imagePart = "attestations"
	signaturesPart   imagePart = "signatures"
	bundlesPart      imagePart = "signature bundles"
)

func (g target) withPart(part imagePart) target {
	g.part = part
	return g
}

// main returns the target for the image that g belongs to.
func (g target) main() target {
	g.otherBuilds = false
	return g.withPart(mainPart)
}

func (g target) isArtifact() bool { return g.part != mainPart }

func (g target) isSignature() bool { return g.part == signaturesPart || g.part == bundlesPart }

// isKept reports whether this server stores g's layers on behalf of the farm.
func (g target) isKept() bool { return g.layers && (g.pinned || g.running) }

func (g target) platformList() []string { return strings.Split(g.platforms, ",") }

// A task fetches a target's content and keeps it on disk for as long as the plan requires it.
type task struct {
	target  target
	removed chan struct{} // closed when the plan no longer requires the target
	retry   chan struct{} // signals that an operator requested an immediate retry

	mu      sync.Mutex
	started bool
	current taskState
}

type taskState struct {
	content  content // from the manifests read so far
	reserved bool    // cache space is reserved; false after a failed attempt
	done     bool
	err      error // from the last attempt

	pulledBuilds map[oci.Digest]int64 // see Warmer.findPulledBuilds
}

func (s taskState) hasTried() bool { return s.done || s.err != nil }

func newTask(g target, stored content) *task {
	return &task{
		target:  g,
		removed: make(chan struct{}),
		retry:   make(chan struct{}, 1),
		current: taskState{content: stored},
	}
}

// start marks t as started. It returns true only to the first caller, which must run the task.
func (t *task) start() (first bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	first = !t.started
	t.started = true
	return first
}

func (t *task) state() taskState {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.current
}

// artifactTargets returns the targets for the artifacts of t's image, based on the manifests read so far.
func (t *task) artifactTargets() (targets []target) {
	if t.target.isArtifact() {
		return nil
	}

	c := t.state().content
	if c.attested {
		targets = append(targets, t.target.withPart(attestationsPart))
	}
	// Signatures require an upstream lookup, so only the nodes that store a warmed or pinned image's layers get them.
	if t.target.layers && !t.target.running && len(c.sizes) > 0 {
		targets = append(targets, t.target.withPart(signaturesPart), t.target.withPart(bundlesPart))
	}
	return targets
}

func (t *task) update(f func(*taskState)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f(&t.current)
}

// runTask fetches t's image. It retries after errors, and fetches the image again if any part of it is lost. It blocks
// until t is removed or ctx is done.
func (wr *Warmer) runTask(ctx context.Context, t *task) {
	retry := &backoff.ExponentialBackOff{InitialInterval: time.Second, Multiplier: 2, MaxInterval: wr.cfg.PollInterval}
	if t.target.running || t.target.isArtifact() { // retry less often, as the content may never be available
		retry.MaxInterval *= 60
	}

	ctx, cancel := context.WithCancel(ctx)
	var work sync.WaitGroup
	work.Go(func() {
		for ctx.Err() == nil {
			delay := retry.NextBackOff()
			if wr.progress(t).Ready || wr.attempt(ctx, t) {
				delay = wr.cfg.PollInterval
				retry.Reset()
			}

			select {
			case <-ctx.Done():
			case <-t.retry:
			case <-time.After(delay):
			}
		}
	})

	select {
	case <-ctx.Done():
	case <-t.removed:
	}
	cancel()
	work.Wait()
}

// attempt fetches the missing parts of the task's image, records the result in t, and reports whether it succeeded. If
// several attempts fail in a row, only the first error is logged.
func (wr *Warmer) attempt(ctx context.Context, t *task) bool {
	fetch := wr.fetchImage
	switch t.target.part {
	case buildsPart:
		fetch = wr.fetchOtherBuilds
	case attestationsPart:
		fetch = wr.fetchAttestations
	case signaturesPart, bundlesPart:
		fetch = wr.fetchSignatures
	case mainPart:
	}

	err := fetch(ctx, t)
	if err == nil {
		wr.deps.Images.RestorePublicAccess(ctx, t.target.image, maps.Keys(t.state().content.sizes))
	}
	if ctx.Err() != nil {
		return false
	}
	if err != nil && t.state().err == nil {
		wr.log.Warn("cannot fetch an image, retrying", slog.String("image", t.target.image.String()),
			slog.String("part", cmp.Or(string(t.target.part), "image")), slog.Any("error", err))
	}

	// Release the reserved space after a failure, because a layer may never become available.
	t.update(func(s *taskState) {
		s.done = err == nil
		s.reserved = s.reserved && err == nil
		s.err = err
	})
	wr.changed.broadcast()
	return err == nil
}

func (wr *Warmer) fetchImage(ctx context.Context, t *task) error {
	c, err := wr.fetchManifests(ctx, t.target)
	if err != nil {
		return err
	}
	if err := wr.fetchContent(ctx, t, c); err != nil {
		return err
	}

	// On a slow link, the signatures can time out while they wait behind small layers in the download queue.
	for _, g := range append(t.artifactTargets(), wr.otherBuildTargets(t)...) {
		if other := wr.currentTasks()[g]; g.isSignature() && other != nil && other.state().err != nil {
			wr.retryNow(g)
		}
	}
	return nil
}

// fetchArtifacts fetches the given manifests from repo as t's content. It continues if some of them are unavailable.
func (wr *Warmer) fetchArtifacts(ctx context.Context, t *task, repo oci.Repository, manifests []oci.Digest) error {
	c, readErr := readManifests(wr.fetchedManifests(ctx, repo), manifests, nil)
	if t.target.layers {
		if err := wr.correctSizes(ctx, repo, c); err != nil {
			return err
		}
	}
	return errors.Join(readErr, wr.fetchContent(ctx, t, c))
}

// awaitsArtifacts reports whether t's image may have artifacts that this node has not yet tried to fetch.
func (wr *Warmer) awaitsArtifacts(t *task) bool {
	return slices.ContainsFunc(t.artifactTargets(), func(g target) bool {
		other := wr.currentTasks()[g]
		return other == nil || !other.state().hasTried()
	})
}

// fetchContent reserves space for c and, if t's target includes layers, fetches the blobs.
func (wr *Warmer) fetchContent(ctx context.Context, t *task, c content) error {
	if err := wr.reserve(t, c); err != nil {
		return err
	}
	if wr.awaitsArtifacts(t) || len(c.otherBuilds) > 0 {
		chans.Notify(wr.wake) // trigger creation of their tasks
	}

	if !t.target.layers {
		return nil
	}
	if err := wr.fetchBlobs(ctx, t.target.image, c.blobs); err != nil {
		return err
	}
	if !t.target.otherBuilds { // do not unpack layers that no engine may need
		wr.deps.Warmed(t.target.image.Repository, c.blobs)
	}
	wr.deps.Images.ConfirmUpstreamLinks(ctx, t.target.image, c.blobs)
	return nil
}

// fetchedManifests returns a manifestReader that fetches manifests from repo and stores them on this node.
func (wr *Warmer) fetchedManifests(ctx context.Context, repo oci.Repository) manifestReader {
	return func(d oci.Digest) (string, []byte, error) {
		mediaType, raw, err := wr.deps.Images.Manifest(ctx, repo, d)
		if err == nil {
			err = wr.checkStored(d)
		}
		return mediaType, raw, err
	}
}

// fetchManifests fetches and stores g's manifests, and returns the content that they list. For a pinned image, a
// missing platform is not an error.
func (wr *Warmer) fetchManifests(ctx context.Context, g target) (content, error) {
	repo := g.image.Repository
	if err := wr.allow(ctx, g); err != nil {
		return content{}, err
	}

	c, err := readContent(wr.fetchedManifests(ctx, repo), g.image.Digest, g.platformList())
	if g.pinned && errors.Is(err, errNoPlatform) {
		err = nil
	}

	if err == nil && g.layers {
		err = wr.correctSizes(ctx, repo, c)
	}
	if err == nil && g.layers && !g.isKept() {
		err = wr.checkPlatform(ctx, g, c)
	}
	return c, err
}

// checkPlatform returns errNoPlatform if an image without an index does not match g's platforms. Such an image declares
// its platform only in its configuration.
func (wr *Warmer) checkPlatform(ctx context.Context, g target, c content) error {
	config := c.plainConfig
	if config.Digest.IsZero() || c.sizes[config.Digest] > oci.MaxManifestBytes {
		return nil
	}

	if err := wr.fetchBlob(ctx, g.image, config); err != nil {
		return err
	}
	_, raw, err := wr.deps.Store.PeekManifest(config.Digest)
	if err != nil {
		return fmt.Errorf("read the image's configuration: %v", err) //nolint:errorlint // "not found" here is not final
	}

	return checkConfigPlatform(raw, g.platformList())
}

// allow returns an error if this node may not fetch g's image. An image that a host reports as running must be public
// or must have been pulled through the farm. This prevents an agent from obtaining private images with the farm's
// credentials by claiming to run them (P12).
func (wr *Warmer) allow(ctx context.Context, g target) error {
	images := wr.deps.Images
	repo := g.image.Repository
	d := g.image.Digest

	if !g.running {
		return images.Allow(ctx, repo, d)
	}
	if images.WasServed(ctx, repo, d) || images.IsPublic(ctx, repo, d) {
		return nil
	}
	return fmt.Errorf("%w: the image is not public and has not been pulled through the farm", oci.ErrDenied)
}

// correctSizes looks up the size of each blob in repo and stores it in c, because the sizes in a manifest are
// untrusted. It stops at the first missing blob.
func (wr *Warmer) correctSizes(ctx context.Context, repo oci.Repository, c content) error {
	for _, blob := range c.blobs {
		size, err := wr.deps.Images.Size(ctx, repo, blob.Digest)
		if err != nil {
			return layerError(repo, blob.Digest, err)
		}
		if size >= 0 {
			c.sizes[blob.Digest] = min(size, maxBlobSize)
		}
	}
	return nil
}

// checkStored verifies that a newly fetched blob is on disk. Its error includes the store's alarm message.
func (wr *Warmer) checkStored(d oci.Digest) error {
	if _, err := wr.deps.Store.Stat(d); err != nil {
		return fmt.Errorf("cannot store the image because there is not enough space, or the disk is failing: %s",
			wr.deps.Store.Usage().Alarm)
	}
	return nil
}

// fetchBlobs fetches an image's blobs concurrently. After the first error, it waits for the fetches in flight and
// returns that error.
func (wr *Warmer) fetchBlobs(ctx context.Context, image oci.Image, blobs []oci.Descriptor) error {
	g, untilError := errgroup.WithContext(ctx)
	for _, blob := range blobs {
		select {
		case wr.fetches <- struct{}{}:
		case <-untilError.Done():
			return cmp.Or(g.Wait(), context.Cause(ctx))
		}

		g.Go(func() error {
			defer func() { <-wr.fetches }()
			return wr.fetchBlob(ctx, image, blob)
		})
	}

	return g.Wait()
}

func (wr *Warmer) fetchBlob(ctx context.Context, image oci.Image, blob oci.Descriptor) error {
	if err := wr.deps.Images.Fetch(ctx, image, blob); err != nil {
		return layerError(image.Repository, blob.Digest, err)
	}
	return wr.checkStored(blob.Digest)
}

var errNoLayer = errors.New("not found")

// layerError adds the layer's digest to err. It uses a fixed message for a missing layer, so that all hosts report the
// same error regardless of its source.
func layerError(repo oci.Repository, d oci.Digest, err error) error {
	if errors.Is(err, oci.ErrNotFound) {
		return fmt.Errorf("the image is incomplete: layer %s was %w in %s", d, errNoLayer, repo)
	}
	return fmt.Errorf("layer %s: %w", d, err)
}

// isFinal reports whether err is a permanent error caused by the image itself, so that retrying cannot help.
func isFinal(err error) bool { return errors.Is(err, errNoLayer) || errors.Is(err, errNoPlatform) }

// progress returns the combined download progress of the given tasks, based on what is currently on disk.
func (wr *Warmer) progress(tasks ...*task) *rolloutpb.HostReply {
	h := &rolloutpb.HostReply{Ready: true}
	sizes := map[oci.Digest]int64{}
	for _, t := range tasks {
		s := t.state()
		h.Ready = h.Ready && s.done
		if s.err != nil && !h.Final {
			h.Error = errorText(s.err)
			h.Final = isFinal(s.err)
		}

		maps.Copy(sizes, s.content.sizes)
		for _, blob := range s.content.blobs {
			if !t.target.layers {
				delete(sizes, blob.Digest)
			}
		}
	}

	for d, size := range sizes {
		h.Total += size
		if _, err := wr.deps.Store.Stat(d); err != nil {
			h.Ready = false
			size = min(size, wr.deps.Store.ReceivedBytes(d))
		}
		h.Bytes += size
	}

	return h
}
