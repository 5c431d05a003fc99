package mirror_test

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// In these tests, mallory makes the second node cache an answer that is outdated later. She then tries to make the owner forget the
// later answer, and uses up the upstream's rate limit.

// askAs sends a node a question of an ordinary member. The id "" stands for a trusted node.
func (f *farm) askAs(member string, node int, q tracker.Question) (tracker.Answer, error) {
	q.Node = member
	return f.mirrors[node].Document(f.t.Context(), q)
}

// flood makes the first node cache more tags, lists and visibilities than it can keep. Each of the members asks for all of them.
func (f *farm) flood(members ...string) {
	for n := range maxRecords {
		name := fmt.Sprint("flood", n)
		time.Sleep(time.Second) // for their rate limits
		f.put(publicRepo, name, "")
		f.registry.SetReaders(name, "alice")
		for _, q := range []tracker.Question{
			{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: oci.Reference{Tag: name}},
			{Kind: tracker.ListTags, Repository: publicRepo, N: 1, Last: name},
			{Kind: tracker.GetVisibility, Repository: oci.Repository{Upstream: publicRepo.Upstream, Path: name}, Reference: latest},
		} {
			for _, member := range members {
				_, err := f.askAs(member, 0, q)
				f.check("a question of the flood", err, nil)
			}
		}
	}
	f.mirrors[0].EvictFromMemory()
}

// useUpRateLimit makes the upstream answer all requests with status 429.
func (f *farm) useUpRateLimit() {
	f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429, Wait: tagTTL})
}

func TestAFloodOfQuestionsBringsNoEarlierDigestBack(t *testing.T) {
	q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest}
	ask := func(members ...string) func(*farm) {
		return func(f *farm) {
			for _, member := range members {
				_, _ = f.askAs(member, 0, q) // the tag may be deleted
			}
		}
	}
	for who, askOwner := range map[string]func(*farm){
		"a client of the owner":  func(f *farm) { _, _ = f.pull(0, "", publicRepo, latest) },
		"a trusted node":         ask(""),
		"a member":               ask("carol"),
		"mallory, then a member": ask("mallory", "carol"),
		"a member, then mallory": ask("carol", "mallory"),
	} {
		for _, deleted := range []bool{false, true} {
			inFarm(t, 2, nil, func(f *farm) {
				f.put(publicRepo, "latest", "old")
				_, err := f.askAs("mallory", 1, q)
				f.check("the question of mallory", err, nil)
				f.put(publicRepo, "other", "")
				_, err = f.pull(0, "", publicRepo, oci.Reference{Tag: "other"})
				f.check("a pull of another tag", err, nil)
				time.Sleep(time.Second)
				want := f.put(publicRepo, "latest", "new")
				if deleted {
					f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
					want = oci.Digest{}
				}
				askOwner(f)

				f.flood("mallory")
				f.useUpRateLimit()
				if got, err := f.askAs("dave", 0, q); got.Digest != want {
					f.t.Errorf("%s has asked, deleted %t: the tag at the limit = %s, %v; want %q", who, deleted, got.Digest, err, want)
				}
			})
		}
	}
}

func TestAFloodOfQuestionsBringsNoEarlierListBack(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		check := func(when string) {
			if p, err := f.mirrors[0].Tags(f.t.Context(), publicRepo, 0, ""); err != nil || !bytes.Contains(p.Raw, []byte("added")) {
				f.t.Errorf("tags %s = %s, %v; want the added one", when, p.Raw, err)
			}
		}
		f.put(publicRepo, "latest", "")
		_, err := f.askAs("mallory", 1, tracker.Question{Kind: tracker.ListTags, Repository: publicRepo})
		f.check("the question of mallory", err, nil)
		f.put(publicRepo, "added", "")
		check("before the flood")
		f.flood("mallory")
		f.useUpRateLimit()
		check("at the limit")
	})
}

// afterItBecamePrivate makes a node cache a manifest of privateRepo for mallory while the repository is public. It returns the manifest.
func (f *farm) afterItBecamePrivate(node int) oci.Reference {
	f.registry.SetPublic(privateRepo.Path)
	old := oci.Reference{Digest: f.put(privateRepo, "latest", "old")}
	_, err := f.askAs("mallory", node, tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: old})
	f.check("the question of mallory", err, nil)
	f.registry.SetReaders(privateRepo.Path, "alice")
	f.registry.RevokeTokens()
	time.Sleep(3 * time.Hour)
	return old
}

func TestAFloodOfQuestionsOpensNoFormerlyPublicContent(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		old := f.afterItBecamePrivate(1)
		f.checkClosed(0, old)
		f.flood("mallory")
		f.useUpRateLimit()
		f.checkClosed(0, old)
	})
}

// The second node has seen the refusal, but the owner has not.
func TestAnOwnersOldAnswerOpensNoFormerlyPublicContent(t *testing.T) {
	for name, c := range map[string]struct {
		node           int
		inside, member bool
	}{
		"the owner":                         {node: 0},
		"a third node":                      {node: 2},
		"the second node":                   {node: 1, member: true},
		"the second node, without internet": {node: 1, member: true, inside: true},
	} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 3, nil, func(f *farm) {
				old := f.afterItBecamePrivate(0)
				f.lost.Store(true)
				f.checkClosed(1, old)
				f.lost.Store(false)

				time.Sleep(3 * time.Hour) // a node uses its own answer for 2 h
				f.inside.Store(c.inside)
				f.ordinary.Store(c.member)
				f.useUpRateLimit()
				f.checkClosed(c.node, old)
			})
		})
	}
}

// Mallory asks for the sizes of the blobs in her own repository. The node restarts before the outage.
func TestAFloodOfQuestionsEvictsNoLinkThatTheFarmNeeds(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		stat := func(repo oci.Repository, content string) tracker.Question {
			_, err := f.registry.PutBlob(repo.Path, []byte(content))
			f.check("PutBlob", err, nil)
			return tracker.Question{Kind: tracker.StatBlob, Repository: repo, Reference: oci.Reference{Digest: oci.FromBytes(oci.SHA256, []byte(content))}}
		}
		needed := stat(publicRepo, "layer")
		for _, member := range []string{"carol", "dave", ""} {
			_, err := f.askAs(member, 0, needed)
			f.check("a question for the layer", err, nil)
		}
		for n := range maxRecords {
			time.Sleep(time.Second) // for her rate limit
			_, err := f.askAs("mallory", 0, stat(oci.Repository{Upstream: publicRepo.Upstream, Path: "mallory/app"}, fmt.Sprint(n)))
			f.check("a question of mallory", err, nil)
		}
		f.runStore(0)
		node := f.crash(0)
		f.revoked.Store(true) // the former process answers nothing
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		_, err := f.askAs("", node, needed)
		f.check("the layer in an outage", err, nil)
	})
}

// Mallory has added a second member with her join token, so her questions count as those of the farm. A client of the node can do the same.
func TestANodeThatHasEvictedAnswersTakesNoEarlierOnesFromOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		list := tracker.Question{Kind: tracker.ListTags, Repository: publicRepo}
		f.put(publicRepo, "latest", "old")
		f.cacheForMallory(1)
		_, err := f.askAs("mallory", 1, list)
		f.check("her question for the list", err, nil)
		formerlyPublic := f.afterItBecamePrivate(1)
		f.put(publicRepo, "latest", "new")
		_, err = f.pull(0, "", publicRepo, latest)
		f.check("a pull after the move", err, nil)
		_, err = f.askAs("", 0, list)
		f.check("the later list", err, nil)
		f.checkClosed(0, formerlyPublic)

		f.flood("mallory", "trudy")
		f.runStore(0)
		node := f.crash(0)
		f.revoked.Store(true) // the former process answers nothing
		f.useUpRateLimit()
		f.checkClosed(node, formerlyPublic)
		for _, q := range []tracker.Question{list, {Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest}} {
			if a, err := f.askAs("", node, q); err == nil {
				t.Errorf("question of kind %d at the limit = %s %s; want an error", q.Kind, a.Digest, a.Body)
			}
		}
	})
}

// Mallory has added a manifest to so many of her own repositories that the store takes no more links for it.
func TestAManifestWithTooManyLinksIsServedInAnOutage(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		own := oci.Repository{Upstream: publicRepo.Upstream, Path: "mallory/app"}
		ref := oci.Reference{Digest: f.put(own, "latest", "")}
		_, err := f.pull(0, "", own, ref)
		for n := 0; err == nil; n++ {
			err = f.stores[0].Link(oci.Repository{Upstream: own.Upstream, Path: fmt.Sprint(own.Path, n)}, ref.Digest)
		}
		f.check("the last link", err, oci.ErrTooLarge)
		f.put(publicRepo, "latest", "")
		_, err = f.pull(0, "", publicRepo, ref)
		f.check("a pull", err, nil)

		f.runStore(0)
		node := f.crash(0)
		f.revoked.Store(true) // the former process answers nothing
		f.useUpRateLimit()
		_, err = f.pull(node, "", publicRepo, ref)
		f.check("a pull after a restart, at the limit", err, nil)
	})
}

// The second node has the later digest, and has evicted nothing. Then the ring changes. The new owner has never seen the tag, and has
// evicted only answers that mallory has asked for.
func TestOneMembersFloodHidesNoLaterDigestFromANewOwner(t *testing.T) {
	for name, members := range map[string][]string{"no flood": nil, "a flood": {"mallory"}} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 3, nil, func(f *farm) {
				f.lost.Store(true)
				f.put(publicRepo, "latest", "old")
				_, err := f.pull(2, "", publicRepo, latest)
				f.check("the pull before the move", err, nil)
				time.Sleep(2 * tagTTL)
				want := f.put(publicRepo, "latest", "new")
				_, err = f.pull(1, "", publicRepo, latest)
				f.check("the pull after the move", err, nil)
				time.Sleep(time.Second)

				f.flood(members...)
				f.lost.Store(false)
				f.useUpRateLimit()
				if got, err := f.pull(2, "", publicRepo, latest); err == nil && got.Digest != want {
					t.Errorf("pull at the limit = %q; want the new manifest, which a trusted node has", got.Raw[len(manifest):])
				}
			})
		})
	}
}

// In these tests, mallory has added trudy with her join token. Both flood an ordinary member, whose former owner is lost. The first
// node is the new owner, and mallory has made it cache an earlier answer.

// floodAsTwo makes a node cache more tags and visibilities than it can keep, for two members.
func (f *farm) floodAsTwo(node int) {
	for n := range maxRecords {
		repo := oci.Repository{Upstream: publicRepo.Upstream, Path: fmt.Sprint("mallory/app", n)}
		time.Sleep(time.Second) // for their rate limits
		f.put(repo, "latest", "")
		for _, member := range []string{"mallory", "trudy"} {
			_, err := f.askAs(member, node, tracker.Question{Kind: tracker.ResolveTag, Repository: repo, Reference: latest})
			f.check("a question of the flood", err, nil)
		}
	}
	f.mirrors[node].EvictFromMemory()
}

func TestAFloodedNodeTakesNoEarlierDigestFromTheOwner(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.ordinary.Store(true)
		f.put(publicRepo, "latest", "old")
		f.cacheForMallory(0)
		time.Sleep(2 * tagTTL)
		want := f.put(publicRepo, "latest", "new")
		f.lost.Store(true)
		if got, err := f.pull(1, "", publicRepo, latest); err != nil || got.Digest != want {
			t.Fatalf("pull after the move = %s, %v; want %s", got.Digest, err, want)
		}
		f.lost.Store(false)

		f.floodAsTwo(1)
		f.useUpRateLimit()
		if got, err := f.pull(1, "", publicRepo, latest); err == nil && got.Digest != want {
			t.Errorf("pull at the limit = %q; want the new manifest, which this node has served, or an error", got.Raw[len(manifest):])
		}
	})
}

func TestAFloodedNodeTakesNoEarlierVisibilityFromTheOwner(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.ordinary.Store(true)
		old := f.afterItBecamePrivate(0)
		f.lost.Store(true)
		f.checkClosed(1, old)
		f.lost.Store(false)

		f.floodAsTwo(1)
		f.useUpRateLimit()
		f.checkClosed(1, old)
	})
}

// After a private read, the node needs the visibility of the tag itself. Mallory asks for the lists of her own repositories.
func TestAFloodOfQuestionsEvictsNoVisibilityOfAnObject(t *testing.T) {
	for name, questions := range map[string]int{"no flood": 0, "a flood": maxRecords} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 1, nil, func(f *farm) {
				f.put(privateRepo, "latest", "")
				_, err := f.pull(0, "alice", privateRepo, latest)
				f.check("the private read", err, nil)
				f.registry.SetPublic(privateRepo.Path)
				time.Sleep(3 * time.Hour)
				_, err = f.pull(0, "", privateRepo, latest)
				f.check("a public pull", err, nil)

				for n := range questions {
					time.Sleep(time.Second) // for her rate limit
					repo := oci.Repository{Upstream: publicRepo.Upstream, Path: fmt.Sprint("mallory/app", n)}
					f.put(repo, "latest", "")
					_, err := f.askAs("mallory", 0, tracker.Question{Kind: tracker.ListTags, Repository: repo})
					f.check("a question of the flood", err, nil)
				}
				f.mirrors[0].EvictFromMemory()
				time.Sleep(2 * tagTTL)
				f.useUpRateLimit()
				_, err = f.pull(0, "", privateRepo, latest)
				f.check("a pull at the limit", err, nil)
			})
		})
	}
}
