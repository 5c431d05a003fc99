package mirror_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// The store has a manifest in memory only after a failed write, and also during a write. p2pctl pin needs it on disk.
func TestFetchingAManifestThatIsOnlyInMemoryStoresIt(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		d, temporary := f.put(publicRepo, "latest", ""), filepath.Join(f.dirs[1], "partial")
		f.check("break the disk", os.Remove(temporary), nil)
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("a pull", err, nil)
		_, err = f.stores[1].Stat(d)
		f.check("Stat after the failed write", err, oci.ErrNotFound)

		f.check("mend the disk", os.Mkdir(temporary, 0o755), nil)
		_, _, err = f.mirrors[1].Images().Manifest(f.t.Context(), publicRepo, d)
		f.check("Manifest", err, nil)
		_, err = f.stores[1].Stat(d)
		f.check("Stat after Manifest", err, nil)
	})
}

// A falseTypeCatalog has every manifest, with the media type that an agent has given it in its own repository.
type falseTypeCatalog struct{ mirror.Hosted }

func (falseTypeCatalog) ResolveManifest(context.Context, oci.Repository, oci.Digest) (string, error) {
	return "text/plain", nil
}

// The stored media type counts for all repositories. Two pushes of an agent make hosted.on_push read one manifest twice at once.
func TestWarmingAManifestStoresNoMediaTypeOfTheCatalog(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.catalog.Hosted = falseTypeCatalog{}
		d, temporary := f.put(publicRepo, "latest", ""), filepath.Join(f.dirs[1], "partial")
		f.check("break the disk", os.Remove(temporary), nil) // the manifest stays in memory only, as during a write
		byDigest := oci.Reference{Digest: d}
		want, err := f.mirrors[1].Manifest(f.t.Context(), publicRepo, byDigest, nil, false)
		f.check("a pull", err, nil)

		f.check("mend the disk", os.Mkdir(temporary, 0o755), nil)
		_, _, err = f.mirrors[1].Images().Manifest(f.t.Context(), hostedRepo, d)
		f.check("Manifest", err, nil)
		got, err := f.mirrors[1].Manifest(f.t.Context(), publicRepo, byDigest, nil, false)
		if err != nil || got.MediaType != want.MediaType {
			f.t.Errorf("a pull from the upstream has the media type %q, %v; want %q", got.MediaType, err, want.MediaType)
		}
	})
}

// Registries answer 404 when the client does not accept the type of the manifest.
func TestAQuestionForOtherMediaTypesHidesNoLastKnownDigest(t *testing.T) {
	for _, c := range []struct {
		accept []string
		known  bool
	}{
		{[]string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList}, true},
		{[]string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList, oci.MediaTypeOCIManifest}, false},
	} {
		inFarm(t, 1, nil, func(f *farm) {
			want := f.put(publicRepo, "latest", "")
			_, err := f.pull(0, "", publicRepo, latest)
			f.check("a pull", err, nil)
			time.Sleep(time.Second)
			f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 404})
			q := tracker.Question{Kind: tracker.ResolveTag, Anonymous: true, Repository: publicRepo, Reference: latest, Accept: c.accept}
			_, err = f.mirrors[0].Document(f.t.Context(), q)
			f.check("the question of mallory", err, oci.ErrNotFound)

			if !c.known {
				want = oci.Digest{}
			}
			if got, _ := f.mirrors[0].Images().LastKnown(publicRepo, "latest", true); got != want {
				f.t.Errorf("LastKnown after a 404 for %q = %q; want %q", c.accept, got, want)
			}
		})
	}
}

// The question of mallory arrives after the leader has stored the warm, and before this node has read the plan.
func TestAQuestionForOtherMediaTypesKeepsNoDigestFromBeforeAWarm(t *testing.T) {
	for _, outage := range []bool{false, true} {
		inFarm(t, 1, nil, func(f *farm) {
			f.put(publicRepo, "latest", "old")
			_, err := f.pull(0, "", publicRepo, latest)
			f.check("a pull", err, nil)
			time.Sleep(time.Second)
			warmed := time.Now()
			time.Sleep(time.Second)
			_, err = f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeDockerManifest, []byte(`{"schemaVersion":2}`)) // the hub ignores Accept
			f.check("PutManifest", err, nil)
			q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Accept: []string{oci.MediaTypeDockerManifest}}
			_, err = f.mirrors[0].Document(f.t.Context(), q)
			f.check("the question of mallory", err, nil)
			want := f.put(publicRepo, "latest", "new")
			_, err = f.pull(0, "", publicRepo, oci.Reference{Digest: want})
			f.check("a pull by digest", err, nil)

			f.mirrors[0].Images().ExpireTag(oci.Image{Repository: publicRepo, Tag: "latest", Digest: want}, warmed)
			if outage {
				f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 429, Wait: tagTTL})
			}
			if got, err := f.pull(0, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("a pull after the warm (outage: %v) = %s, %v; want %s", outage, got.Digest, err, want)
			}
		})
	}
}

// An agent cannot make pin take the upstream's present digest instead of the one that hosts run (P12).
func TestAQuestionWithoutARightHidesNoLastKnownDigest(t *testing.T) {
	inFarm(t, 1, func(c *hub.Config, _ *mirror.Upstream) { c.Hide = true }, func(f *farm) {
		want := f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		time.Sleep(2 * tagTTL)
		for _, accept := range [][]string{nil, {oci.MediaTypeOCIManifest}} {
			for _, q := range []tracker.Question{{Anonymous: true}, {}, {Token: "forged"}} {
				q.Kind, q.Repository, q.Reference, q.Accept = tracker.ResolveTag, privateRepo, latest, accept
				_, _ = f.ask(0, q)
			}
		}
		if got, _ := f.mirrors[0].Images().LastKnown(privateRepo, "latest", true); got != want {
			f.t.Errorf("LastKnown = %q; want %q", got, want)
		}
	})
}

// Only the server has fetched the image. The upstream fails before any host has asked for the tag.
func TestAWarmedTagIsAsOpenAsItsManifest(t *testing.T) {
	for _, repo := range []oci.Repository{publicRepo, privateRepo} {
		inFarm(t, 2, withFarmCredential, func(f *farm) {
			d, images := f.put(repo, "latest", ""), f.mirrors[0].Images()
			f.check("Allow", images.Allow(f.t.Context(), repo, d), nil)
			_, _, err := images.Manifest(f.t.Context(), repo, d)
			f.check("Manifest", err, nil)
			for _, m := range f.mirrors {
				m.Images().ExpireTag(oci.Image{Repository: repo, Tag: "latest", Digest: d}, time.Now())
			}
			f.useUpRateLimit()
			for _, node := range []int{1, 0} {
				got, err := f.pull(node, "", repo, latest)
				if served := err == nil && got.Digest == d; served != (repo == publicRepo) {
					f.t.Errorf("a pull of %s without a login at node %d = %s, %v; want it served only if it is public", repo, node, got.Digest, err)
				}
			}
		})
	}
}
