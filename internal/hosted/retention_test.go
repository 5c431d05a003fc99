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

func (f *farm) Pulled(repository string, d oci.Digest) {
	if f.registry != nil {
		f.registry.RecordPull(repository, d)
	}
}

// A repository has manifests that a test knows by names of its own.
type repository struct {
	t      *testing.T
	r      *hosted.Registry
	f      *farm
	config oci.Descriptor
	named  map[string]oci.Descriptor
}

// keeping returns a rule for app that keeps pulled manifests for a minute.
func keeping(tags string, keepTags, keepDigests int) hosted.Rule {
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
	synctest.Test(t, func(t *testing.T) {
		r, f := newRegistry(t, rule)
		test(&repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}})
	})
}

func (p *repository) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

// tryPut pushes m under a name. It is an image unless it lists manifests.
func (p *repository) tryPut(name string, m oci.Manifest, tags ...string) error {
	if m.MediaType, m.ArtifactType = oci.MediaTypeOCIIndex, "test/"+name; m.Manifests == nil {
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

// pushSigned pushes an index with a platform of its own and the platform "base", a referrer, and a signature as cosign
// does.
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

// has fails the test unless the repository has exactly these manifests, sorted and with spaces between them.
func (p *repository) has(want string) {
	p.t.Helper()
	var names []string
	for name, d := range p.named {
		if _, err := p.r.ResolveManifest(p.t.Context(), app, d.Digest); err == nil {
			names = append(names, name)
		}
	}
	if slices.Sort(names); strings.Join(names, " ") != want {
		p.t.Errorf("the repository has %v; want [%s]", names, want)
	}
}

// retains fails the test unless a dry run changes nothing, the real run decides the same, and these manifests stay.
func (p *repository) retains(want string) {
	p.t.Helper()
	before, _ := p.f.Index(p.t.Context())
	dry, err := p.r.Retain(p.t.Context(), true)
	p.must(err)
	if after, _ := p.f.Index(p.t.Context()); after != before {
		p.t.Errorf("a dry run moved the catalog from index %d to %d", before, after)
	}
	done, err := p.r.Retain(p.t.Context(), false)
	if p.must(err); !slices.Equal(dry.Decisions, done.Decisions) {
		p.t.Errorf("the dry run decided %v, and the real one %v", dry.Decisions, done.Decisions)
	}
	p.has(want)
}

func TestRetentionKeepsWhatIsPinnedPulledOrHasAnotherTag(t *testing.T) {
	withRetention(t, keeping("latest", hosted.KeepAll, 2), func(p *repository) {
		p.push("released", "latest", "v1")
		for _, name := range []string{"old", "pinned", "pulled", "previous", "current", "current"} {
			p.push(name, "latest")
		}
		p.pin("stable", "pinned")
		p.pull("pulled")
		p.retains("current pinned previous pulled released")
		time.Sleep(70 * time.Second)
		p.retains("current pinned previous released")
	})
}

func TestRetentionKeepsTheLastAndTheYoungTags(t *testing.T) {
	rule := keeping("pr-*", 1, hosted.KeepAll)
	rule.KeepPushedWithin = 10 * time.Second
	withRetention(t, rule, func(p *repository) {
		p.push("a", "pr-1", "v1")
		p.push("b", "pr-2")
		p.push("c", "pr-2")
		p.push("untagged")
		p.push("untagged", "sha256-"+p.named["untagged"].Digest.Hex()) // no signature
		time.Sleep(rule.KeepPushedWithin)
		p.push("d", "pr-3")
		p.push("e", "pr-4")
		p.retains("a d e untagged")
		time.Sleep(rule.KeepPushedWithin)
		p.retains("a e untagged")
		if tags, _, err := p.r.Tags(p.t.Context(), app, 10, ""); !slices.Equal(tags,
			[]string{"pr-4", "sha256-" + p.named["untagged"].Digest.Hex(), "v1"}) {
			p.t.Errorf("Tags = %v, %v; want pr-4, and those that no rule matches", tags, err)
		}
	})
}

func TestPlatformsAndSignaturesStayAndGoWithTheirIndex(t *testing.T) {
	withRetention(t, keeping("*", 2, 1), func(p *repository) {
		for _, name := range []string{"1", "2", "3"} {
			p.pushSigned(name, "v"+name)
		}
		p.retains("2 2.arm 2.sbom 2.sig 3 3.arm 3.sbom 3.sig base")
		if _, err := p.r.Remove(p.t.Context(),
			oci.Image{Repository: app, Digest: p.named["base"].Digest}); !errors.Is(err, imageapi.ErrRefused) {
			p.t.Errorf("Remove of a platform = %v; want ErrRefused", err)
		}
		_, err := p.r.Remove(p.t.Context(), oci.Image{Repository: app, Tag: "v2"})
		p.must(err)
		p.has("3 3.arm 3.sbom 3.sig base")
	})
}

func TestImagesWithoutARecordOfTheirPushAgeFromTheFirstPrune(t *testing.T) {
	withRetention(t, keeping("*", 1, 1), func(p *repository) {
		p.f.registry = nil
		p.push("a", "v1")
		p.push("b", "v2")
		p.retains("a b")
		p.retains("a b")
		time.Sleep(70 * time.Second)
		p.retains("b")
	})
}

func TestRetentionLosesNoTagThatIsSetMeanwhile(t *testing.T) {
	r, f := newRegistry(t, keeping("latest", hosted.KeepAll, 1))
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
			t.Fatalf("ResolveTag of a tag that was set during a prune = %v; want nil", err)
		}
	}
}

func TestAPinnedImageCannotBeChangedOrDeleted(t *testing.T) {
	withRetention(t, keeping("*", 1, 1), func(p *repository) {
		p.pushSigned("1", "stable")
		p.pin("stable", "1")
		ctx := p.t.Context()
		_, removal := p.r.Remove(ctx, oci.Image{Repository: app, Tag: "stable"})
		for what, err := range map[string]error{
			"push":                   p.tryPut("2", oci.Manifest{}, "v2", "stable"),
			"removal":                removal,
			"deletion of the tag":    p.r.DeleteTag(ctx, app, "stable"),
			"deletion of a platform": p.r.DeleteManifest(ctx, app, p.named["base"].Digest),
			"deletion of a blob":     p.r.DeleteBlob(ctx, app, p.config.Digest),
		} {
			if err == nil || !strings.Contains(err.Error(), "farm.internal/team/app:stable is pinned") {
				p.t.Errorf("%s = %v; want an error that names the pin", what, err)
			}
		}
		p.has("1 1.arm 1.sbom 1.sig base")
		p.pushSigned("1", "stable")
	})
}

func TestATagWhoseRecordIsLostDoesNotInheritTheAgeOfItsDigest(t *testing.T) {
	rule := keeping("pr-*", 0, 1)
	rule.KeepPushedWithin = 10 * time.Second
	withRetention(t, rule, func(p *repository) {
		p.push("a", "pr-1")
		time.Sleep(rule.KeepPushedWithin)
		p.f.registry = nil
		p.push("a", "pr-2")
		p.retains("a")
	})
}

func TestManifestsThatListEachOtherTakeNoImageWithThem(t *testing.T) {
	withRetention(t, keeping("pr-*", 1, 1), func(p *repository) {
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
		p.retains("image")
	})
}

// A client needs only a small push for each index.
func TestManyIndexesOfOneHugeImageDoNotFillTheMemoryOfAList(t *testing.T) {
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
	if mebibytes := (after.TotalAlloc - before.TotalAlloc) >> 20; err != nil ||
		len(images) != indexes || mebibytes > 256 {
		t.Errorf("Images = %d images, %v, and allocates %d MiB; want %d and at most 256 MiB",
			len(images), err, mebibytes, indexes)
	}
}

// The right to push is enough to move the tags of images to an index that lists them. An operator then removes that
// index.
func TestRemovingAnIndexRemovesNoEarlierImageThatItLists(t *testing.T) {
	withRetention(t, keeping("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.pushSigned("1", "v1")
		p.push("2", "latest")
		p.push("evil.arm")
		listed := []oci.Descriptor{p.named["1"], p.named["2"], p.named["evil.arm"]}
		p.must(p.tryPut("evil", oci.Manifest{Manifests: listed}, "v1", "latest"))
		p.push("evil.sig", "sha256-"+p.named["evil"].Digest.Hex()+".sig")
		_, err := p.r.Remove(p.t.Context(), oci.Image{Repository: app, Digest: p.named["evil"].Digest})
		p.must(err)
		p.has("1 1.arm 1.sbom 1.sig 2 base")
	})
}

// Every member may ask the leader for manifests, also without a login.
func TestAFloodOfPullsHidesNoPullFromRetention(t *testing.T) {
	rule := keeping("*", 1, 1)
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
		p.f.writeTime = 10 * time.Millisecond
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
		p.has("deployed new")

		time.Sleep(time.Minute)
		if stored, err := p.f.Settings(p.t.Context(), "pull/", false); len(stored) != len(others)+1 {
			p.t.Errorf("the catalog has %d records of pulls, %v; want %d", len(stored), err, len(others)+1)
		}
	})
}

// An index can list an earlier image and be its referrer too. Each of the two is then a part of the other.
func TestAnEarlierImageDoesNotKeepAnIndexThatListsIt(t *testing.T) {
	withRetention(t, keeping("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.push("1", "latest")
		p.must(p.tryPut("evil", oci.Manifest{Manifests: []oci.Descriptor{p.named["1"]}, Subject: new(p.named["1"])},
			"latest"))
		_, err := p.r.Remove(p.t.Context(), oci.Image{Repository: app, Digest: p.named["evil"].Digest})
		p.must(err)
		p.has("1")
	})
}
