package hosted_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func (f *farm) Pushed(ctx context.Context, put catalog.PutManifest, index uint64, node, user string) {
	if f.registry != nil {
		f.registry.RecordPush(ctx, put, index, node, user)
	}
}

func (f *farm) Check(v catalog.View, action catalog.Action) error {
	if f.registry == nil {
		return nil
	}
	return f.registry.CheckPins(v, action)
}

func (f *farm) Surround(v catalog.View, action catalog.Action) (before, after []catalog.Action) {
	if f.registry == nil {
		return nil, nil
	}
	return f.registry.Surround(v, action)
}

func (f *farm) Pulled(repository string, d oci.Digest) {
	if f.registry != nil {
		f.registry.RecordPull(repository, d)
	}
}

// A repository is a test fixture that lets tests refer to manifests by short names.
type repository struct {
	t      *testing.T
	r      *hosted.Registry
	f      *farm
	config oci.Descriptor
	named  map[string]oci.Descriptor
}

// keepRule returns a retention rule for the test repository. The rule keeps pulled manifests for one minute.
func keepRule(tags string, keepTags, keepDigests int) hosted.Rule {
	match, _ := auth.ParsePattern("team/*")
	return hosted.Rule{
		Match:            match,
		Tags:             tags,
		KeepTags:         keepTags,
		KeepDigests:      keepDigests,
		KeepPulledWithin: time.Minute,
	}
}

// withRetention runs a test in virtual time, with an empty repository.
func withRetention(t *testing.T, rule hosted.Rule, test func(*repository)) {
	t.Helper()
	withRules(t, []hosted.Rule{rule}, test)
}

func withRules(t *testing.T, rules []hosted.Rule, test func(*repository)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r, f := newRegistry(t, rules...)
		test(&repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}})
	})
}

func (p *repository) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

// tryPut pushes m and records it under name. It pushes an index if m lists manifests, and an image otherwise.
func (p *repository) tryPut(name string, m oci.Manifest, tags ...string) error {
	m.MediaType = oci.MediaTypeOCIIndex
	m.ArtifactType = "test/" + name
	if m.Manifests == nil {
		m.MediaType = oci.MediaTypeOCIManifest
		m.Config = &p.config
	}

	raw, err := json.Marshal(m)
	p.must(err)
	d := oci.FromBytes(oci.SHA256, raw)
	p.named[name] = oci.Descriptor{MediaType: m.MediaType, Digest: d, Size: int64(len(raw))}
	return p.r.PutManifest(p.t.Context(), app,
		hosted.PushedManifest{Digest: d, MediaType: m.MediaType, Raw: raw, Manifest: m, Tags: tags})
}

func (p *repository) push(name string, tags ...string) {
	p.must(p.tryPut(name, oci.Manifest{}, tags...))
}

// pushSigned pushes an index with two platform manifests: a unique manifest and the shared manifest "base". It also
// pushes a referrer and a cosign-style signature for the index.
func (p *repository) pushSigned(name, tag string) {
	p.push("base")
	p.push(name + ".arm")
	p.must(p.tryPut(name, oci.Manifest{Manifests: []oci.Descriptor{p.named["base"], p.named[name+".arm"]}}, tag))
	p.must(p.tryPut(name+".sbom", oci.Manifest{Subject: new(p.named[name])}))
	p.push(name+".sig", "sha256-"+p.named[name].Digest.Hex()+".sig")
}

func (p *repository) pull(name string) {
	_, err := p.r.ResolveManifest(auth.WithCaller(p.t.Context(), auth.Caller{Arrived: time.Now()}), app,
		p.named[name].Digest)
	p.must(err)
}

func (p *repository) pin(tag, name string) {
	_, err := p.f.Apply(p.t.Context(), "", catalog.PutPin{Name: app.String() + ":" + tag, Digest: p.named[name].Digest})
	p.must(err)
}

// checkManifests checks that the repository contains exactly the manifests in want, a sorted, space-separated list.
func (p *repository) checkManifests(want string) {
	p.t.Helper()
	var names []string
	for name, d := range p.named {
		if _, err := p.r.ResolveManifest(p.t.Context(), app, d.Digest); err == nil {
			names = append(names, name)
		} else if !errors.Is(err, oci.ErrNotFound) {
			p.t.Errorf("ResolveManifest(%s) = %v; want nil or %v", name, err, oci.ErrNotFound)
		}
	}
	if slices.Sort(names); strings.Join(names, " ") != want {
		p.t.Errorf("manifests in repository = %v; want [%s]", names, want)
	}
}

// checkRetain applies the retention rules and checks that only the manifests in want remain. It also checks that a dry
// run makes the same decisions without changing the catalog.
func (p *repository) checkRetain(want string) {
	p.t.Helper()
	before, _ := p.f.Index(p.t.Context())
	dry, err := p.r.Retain(p.t.Context(), true)
	p.must(err)
	if after, _ := p.f.Index(p.t.Context()); after != before {
		p.t.Errorf("dry run changed the catalog index from %d to %d; want no change", before, after)
	}

	done, err := p.r.Retain(p.t.Context(), false)
	if p.must(err); !slices.Equal(dry.Decisions, done.Decisions) {
		p.t.Errorf("dry run decisions = %v; want %v, as in the real run", dry.Decisions, done.Decisions)
	}
	p.checkManifests(want)
}

func TestRetentionKeepsPinnedPulledAndTaggedImages(t *testing.T) {
	withRetention(t, keepRule("latest", hosted.KeepAll, 2), func(p *repository) {
		p.push("released", "latest", "v1")
		for _, name := range []string{"old", "pinned", "pulled", "previous", "current", "current"} {
			p.push(name, "latest")
		}
		p.pin("stable", "pinned")
		p.pull("pulled")
		p.checkRetain("current pinned previous pulled released")

		time.Sleep(70 * time.Second)
		p.checkRetain("current pinned previous released")
	})
}

// With COSIGN_REPOSITORY, cosign 3 pushes signatures without tags to a repository that lacks their subjects.
func TestRetentionKeepsReferrersOfImagesElsewhere(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		other := oci.Repository{Upstream: app.Upstream, Path: "other"}
		imports := oci.ImportRepository(app.Upstream, oci.Repository{Upstream: "docker.io", Path: "library/app"})
		sign := func(name string, repo oci.Repository) oci.Digest {
			m := manifestOf(p.t, pushBlob(p.t, p.r, name))
			if repo.Path != "" {
				_, err := p.f.Apply(p.t.Context(), "", catalog.PutManifest{
					Repository: repo.Path,
					Descriptor: oci.Descriptor{MediaType: m.MediaType, Digest: m.Digest, Size: 1},
				})
				p.must(err)
			}
			p.must(p.tryPut(name+".sig", oci.Manifest{Subject: &oci.Descriptor{Digest: m.Digest}}))
			return m.Digest
		}

		p.must(p.r.DeleteManifest(p.t.Context(), other, sign("deleted", other)))
		p.must(p.r.DeleteManifest(p.t.Context(), app, sign("deleted-here", app)))
		p.push("old")
		p.push("untagged")
		sign("hosted", other)
		sign("upstream", oci.Repository{})
		p.must(p.r.DeleteManifest(p.t.Context(), imports, sign("imported", imports)))
		p.must(p.tryPut("nested.sig", oci.Manifest{Subject: new(p.named["hosted.sig"])}))

		p.retainLater("deleted-here.sig deleted.sig hosted.sig imported.sig nested.sig untagged upstream.sig")
		p.must(p.r.EraseDeleted(p.t.Context())) // until now, their images could have been restored
		p.retainLater("hosted.sig imported.sig nested.sig untagged upstream.sig")
	})
}

func TestRetentionRemovesIndexThatListsItsSubject(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		p.push("child")
		child := p.named["child"]
		p.must(p.tryPut("cycle", oci.Manifest{Manifests: []oci.Descriptor{child}, Subject: &child}))
		p.push("new")
		p.retainLater("new")
	})
}

func TestRetentionKeepsLatestAndRecentTags(t *testing.T) {
	rule := keepRule("pr-*", 1, hosted.KeepAll)
	rule.KeepPushedWithin = 10 * time.Second
	withRetention(t, rule, func(p *repository) {
		p.push("a", "pr-1", "v1")
		p.push("b", "pr-2")
		p.push("c", "pr-2")
		p.push("untagged")
		p.push("untagged", "sha256-"+p.named["untagged"].Digest.Hex()) // this tag only resembles a signature tag

		time.Sleep(rule.KeepPushedWithin)
		p.push("d", "pr-3")
		p.push("e", "pr-4")
		p.checkRetain("a d e untagged")

		time.Sleep(rule.KeepPushedWithin)
		p.checkRetain("a e untagged")
		tags, _, err := p.r.Tags(p.t.Context(), app, 10, "")
		if !slices.Equal(tags, []string{"pr-4", "sha256-" + p.named["untagged"].Digest.Hex(), "v1"}) {
			p.t.Errorf("Tags() = %v, %v; want pr-4 and the tags that match no rule", tags, err)
		}
	})
}

// Platform manifests, referrers and signatures are kept or removed together with their index.
func TestRetentionTreatsSignedIndexAsUnit(t *testing.T) {
	withRetention(t, keepRule("*", 2, 1), func(p *repository) {
		for _, name := range []string{"1", "2", "3"} {
			p.pushSigned(name, "v"+name)
		}
		p.checkRetain("2 2.arm 2.sbom 2.sig 3 3.arm 3.sbom 3.sig base")

		err := p.tryRemove(p.t.Context(), oci.Image{Repository: app, Digest: p.named["base"].Digest})
		if !errors.Is(err, imageapi.ErrRefused) {
			p.t.Errorf("Remove(platform manifest) = %v; want ErrRefused", err)
		}

		err = p.tryRemove(p.t.Context(), oci.Image{Repository: app, Tag: "v2"})
		p.must(err)
		p.checkManifests("3 3.arm 3.sbom 3.sig base")
	})
}

func TestRetentionCountsReplacedSignaturesLast(t *testing.T) {
	withRetention(t, keepRule("*", hosted.KeepAll, 3), func(p *repository) {
		for _, name := range []string{"a", "b", "c"} {
			p.push(name)
			tag := "sha256-" + p.named[name].Digest.Hex() + ".att"
			p.push(name+".replaced", tag)
			p.push(name+".att", tag)
		}

		time.Sleep(2 * time.Hour)
		p.checkRetain("a a.att b b.att c c.att")
	})
}

// If an image has no push record, its age is measured from the first retention run that sees it.
func TestRetentionWithoutPushRecords(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		p.f.registry = nil
		p.push("a", "v1")
		p.push("b", "v2")
		p.checkRetain("a b")
		p.checkRetain("a b")

		time.Sleep(70 * time.Second)
		p.checkRetain("b")
	})
}

func TestRetentionKeepsTagCreatedDuringRun(t *testing.T) {
	r, f := newRegistry(t, keepRule("latest", hosted.KeepAll, 1))
	p := &repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}}
	for i := range 30 {
		old := fmt.Sprint("old", i)
		p.push(old, "latest")
		p.push("new", "latest")

		var pruning sync.WaitGroup
		pruning.Go(func() { _, _ = r.Retain(t.Context(), false) })
		result, err := f.Apply(t.Context(), "",
			catalog.PutTag{Repository: app.Path, Tag: old, Digest: p.named[old].Digest})
		pruning.Wait()
		p.must(err)

		if _, _, err := r.ResolveTag(t.Context(), app, old); result.Err == nil && err != nil {
			t.Fatalf("ResolveTag(tag set during a retention run) = %v; want nil", err)
		}
	}

	// Force the race by setting the tag after Retain has selected the manifest for removal.
	p.push("selected", "latest")
	p.push("new", "latest")
	f.onTransact = func() {
		result, err := f.Apply(t.Context(), "",
			catalog.PutTag{Repository: app.Path, Tag: "late", Digest: p.named["selected"].Digest})
		p.must(errors.Join(err, result.Err))
	}
	_, err := r.Retain(t.Context(), false)
	p.must(err)
	if _, _, err := r.ResolveTag(t.Context(), app, "late"); err != nil {
		t.Errorf("ResolveTag(tag set just before the removal) = %v; want nil", err)
	}
}

func TestPinBlocksOverwriteAndDelete(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		p.pushSigned("1", "stable")
		p.pin("stable", "1")

		ctx := p.t.Context()
		removeErr := p.tryRemove(ctx, oci.Image{Repository: app, Tag: "stable"})
		for what, err := range map[string]error{
			"PutManifest":    p.tryPut("2", oci.Manifest{}, "v2", "stable"),
			"Remove":         removeErr,
			"DeleteTag":      p.r.DeleteTag(ctx, app, "stable"),
			"DeleteManifest": p.r.DeleteManifest(ctx, app, p.named["base"].Digest),
			"DeleteBlob":     p.r.DeleteBlob(ctx, app, p.config.Digest),
		} {
			if err == nil || !strings.Contains(err.Error(), "farm.internal/team/app:stable is pinned") {
				p.t.Errorf("%s() = %v; want an error that identifies the pinned tag", what, err)
			}
		}

		p.checkManifests("1 1.arm 1.sbom 1.sig base")
		p.pushSigned("1", "stable")
	})
}

// A tag without a push record must not inherit the age of an earlier push of the same digest.
func TestRetentionTreatsUnrecordedTagAsNew(t *testing.T) {
	rule := keepRule("pr-*", 0, 1)
	rule.KeepPushedWithin = 10 * time.Second
	withRetention(t, rule, func(p *repository) {
		p.push("a", "pr-1")
		time.Sleep(rule.KeepPushedWithin)
		p.f.registry = nil
		p.push("a", "pr-2")
		p.checkRetain("a")
	})
}

func TestRetentionKeepsImageReferencedByCyclicIndexes(t *testing.T) {
	withRetention(t, keepRule("pr-*", 1, 1), func(p *repository) {
		p.push("image")
		a, b := oci.FromBytes(oci.SHA256, []byte("a")), oci.FromBytes(oci.SHA256, []byte("b"))
		for _, d := range []oci.Digest{a, b} {
			_, err := p.f.Apply(p.t.Context(), "", catalog.PutManifest{
				Repository: app.Path,
				Descriptor: oci.Descriptor{Digest: d},
				Optional:   []oci.Digest{a, b, p.named["image"].Digest},
			})
			p.must(err)
		}
		p.checkRetain("image")
	})
}

// A client can cheaply push many indexes that reference one huge image. Listing them must not exhaust memory.
func TestListingManyIndexesUsesBoundedMemory(t *testing.T) {
	r, f := newRegistry(t)
	put := func(name string, blobs, optional []oci.Digest) oci.Digest {
		d := oci.FromBytes(oci.SHA256, []byte(name))
		result, err := f.Apply(t.Context(), "", catalog.PutManifest{
			Repository: "stolen",
			Descriptor: oci.Descriptor{Digest: d, Size: 1},
			Blobs:      blobs,
			Optional:   optional,
		})
		if err = errors.Join(err, result.Err); err != nil {
			t.Fatal(err)
		}
		return d
	}

	const indexes = 1000
	layers := make([]oci.Digest, 10_000)
	for i := range layers {
		layers[i] = oci.FromBytes(oci.SHA256, fmt.Append(nil, i))
	}
	huge := put("huge", nil, layers)
	for i := range indexes {
		put(fmt.Sprint("index ", i), []oci.Digest{huge}, nil)
	}

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	images, err := r.Images(t.Context())
	runtime.ReadMemStats(&after)
	mebibytes := (after.TotalAlloc - before.TotalAlloc) >> 20
	if err != nil || len(images) != indexes || mebibytes > 256 {
		t.Errorf("Images() = %d images, %v and allocated %d MiB; want %d images and at most 256 MiB",
			len(images), err, mebibytes, indexes)
	}
}

func TestImagesAreSharedUntilCatalogChanges(t *testing.T) {
	withRetention(t, keepRule("*", 10, 10), func(p *repository) {
		list := func(want int) []imageapi.Image {
			images, err := p.r.Images(p.t.Context())
			if err != nil || len(images) != want {
				p.t.Fatalf("Images() = %v, %v; want %d images", images, err, want)
			}
			return images
		}

		p.push("a", "1")
		if first, second := list(1), list(1); &first[0] != &second[0] {
			p.t.Error("Images() listed an unchanged catalog again; want the earlier result")
		}

		p.push("b", "2")
		list(2)
	})
}

// Removing an index must keep the images that existed before it, even if an attacker listed them in the index and
// moved their tags to it.
func TestRemoveIndexKeepsPreexistingImages(t *testing.T) {
	withRetention(t, keepRule("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.pushSigned("1", "v1")
		p.push("2", "latest")
		p.push("evil.arm")
		listed := []oci.Descriptor{p.named["1"], p.named["2"], p.named["evil.arm"]}
		p.must(p.tryPut("evil", oci.Manifest{Manifests: listed}, "v1", "latest"))
		p.push("evil.sig", "sha256-"+p.named["evil"].Digest.Hex()+".sig")

		err := p.tryRemove(p.t.Context(), oci.Image{Repository: app, Digest: p.named["evil"].Digest})
		p.must(err)
		p.checkManifests("1 1.arm 1.sbom 1.sig 2 base")
	})
}

// Retention must not miss a real pull during a flood of manifest requests, which any member can send to the catalog
// leader without credentials.
func TestRetentionKeepsPulledImageDuringPullFlood(t *testing.T) {
	rule := keepRule("*", 1, 1)
	rule.KeepPulledWithin = time.Hour
	withRetention(t, rule, func(p *repository) {
		p.push("deployed", "v1")
		p.push("new", "v2")

		var others []oci.Digest
		for i := range 1100 {
			others = append(others, oci.FromBytes(oci.SHA256, fmt.Append(nil, i)))
			_, err := p.f.Catalog.Apply(p.t.Context(), "",
				catalog.PutManifest{Repository: "other", Descriptor: oci.Descriptor{Digest: others[i]}})
			p.must(err)
		}

		p.f.writeDelay = 10 * time.Millisecond
		ctx, cancel := context.WithCancel(auth.WithCaller(p.t.Context(), auth.Caller{Arrived: time.Now()}))
		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()
		running.Go(func() { _ = p.r.Run(ctx) })

		for _, d := range others {
			_, err := p.f.Manifest(ctx, "other", d, false)
			p.must(err)
		}
		p.pull("deployed")
		_, err := p.r.Retain(p.t.Context(), false)
		p.must(err)
		p.checkManifests("deployed new")

		time.Sleep(time.Minute)
		if stored, err := p.f.Settings(p.t.Context(), "pull/", false); len(stored) != len(others)+1 {
			p.t.Errorf("catalog contains %d pull records (error: %v); want %d", len(stored), err, len(others)+1)
		}
	})
}

// Removing an index must succeed and keep an existing image, even if the index forms a cycle by both listing that image
// and naming it as its subject.
func TestRemoveIndexThatListsItsSubject(t *testing.T) {
	withRetention(t, keepRule("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.push("1", "latest")
		p.must(p.tryPut("evil", oci.Manifest{Manifests: []oci.Descriptor{p.named["1"]}, Subject: new(p.named["1"])},
			"latest"))
		err := p.tryRemove(p.t.Context(), oci.Image{Repository: app, Digest: p.named["evil"].Digest})
		p.must(err)
		p.checkManifests("1")
	})
}

// retainLater waits until no image counts as recently pulled, and then calls checkRetain.
func (p *repository) retainLater(want string) {
	p.t.Helper()
	time.Sleep(2 * time.Minute)
	p.checkRetain(want)
}

func (p *repository) remove(name string) {
	p.must(p.r.DeleteManifest(p.t.Context(), app, p.named[name].Digest))
}

// A restore adds the manifests in this order, so a pinned image must not become newer than other untagged images.
func TestContentsKeepsOrderOfPinnedUntaggedImage(t *testing.T) {
	withRetention(t, keepRule("*", 2, 2), func(p *repository) {
		p.push("tagged", "latest")
		p.push("pinned")
		p.push("newest")
		p.pin("latest", "pinned")
		v, err := p.f.Latest(p.t.Context())
		p.must(err)

		image := func(tag, name string) oci.Image {
			return oci.Image{Repository: app, Tag: tag, Digest: p.named[name].Digest}
		}
		want := []oci.Image{image("", "tagged"), image("", "pinned"), image("", "newest"), image("latest", "pinned")}
		if got := p.r.Contents(v); !slices.Equal(got, want) {
			p.t.Errorf("Contents() = %v; want %v", got, want)
		}
	})
}

func TestDeletedTagKeepsVersionsUntilDisplaced(t *testing.T) {
	withRetention(t, keepRule("*", 2, 2), func(p *repository) {
		for _, name := range []string{"v1", "v2", "v3", "bad"} {
			p.push(name, "latest")
		}
		p.remove("bad")
		p.retainLater("v2 v3")

		p.push("a", "a")
		p.retainLater("a v2 v3")

		p.push("b", "b")
		p.retainLater("a b")
	})
}

func TestDeletedTagKeepsVersionsWithoutLastPush(t *testing.T) {
	withRetention(t, keepRule("*", 2, 2), func(p *repository) {
		p.push("good", "latest")
		p.push("bad", "latest")
		p.remove("bad")

		// Retain deletes the record of the bad push once it is 90 days old.
		pushes, err := p.f.Settings(p.t.Context(), "push/", false)
		p.must(err)
		_, err = p.f.Apply(p.t.Context(), "", catalog.SetSetting{Key: pushes[1].Key})
		p.must(err)

		p.retainLater("good")
	})
}

func TestDeletedTagKeepsVersionsIfImageRemains(t *testing.T) {
	withRetention(t, keepRule("*", 2, 2), func(p *repository) {
		p.push("good", "latest")
		p.push("bad", "latest", "build-2")
		err := p.tryRemove(p.t.Context(), oci.Image{Repository: app, Tag: "latest"})
		p.must(err)

		p.retainLater("bad good")
	})
}

func TestDeletedTagWithoutVersionsDisplacesNothing(t *testing.T) {
	withRetention(t, keepRule("*", 2, 2), func(p *repository) {
		p.push("good", "latest")
		for _, tag := range []string{"latest", "pr-1", "pr-2"} {
			p.push("bad-"+tag, tag)
			p.remove("bad-" + tag)
		}

		p.retainLater("good")
	})
}

func TestRetentionRejectsMisspelledRule(t *testing.T) {
	keep := func(match, tags string) hosted.Rule {
		rule := keepRule(tags, hosted.KeepAll, hosted.KeepAll)
		rule.Match, _ = auth.ParsePattern(match)
		return rule
	}
	general := keepRule("*", 1, 1)

	for _, c := range []struct {
		name       string
		rules      []hosted.Rule
		isRejected bool
	}{
		{"missing wildcard", []hosted.Rule{keep("team", "v*"), general}, true},
		{"missing wildcard for all tags", []hosted.Rule{keep("team", "*"), general}, true},
		{"extra wildcard", []hosted.Rule{keep("team/app/*", "v*"), general}, true},
		{"regular expression", []hosted.Rule{keep("team/*", "v.*"), general}, true},
		{"upper case", []hosted.Rule{keep("team/*", "V*"), general}, true},
		{"correct", []hosted.Rule{keep("team/*", "v*"), general}, false},
		{"version", []hosted.Rule{keep("team/*", "v1.*"), general}, false},
		{"unused version", []hosted.Rule{keep("team/*", "v2.*"), general}, false}, // resembles v20.0
		{"unused version format", []hosted.Rule{keep("team/*", "v*.*.*"), general}, false},
		{"unused short format", []hosted.Rule{keep("team/*", "v?.*.*"), general}, false},
		{"dot in use", []hosted.Rule{keep("team/*", "nightly.*"), general}, false},
		{"unused tags", []hosted.Rule{keep("team/*", "hotfix-*"), general}, false},
		{"unused repositories", []hosted.Rule{keep("other/*", "v*"), general}, false},
		{"both spellings", []hosted.Rule{keep("team/app/*", "v*"), keep("team/app", "v*"), general}, false},
		{"nothing at risk", []hosted.Rule{keep("team", "v*")}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, f := newRegistry(t, c.rules...)
				p := &repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}}
				for _, tag := range []string{"v1.0", "v20.0", "nightly.1", "nightly"} {
					p.push(tag, tag)
				}

				_, err := r.Retain(t.Context(), false)
				if !c.isRejected {
					p.must(err)
					return
				}
				if !errors.Is(err, imageapi.ErrRefused) || !strings.Contains(err.Error(), "rule 1 ") {
					t.Errorf("Retain() = %v; want ErrRefused for rule 1", err)
				}
				if alarm := r.RuleAlarm(f.Local()); alarm == nil || strings.Contains(alarm.Error(), "team/app") {
					t.Errorf("RuleAlarm() = %v; want an alarm that names no image", alarm)
				}
				p.checkManifests("nightly nightly.1 v1.0 v20.0")
			})
		})
	}
}

func TestRetentionRejectsRuleThatMissesUntagged(t *testing.T) {
	for _, c := range []struct {
		name, tags string
		isRejected bool
	}{
		{"all images", "*", true},
		{"only tags", "v*", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				keep := keepRule(c.tags, hosted.KeepAll, hosted.KeepAll)
				keep.Match, _ = auth.ParsePattern("team")
				r, f := newRegistry(t, keep, keepRule("*", hosted.KeepAll, 1))
				p := &repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}}
				p.push("a")
				p.push("b")
				time.Sleep(2 * time.Hour)

				_, err := r.Retain(t.Context(), false)
				if !c.isRejected {
					p.must(err)
					return
				}
				if !errors.Is(err, imageapi.ErrRefused) || !strings.Contains(err.Error(), "team/app@sha256:") {
					t.Errorf("Retain() = %v; want ErrRefused with an untagged image", err)
				}
				p.checkManifests("a b")
			})
		})
	}
}
