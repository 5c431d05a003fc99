package hosted

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// A graph holds a repository's manifests and the references between them. It is used like a mark-and-sweep collector:
// keep marks the manifests to retain, and removal returns the rest.
type graph struct {
	repo      oci.Repository
	manifests []*catalog.Manifest // newest first
	byDigest  map[oci.Digest]*catalog.Manifest
	tags      []catalog.Tag // most recently set first
	// parts maps each manifest to its parts: its child manifests and its referrers, such as signatures. Retaining a
	// manifest also retains its parts.
	parts  map[oci.Digest][]oci.Digest
	isPart map[oci.Digest]bool
	pins   map[string]oci.Digest // by tag
	warm   []oci.Digest
	// restored holds the time of each restoredMark that still applies, by key.
	restored map[string]time.Time

	kept map[oci.Digest]string // why each manifest is retained, for display
}

// newGraph builds the graph for repo. No manifests are marked as kept yet.
func newGraph(v catalog.View, repo oci.Repository) *graph {
	manifests, tags := slices.Collect(v.Manifests(repo.Path)), v.Tags(repo.Path, "", math.MaxInt)
	restored := applyMarks(v, repo.Path, manifests, tags)
	g := graphOf(repo, manifests, tags)
	g.restored = restored

	for p := range v.Pins() {
		if tag, ok := strings.CutPrefix(p.Name, nameOf(repo).String()+":"); ok {
			g.pins[tag] = p.Digest
		}
	}

	for s := range v.Settings(state.WarmKeys+nameOf(repo).String()+"@", "") {
		g.warm = append(g.warm, digestInKey(s.Key))
	}

	return g
}

// graphOf builds a graph without pins from the given manifests and tags, which it reorders.
func graphOf(repo oci.Repository, manifests []*catalog.Manifest, tags []catalog.Tag) *graph {
	g := &graph{
		repo:      repo,
		manifests: manifests,
		tags:      tags,
		byDigest:  map[oci.Digest]*catalog.Manifest{},
		parts:     map[oci.Digest][]oci.Digest{},
		isPart:    map[oci.Digest]bool{},
		pins:      map[string]oci.Digest{},
		kept:      map[oci.Digest]string{},
	}
	slices.SortStableFunc(g.manifests, func(a, b *catalog.Manifest) int { return cmp.Compare(b.Index, a.Index) })
	slices.SortStableFunc(g.tags, func(a, b catalog.Tag) int { return cmp.Compare(b.Index, a.Index) })

	for _, m := range g.manifests {
		g.byDigest[m.Descriptor.Digest] = m
	}
	for _, m := range g.manifests {
		g.addPart(m.Subject, m.Descriptor.Digest)
		for _, d := range m.Blobs {
			g.addPart(m.Descriptor.Digest, d)
		}
	}
	for _, t := range g.tags {
		g.addPart(subjectOfTag(t), t.Digest)
	}
	g.breakCycles()

	return g
}

// digestInKey returns the digest in the key of a warm or running image, or zero if the key is invalid.
func digestInKey(key string) oci.Digest {
	_, rest, _ := strings.Cut(key, "@")
	text, _, _ := strings.Cut(rest, " ")
	d, _ := oci.ParseDigest(text)
	return d
}

// addRunning adds the manifests that run on any host to g.warm. It compares only digests, because engines know an image
// by whichever address they pulled it from.
func (g *graph) addRunning(v catalog.View) {
	seen := map[oci.Digest]bool{}
	var add func(oci.Digest)
	add = func(d oci.Digest) {
		if seen[d] || g.byDigest[d] == nil {
			return
		}
		seen[d] = true
		g.warm = append(g.warm, d)

		// Podman may report the platform's manifest of an image that was pulled by its index.
		for _, m := range g.manifests {
			if oci.IsIndexType(m.Descriptor.MediaType) && slices.Contains(m.Blobs, d) {
				add(m.Descriptor.Digest)
			}
		}
	}

	for s := range v.Running() {
		add(digestInKey(s.Key))
	}
}

// addPart records that retaining parent also retains part. It ignores self-references and manifests that are not in the
// repository.
func (g *graph) addPart(parent, part oci.Digest) {
	if parent != part && g.byDigest[parent] != nil && g.byDigest[part] != nil {
		g.parts[parent] = append(g.parts[parent], part)
		g.isPart[part] = true
	}
}

// breakCycles finds the manifests that cannot be reached from any top-level manifest, and makes them top-level too.
// This happens only when invalid references form a cycle.
func (g *graph) breakCycles() {
	reached := map[oci.Digest]bool{}
	for d := range g.byDigest {
		if !g.isPart[d] {
			g.markReachable(d, reached)
		}
	}
	maps.DeleteFunc(g.isPart, func(d oci.Digest, _ bool) bool { return !reached[d] })
}

func subjectOfTag(t catalog.Tag) oci.Digest {
	return oci.Image{Tag: t.Name, Digest: t.Digest}.TagSubject()
}

// keep marks manifest d and all its parts as retained. If d is already marked, its original reason is preserved.
func (g *graph) keep(d oci.Digest, reason string) {
	if g.kept[d] != "" || g.byDigest[d] == nil {
		return
	}
	g.kept[d] = reason
	for _, part := range g.parts[d] {
		g.keep(part, "belongs to "+d.Hex()[:12])
	}
}

// keepPinned retains the pinned manifests. If a pinned tag points to a different manifest than its pin, that manifest
// is retained too, because clients will pull it after the pin is removed.
func (g *graph) keepPinned() {
	for _, t := range g.tags {
		if d, ok := g.pins[t.Name]; ok {
			g.keep(d, "pinned as "+t.Name)
			g.keep(t.Digest, "has the tag "+t.Name)
		}
	}
	for tag, d := range g.pins { // a pin can exist without its tag
		g.keep(d, "pinned as "+tag)
	}
}

// checkNotKept returns imageapi.ErrRefused, with the reason, if image's manifest is retained.
func (g *graph) checkNotKept(image oci.Image) error {
	if reason := g.kept[image.Digest]; reason != "" {
		return fmt.Errorf("%w: %s: %s", imageapi.ErrRefused, image, reason)
	}
	return nil
}

// markReachable adds d and, recursively, all its parts to seen.
func (g *graph) markReachable(d oci.Digest, seen map[oci.Digest]bool) {
	if !seen[d] {
		seen[d] = true
		for _, part := range g.parts[d] {
			g.markReachable(part, seen)
		}
	}
}

// removal returns the removal of the given tags and of all manifests that are not retained.
func (g *graph) removal(cause imageapi.Cause, tags []catalog.Tag) removal {
	rm := removal{repo: g.repo, cause: cause, tags: tags}
	for _, m := range g.manifests {
		if g.kept[m.Descriptor.Digest] == "" {
			rm.manifests = append(rm.manifests, m)
		}
	}
	return rm
}

// matches reports whether t has image's tag and digest, where these are set.
func matches(image oci.Image, t catalog.Tag) bool {
	return cmp.Or(image.Tag, t.Name) == t.Name && cmp.Or(image.Digest, t.Digest) == t.Digest
}
