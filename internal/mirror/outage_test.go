package mirror_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// These tests show which answer counts as the last known one while the upstream does not answer.

// cacheForMallory makes a node cache the tag latest of publicRepo and its manifest.
func (f *farm) cacheForMallory(node int) {
	a, err := f.askAs("mallory", node, tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest})
	f.check("the question of mallory for the tag", err, nil)
	_, err = f.askAs("mallory", node, tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: oci.Reference{Digest: a.Digest}})
	f.check("her question for the manifest", err, nil)
}

// The second node and the tag's owner have both seen the deletion. Mallory then uses up the rate limit.
func TestARateLimitBringsNoDeletedTagBackOnAnotherNode(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(publicRepo, "latest", "withdrawn")
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("the first pull", err, nil)
		f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
		time.Sleep(2 * tagTTL)
		_, err = f.pull(1, "", publicRepo, latest)
		f.check("a pull after the deletion", err, oci.ErrNotFound)

		f.useUpRateLimit()
		for node := range f.mirrors {
			if got, err := f.pull(node, "", publicRepo, latest); err == nil {
				t.Errorf("pull at the limit on node %d = %s; want an error", node, got.Digest)
			}
		}
	})
}

// Only mallory has asked for the tag before its deletion, and she has not asked its owner.
func TestAnOwnerKeepsADeletionInARepositoryThatItDoesNotKnow(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(publicRepo, "latest", "withdrawn")
		f.cacheForMallory(1)
		f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
		time.Sleep(2 * tagTTL)
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("a pull after the deletion", err, oci.ErrNotFound)

		f.useUpRateLimit()
		if got, err := f.pull(0, "", publicRepo, latest); err == nil {
			t.Errorf("pull at the limit = %s; want an error", got.Digest)
		}
	})
}

// Mallory asks the first node during a short rate limit, while the second one owns the tag. A day later the ring changes.
func TestANewOwnerWithAStaleTagAsksForTheLatestDigest(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest}
		f.lost.Store(true)
		f.put(publicRepo, "latest", "old")
		f.cacheForMallory(0)
		time.Sleep(2 * tagTTL)
		fault := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429})
		_, err := f.askAs("mallory", 0, q)
		f.check("her question at the limit", err, nil)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)

		want := f.put(publicRepo, "latest", "new")
		time.Sleep(24 * time.Hour)
		_, err = f.pull(1, "", publicRepo, latest)
		f.check("a pull after the move", err, nil)

		f.lost.Store(false)
		f.useUpRateLimit()
		if got, err := f.askAs("dave", 0, q); err != nil || got.Digest != want {
			t.Errorf("the tag at the limit = %s, %v; want %s, which the second node has", got.Digest, err, want)
		}
		if got, err := f.pull(2, "", publicRepo, latest); err == nil && got.Digest != want {
			t.Errorf("pull at the limit = %q; want the new manifest", got.Raw[len(manifest):])
		}
	})
}

// Mallory asks the first node while the second one owns the list. A day later the ring changes.
func TestANewOwnerWithAnOldListAsksForTheLatestOne(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		check := func(when string) {
			if p, err := f.mirrors[1].Tags(f.t.Context(), publicRepo, 0, ""); err != nil || !bytes.Contains(p.Raw, []byte("added")) {
				t.Errorf("tags %s = %s, %v; want the added one", when, p.Raw, err)
			}
		}
		f.lost.Store(true)
		f.put(publicRepo, "latest", "")
		_, err := f.askAs("mallory", 0, tracker.Question{Kind: tracker.ListTags, Repository: publicRepo})
		f.check("the question of mallory", err, nil)
		f.put(publicRepo, "added", "")
		time.Sleep(24 * time.Hour)
		check("before the ring changes")

		f.lost.Store(false)
		f.useUpRateLimit()
		check("at the limit")
	})
}

// The second node gets the later digest only as a stale answer. It restarts, and the owner is lost.
func TestARestartedNodeKeepsTheStaleDigestThatItHasServed(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		pull := func(node int, want oci.Digest) {
			t.Helper()
			if got, err := f.pull(node, "", publicRepo, latest); err != nil || got.Digest != want {
				t.Errorf("pull on node %d = %s, %v; want %s", node, got.Digest, err, want)
			}
		}
		f.ordinary.Store(true)
		pull(1, f.put(publicRepo, "latest", "old"))
		moved := f.put(publicRepo, "latest", "new")
		time.Sleep(2 * tagTTL)
		pull(0, moved)
		time.Sleep(2 * tagTTL)
		f.useUpRateLimit()
		pull(1, moved)

		f.runStore(1)
		f.mirrors[0] = f.start(t.TempDir()) // no trusted node has the tag any more
		if got, err := f.pull(f.crash(1), "", publicRepo, latest); err == nil && got.Digest != moved {
			t.Errorf("pull after the restart = %q; want the new manifest or an error", got.Raw[len(manifest):])
		}
	})
}

// A status 404 may also mean that one manifest was deleted, so it does not end the answer "public".
func TestARepositoryThatTheUpstreamHidesOpensOnlyFormerlyPublicContentDuringARateLimit(t *testing.T) {
	inFarm(t, 1, func(cfg *hub.Config, _ *mirror.Upstream) { cfg.Hide = true }, func(f *farm) {
		old := f.afterItBecamePrivate(0)
		secret := oci.Reference{Digest: f.put(privateRepo, "latest", "secret")}
		f.check("an anonymous client before the limit", f.allow(0, "", privateRepo, old), oci.ErrNotFound)
		f.limitOnce(old)
		f.check("the formerly public manifest at the limit", f.allow(0, "", privateRepo, old), nil)
		f.checkClosed(0, secret)
		f.checkClosed(0, latest)
		time.Sleep(2 * tagTTL)
		f.checkClosed(0, old)
	})
}

// Mallory asks a trusted node that owns nothing of the repository one question. The upstream fails later.
func TestOneRefusedTargetClosesOnlyAPublicRepositoryAndOnlyDuringAnOutage(t *testing.T) {
	forbidden := oci.Reference{Digest: oci.FromBytes(oci.SHA256, []byte("forbidden"))}
	for name, c := range map[string]struct {
		change func(*hub.Config, *mirror.Upstream)
		q      tracker.Question
		want   error
	}{
		"a missing tag of a shared repository":     {withSharedRepositories, tracker.Question{Repository: privateRepo, Reference: oci.Reference{Tag: "missing"}}, nil},
		"a forbidden layer of a public repository": {nil, tracker.Question{Repository: publicRepo, Reference: forbidden, Blob: true}, oci.ErrUnauthorized},
	} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 3, c.change, func(f *farm) {
				pull := func() error {
					_, err := f.pull(1, "", c.q.Repository, latest)
					return err
				}
				f.registry.MustFault(hub.Fault{Ref: forbidden.String(), Do: hub.Status, Status: 403})
				f.put(c.q.Repository, "latest", "")
				f.check("the first pull", pull(), nil)
				time.Sleep(2 * tagTTL)
				c.q.Kind = tracker.GetVisibility
				_, err := f.askAs("mallory", 2, c.q)
				f.check("the question of mallory", err, nil)

				time.Sleep(10 * tagTTL)
				fault := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
				f.check("a pull during the outage", pull(), c.want)
				f.check("ClearFault", f.registry.ClearFault(fault), nil)
				time.Sleep(3 * time.Hour)
				f.check("a pull after the outage", pull(), nil)
			})
		})
	}
}

// The upstream hides the repository behind status 404. Mallory asks the third node one question, without a token. That node does not
// know the repository, or has seen it while it was public. The upstream fails later.
func TestAQuestionAboutAHiddenTagErasesNoLaterDigest(t *testing.T) {
	for _, wasPublic := range []bool{false, true} {
		inFarm(t, 3, func(cfg *hub.Config, _ *mirror.Upstream) { cfg.Hide = true }, func(f *farm) {
			f.ordinary.Store(true)
			pull := func(node int, when string, want oci.Digest) {
				if got, err := f.pull(node, "alice", privateRepo, latest); err != nil || got.Digest != want {
					f.t.Errorf("was public %t: pull on node %d %s = %s, %v; want %s", wasPublic, node, when, got.Digest, err, want)
				}
			}
			if wasPublic {
				f.afterItBecamePrivate(2)
			}
			old := f.put(privateRepo, "latest", "old")
			pull(0, "before the move", old)
			pull(1, "before the move", old)
			moved := f.put(privateRepo, "latest", "new")
			time.Sleep(2 * tagTTL)
			pull(0, "after the move", moved)

			time.Sleep(2 * tagTTL)
			_, err := f.askAs("mallory", 2, tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Reference: latest})
			f.check("the question of mallory", err, oci.ErrNameUnknown)
			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			pull(1, "during the outage", moved)
			pull(0, "during the outage", moved)
		})
	}
}

// Only mallory has asked for the tag with these media types. The node has seen the move or the deletion with all types.
func TestEachSetOfMediaTypesHasItsOwnLastDigestOnlyDuringARateLimit(t *testing.T) {
	accept := []string{oci.MediaTypeOCIManifest, oci.MediaTypeOCIIndex}
	for name, deleted := range map[string]bool{"moved": false, "deleted": true} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 1, nil, func(f *farm) {
				old := f.put(publicRepo, "latest", "old")
				_, err := f.askAs("mallory", 0, tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Accept: accept})
				f.check("the question of mallory", err, nil)
				_, err = f.pull(0, "", publicRepo, latest)
				f.check("the first pull", err, nil)
				var want error
				if f.put(publicRepo, "latest", "new"); deleted {
					f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
					want = oci.ErrNotFound
				}
				time.Sleep(2 * tagTTL)
				_, err = f.pull(0, "", publicRepo, latest)
				f.check("the pull after the change", err, want)

				pull := func() mirror.Manifest {
					ctx := mirror.WithRequest(f.t.Context(), access.Caller{Arrived: time.Now()})
					r := access.Request{Repository: publicRepo, Action: access.Read, Target: access.Target{Manifest: latest, Accept: accept}}
					if f.mirrors[0].Allow(ctx, r) != nil {
						return mirror.Manifest{}
					}
					got, _ := f.mirrors[0].Manifest(ctx, publicRepo, latest, accept, false)
					return got
				}
				f.limitOnce(latest)
				if got := pull(); got.Digest != old || !got.Stale {
					t.Errorf("pull with these types at the limit = %s, stale %t; want %s, marked as stale", got.Digest, got.Stale, old)
				}
				if time.Sleep(2 * tagTTL); pull().Digest == old {
					t.Error("a pull with these types after the limit gets the earlier manifest; want the present answer")
				}
			})
		})
	}
}

// Some upstreams refuse the lists of public repositories, so that refusal does not end the answer "public".
func TestARefusedListOpensOnlyItsFormerlyPublicVersionDuringARateLimit(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		var page mirror.Page
		list := func() (err error) {
			if err := f.mirrors[0].Allow(f.t.Context(), access.Request{Repository: privateRepo, Action: access.Read}); err != nil {
				return err
			}
			page, err = f.mirrors[0].Tags(f.t.Context(), privateRepo, 0, "")
			return err
		}
		f.registry.SetPublic(privateRepo.Path)
		f.put(privateRepo, "latest", "")
		f.check("the public list", list(), nil)
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		time.Sleep(3 * time.Hour)
		f.put(privateRepo, "secret", "")
		f.check("the private list", list(), oci.ErrUnauthorized)
		f.useUpRateLimit()
		if err := list(); err != nil || !page.Stale || bytes.Contains(page.Raw, []byte("secret")) {
			t.Errorf("the list at the limit = %s, stale %t, %v; want the formerly public one, marked as stale", page.Raw, page.Stale, err)
		}
	})
}

// Both nodes have seen the deletion of a tag in a shared repository. Mallory then uses up the rate limit.
func TestARateLimitBringsNoDeletedTagOfASharedRepositoryBack(t *testing.T) {
	inFarm(t, 2, withSharedRepositories, func(f *farm) {
		f.put(privateRepo, "latest", "withdrawn")
		_, err := f.pull(1, "", privateRepo, latest)
		f.check("the first pull", err, nil)
		f.check("DeleteTag", f.registry.DeleteTag(privateRepo.Path, "latest"), nil)
		time.Sleep(2 * tagTTL)
		for node := range f.mirrors {
			_, err = f.pull(node, "", privateRepo, latest)
			f.check("a pull after the deletion", err, oci.ErrNotFound)
		}

		time.Sleep(2 * tagTTL)
		f.useUpRateLimit()
		for node := range f.mirrors {
			if got, err := f.pull(node, "", privateRepo, latest); err == nil {
				t.Errorf("pull at the limit on node %d = %q; want an error", node, got.Raw[len(manifest):])
			}
		}
	})
}
