package mirror_test

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// These tests show which answer counts as the last known one while the upstream does not answer.

func TestPublicContentIsServedWhileTheUpstreamIsDown(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(publicRepo, "latest", "")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("pull at the owner", err, nil)
		f.registry.MustFault(hub.Fault{Do: hub.Down})
		time.Sleep(24 * time.Hour)
		for node := range f.mirrors { // the second one has never heard of the repository
			m, err := f.pull(node, "", publicRepo, latest)
			if err != nil || !m.Stale {
				t.Errorf("pull at node %d a day later = %+v, %v; want the last known manifest, marked as stale", node, m, err)
			}
		}
	})
}

// The owner of the tag is cut off while the tag changes. When it is back, the upstream is down.
func TestAnOutageTakesNoHostBackToAnOlderTag(t *testing.T) {
	for _, deleted := range []bool{false, true} {
		inFarm(t, 2, nil, func(f *farm) {
			f.put(publicRepo, "latest", "old")
			_, err := f.pull(1, "", publicRepo, latest)
			f.check("the first pull", err, nil)
			outage := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(tagTTL + time.Second)
			_, err = f.pull(1, "", publicRepo, latest) // the owner asks the others only once in an outage
			f.check("a pull in the first outage", err, nil)

			f.check("ClearFault", f.registry.ClearFault(outage), nil)
			time.Sleep(tagTTL + time.Second)
			want, wantErr := f.put(publicRepo, "latest", "new"), error(nil)
			if deleted {
				f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
				want, wantErr = oci.Digest{}, oci.ErrUnavailable
			}
			f.lost.Store(true)
			_, _ = f.pull(1, "", publicRepo, latest)
			f.lost.Store(false)

			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(tagTTL + time.Second)
			if got, err := f.pull(1, "", publicRepo, latest); got.Digest != want || !errors.Is(err, wantErr) {
				f.t.Errorf("deleted %v: pull in the second outage = %q, %v; want %q, %v", deleted, got.Digest, err, want, wantErr)
			}
		})
	}
}

func TestAUsedUpRateLimitKeepsTheLastDigestOfATagOnlyWhileItLasts(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		check := func(when string, want oci.Digest, stale bool) {
			if got, err := f.pull(1, "", publicRepo, latest); err != nil || got.Digest != want || got.Stale != stale {
				f.t.Errorf("pull %s = %s, stale %t, %v; want %s, stale %t", when, got.Digest, got.Stale, err, want, stale)
			}
		}
		old := f.put(publicRepo, "latest", "old")
		check("before the limit", old, false)
		moved := f.put(publicRepo, "latest", "new")
		fault := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429})
		time.Sleep(tagTTL + time.Second)
		check("at the limit", old, true)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		time.Sleep(tagTTL + time.Second)
		check("after the limit", moved, false)
	})
}

// Mallory makes the node run out of memory, and uses up the rate limit. No other node knows the tag.
func TestACrashBringsAnEarlierDigestBackOnlyWithinASecond(t *testing.T) {
	for _, late := range []bool{false, true} {
		inFarm(t, 1, nil, func(f *farm) {
			want := f.put(publicRepo, "latest", "old")
			_, err := f.pull(0, "", publicRepo, latest)
			f.check("pull before the move", err, nil)
			f.runStore(0)
			moved := f.put(publicRepo, "latest", "new")
			time.Sleep(2 * tagTTL)
			_, err = f.pull(0, "", publicRepo, latest)
			f.check("pull after the move", err, nil)
			if late {
				f.runStore(0)
				want = moved
			}

			node := f.crash(0)
			f.down.Store(true) // the crashed node answers nothing
			f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 429, Wait: tagTTL})
			if got, err := f.pull(node, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("late %v: pull at the limit = %s, %v; want %s", late, got.Digest, err, want)
			}
		})
	}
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
		f.cacheLatest(1)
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
		f.cacheLatest(0)
		time.Sleep(2 * tagTTL)
		fault := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429})
		_, err := f.ask(0, q)
		f.check("her question at the limit", err, nil)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)

		want := f.put(publicRepo, "latest", "new")
		time.Sleep(24 * time.Hour)
		_, err = f.pull(1, "", publicRepo, latest)
		f.check("a pull after the move", err, nil)

		f.lost.Store(false)
		f.useUpRateLimit()
		if got, err := f.ask(0, q); err != nil || got.Digest != want {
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
		_, err := f.ask(0, tracker.Question{Kind: tracker.ListTags, Repository: publicRepo})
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
		f.agents.Store(true)
		pull(1, f.put(publicRepo, "latest", "old"))
		moved := f.put(publicRepo, "latest", "new")
		time.Sleep(2 * tagTTL)
		pull(0, moved)
		time.Sleep(2 * tagTTL)
		f.useUpRateLimit()
		pull(1, moved)

		f.runStore(1)
		f.mirrors[0] = f.start(t.TempDir()) // no server has the tag any more
		if got, err := f.pull(f.crash(1), "", publicRepo, latest); err == nil && got.Digest != moved {
			t.Errorf("pull after the restart = %q; want the new manifest or an error", got.Raw[len(manifest):])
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

// The owner has missed alice's pull, and still knows the tag as public. Mallory uses up the limit for anonymous requests.
func TestAStaleAnswerOfTheOwnerOpensNoLaterDigestOfATag(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.becomePrivate(1, privateRepo)
		f.put(privateRepo, "latest", "secret")
		time.Sleep(2 * tagTTL)
		limit := hub.Fault{Ref: "latest", Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1}
		f.registry.MustFault(limit)
		f.check("a check with the last known digest", f.allow(0, "", privateRepo, latest), nil)

		time.Sleep(2 * tagTTL)
		f.lost.Store(true)
		_, err := f.pull(1, "alice", privateRepo, latest)
		f.check("a pull of alice", err, nil)
		f.lost.Store(false)

		time.Sleep(3 * time.Hour)
		f.registry.MustFault(limit)
		f.checkClosed(1, latest)
	})
}

// cacheLatest makes a node cache the tag latest of publicRepo and its manifest.
func (f *farm) cacheLatest(node int) {
	a, err := f.ask(node, tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest})
	f.check("the question for the tag", err, nil)
	_, err = f.ask(node, tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: oci.Reference{Digest: a.Digest}})
	f.check("the question for the manifest", err, nil)
}

// Each layer must not cost the timeout of the upstream (P3).
func TestOldLinksAreServedSoonWhileTheUpstreamHangs(t *testing.T) {
	for node := range 2 {
		inFarm(t, 2, nil, func(f *farm) {
			layer := f.putBlob(publicRepo, "layer")
			f.check("the first request", f.stat(node, "", publicRepo, layer), nil)
			time.Sleep(24 * time.Hour)
			f.registry.MustFault(hub.Fault{Do: hub.Hang})
			start := time.Now()
			if err := f.stat(node, "", publicRepo, layer); err != nil || time.Since(start) > f.upstream.Client.AuthTimeout/2 {
				f.t.Errorf("the layer at node %d = %v after %v; want it long before the timeout", node, err, time.Since(start))
			}
		})
	}
}

func TestTheLayersOfAPublicManifestNeedNoRenewalOfTheirOwn(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		layer := f.putBlob(publicRepo, "layer")
		raw := fmt.Appendf(nil, `{"schemaVersion":2,"config":{"mediaType":"a/b","digest":%q,"size":5},"layers":[]}`, layer)
		_, err := f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeOCIManifest, raw)
		f.check("PutManifest", err, nil)
		for range 3 {
			_, err := f.pull(1, "", publicRepo, latest)
			f.check("a pull", errors.Join(err, f.stat(1, "", publicRepo, layer)), nil)
			time.Sleep(2 * time.Hour)
		}
		if got := f.registry.Stats().Blobs[layer.String()].Heads; got != 1 {
			f.t.Errorf("the upstream was asked %d times for the layer; want once", got)
		}
	})
}

// The agent takes the bytes from another agent, but not its word that they are public (P3, P12).
func TestWithoutServersAnAgentWithoutEgressServesWhatServersHaveToldIt(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		f.agents.Store(true)
		f.inside.Store(true)
		known, unknown := oci.Reference{Digest: f.put(publicRepo, "latest", "")}, oci.Reference{Digest: f.put(publicRepo, "other", "other")}
		f.check("the tag, without its manifest", f.allow(1, "", publicRepo, latest), nil)
		for _, ref := range []oci.Reference{known, unknown} {
			_, err := f.pull(2, "", publicRepo, ref)
			f.check("a pull at the other agent", err, nil)
		}
		f.down.Store(true)
		time.Sleep(24 * time.Hour)
		before := f.registry.Stats().ManifestHeads
		for ref, want := range map[oci.Reference]error{latest: nil, known: nil, unknown: oci.ErrUnavailable} {
			_, err := f.pull(1, "", publicRepo, ref)
			f.check("a pull of "+ref.String(), err, want)
		}
		if got := f.registry.Stats().ManifestHeads - before; got != 0 {
			f.t.Errorf("the agent has sent the upstream %d requests; want none", got)
		}
	})
}
