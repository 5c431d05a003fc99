package rollout

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxOtherBuilds limits the result of otherBuilds, because downloading each build may count as a pull.
const maxOtherBuilds = 8

// otherBuilds parses raw as an index and returns the manifests that an engine on one of the platforms may prefer to the
// chosen ones, such as a variant for a newer processor or a copy with zstd layers.
func otherBuilds(raw []byte, platforms []string, chosen []oci.Digest) (others []oci.Digest) {
	var index struct{ Manifests []indexEntry }
	_ = json.Unmarshal(raw, &index) // choosePlatforms reports the error

	for _, e := range index.Manifests {
		isRequested := func(platform string) bool {
			return strings.HasPrefix(platform+"/", e.Platform.OS+"/"+e.Platform.Architecture+"/")
		}
		if e.Platform != nil && slices.ContainsFunc(platforms, isRequested) && !slices.Contains(chosen, e.Digest) {
			others = append(others, e.Digest)
		}
	}
	return others[:min(len(others), maxOtherBuilds)]
}

// builds parses raw as the index of g's image, and returns the manifests that g refers to. It returns nothing for an
// image without an index.
func (g target) builds(raw []byte) []oci.Digest {
	chosen, _ := choosePlatforms(raw, g.platformList()) // the image's main task reports any error
	if g.otherBuilds {
		return otherBuilds(raw, g.platformList(), chosen)
	}
	return chosen
}

// keptBuilds returns the target with which a server that keeps the layers of g's image fetches its other builds.
func (g target) keptBuilds() target {
	g.layers = true
	g.otherBuilds = true
	return g.withPart(buildsPart)
}

// otherBuildTargets returns the targets for the other builds of t's image and for their artifacts. A node cannot know
// which build an engine will choose, so the servers that keep an image for outages store all of them.
func (wr *Warmer) otherBuildTargets(t *task) []target {
	g := t.target
	if g.isArtifact() || !g.layers || len(t.state().content.otherBuilds) == 0 {
		return nil
	}

	staysWarmOnServer := wr.deps.Members.Self().Server && wr.follower.latest().plan.staysWarm(g.image)
	if !g.isKept() && !staysWarmOnServer {
		return nil
	}
	if wr.isReplicated(wr.deps.Catalog.Local(), g.image) {
		return nil
	}

	g.otherBuilds = true
	targets := []target{g.withPart(buildsPart), g.withPart(attestationsPart)}
	if !g.running {
		targets = append(targets, g.withPart(signaturesPart), g.withPart(bundlesPart))
	}
	return targets
}

// fetchOtherBuilds fetches the manifests and blobs of the other builds of a task's image.
func (wr *Warmer) fetchOtherBuilds(ctx context.Context, t *task) error {
	g := t.target
	repo := g.image.Repository
	if err := wr.awaitMainBuild(ctx, g); err != nil {
		return err
	}
	if err := wr.allow(ctx, g); err != nil {
		return err
	}

	builds, err := findOtherBuilds(wr.fetchedManifests(ctx, repo), g)
	if err != nil {
		return err
	}

	// Fetch the complete builds even if the registry lacks a layer of another build.
	var incomplete error
	builds = slices.DeleteFunc(builds, func(d oci.Digest) bool {
		c, _ := readManifests(wr.fetchedManifests(ctx, repo), []oci.Digest{d}, nil) // fetchArtifacts reports errors
		err := wr.correctSizes(ctx, repo, c)
		if isFinal(err) {
			incomplete = err
		}
		return isFinal(err)
	})

	if err := cmp.Or(wr.fetchArtifacts(ctx, t, repo, builds), incomplete); err != nil {
		return fmt.Errorf("other builds for the same platform: %w", err)
	}
	return nil
}

// awaitMainBuild blocks until the task for g's image has made its first attempt, so that other builds do not share the
// upstream link with a download that a command is waiting for.
func (wr *Warmer) awaitMainBuild(ctx context.Context, g target) error {
	hasTried := func() bool {
		t := wr.currentTasks()[g.main()]
		return t == nil || t.state().hasTried()
	}
	wr.changed.await(ctx, math.MaxInt64, hasTried)
	return ctx.Err()
}

// findOtherBuilds reads g's image, including any nested indexes, and returns its other builds.
func findOtherBuilds(read manifestReader, g target) ([]oci.Digest, error) {
	c, err := readContent(read, g.image.Digest, g.platformList())
	return c.otherBuilds[:min(len(c.otherBuilds), maxOtherBuilds)], err
}

// findPulledBuilds records which other builds of a pinned image this node has stored, so that it protects them even if
// no server has space for them.
func (wr *Warmer) findPulledBuilds(t *task) {
	if others := t.state().content.otherBuilds; t.target.pinned && len(others) > 0 {
		c, _ := readManifests(wr.deps.Store.PeekManifest, slices.Clone(others), t.target.platformList())
		t.update(func(s *taskState) { s.pulledBuilds = c.sizes })
	}
}
