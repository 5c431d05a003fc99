package rollout

import (
	"context"
	"encoding/json"
	"fmt"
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
	if err := wr.allow(ctx, g); err != nil {
		return err
	}

	builds, err := findOtherBuilds(wr.fetchedManifests(ctx, g.image.Repository), g)
	if err != nil {
		return err
	}

	if err := wr.fetchArtifacts(ctx, t, g.image.Repository, builds); err != nil {
		return fmt.Errorf("other builds for the same platform: %w", err)
	}
	return nil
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
