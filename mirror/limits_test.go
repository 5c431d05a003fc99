package mirror_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/tracker"
)

// The tests in this file show the bounds of limits that docs/security.md lists under "What is not protected".

func TestAPrivateReadOfAMemberClosesPublicContentOnlyDuringAnOutage(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		secret, open := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, oci.Reference{Digest: f.put(privateRepo, "open", "open")}
		_, err := f.askForTag("mallory", f.tokenOf("alice"), latest)
		f.check("the question of a member with a valid token", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		time.Sleep(3 * time.Hour)

		fault := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		for _, ref := range []oci.Reference{secret, open} {
			f.check("an anonymous client during an outage", f.allow(0, "", privateRepo, ref), oci.ErrUnauthorized)
		}
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		time.Sleep(time.Minute)
		f.check("the public manifest after the outage", f.allow(0, "", privateRepo, open), nil)
		f.check("the private manifest after the outage", f.allow(0, "", privateRepo, secret), oci.ErrUnauthorized)
	})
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

func TestADeletedPrivateTagThatOnlyAMemberAskedForIsMarkedAsStaleDuringAnOutage(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		last, token := f.put(privateRepo, "latest", "withdrawn"), f.tokenOf("alice")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("the first pull", err, nil)
		f.check("DeleteTag", f.registry.DeleteTag(privateRepo.Path, "latest"), nil)
		time.Sleep(tagTTL + time.Second)
		_, err = f.askForTag("bob", token, latest)
		f.check("the question of a member", err, oci.ErrNotFound)

		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		if got, err := f.pull(0, "alice", privateRepo, latest); err != nil || got.Digest != last || !got.Stale {
			f.t.Errorf("pull of alice = %s, stale %t, %v; want %s, marked as stale", got.Digest, got.Stale, err, last)
		}
		f.check("an anonymous client", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
	})
}

func TestAMissingTagClosesASharedRepositoryThatIsNotKnownYetOnlyForSomeTime(t *testing.T) {
	inFarm(t, 1, withSharedRepositories, func(f *farm) {
		f.put(privateRepo, "latest", "shared")
		f.check("a missing tag", f.allow(0, "", privateRepo, oci.Reference{Tag: "missing"}), oci.ErrUnauthorized)
		time.Sleep(tagTTL + time.Second)
		_ = f.allow(0, "", privateRepo, latest) // renews the answer in the background
		time.Sleep(time.Second)
		f.check("an existing tag", f.allow(0, "", privateRepo, latest), nil)
	})
}

// Mallory makes the second node cache the old digest. ForgetTag stands for her 20,000 questions about other tags, which take long.
func TestANodeThatHasForgottenATagServesNoEarlierDigest(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		check := func(when string, want oci.Digest) {
			if got, err := f.pull(0, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("pull %s = %s, %v; want %s", when, got.Digest, err, want)
			}
		}
		check("before the move", f.put(publicRepo, "latest", "old"))
		_, err := f.mirrors[1].Document(f.t.Context(), tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Node: "mallory"})
		f.check("the question of mallory", err, nil)
		moved := f.put(publicRepo, "latest", "new")
		time.Sleep(2 * tagTTL)
		check("after the move", moved)

		f.mirrors[0].Images().ForgetTag(publicRepo, "latest")
		f.limitOnce(latest)
		_, err = f.pull(0, "", publicRepo, latest)
		f.check("pull at the limit", err, oci.ErrUnavailable)
		time.Sleep(2 * tagTTL)
		check("after the limit", moved)
	})
}

// The tag moves and moves back. Only mallory asks in between, so the record on disk keeps the time of the first pull.
func TestARestartedNodeServesTheDigestFromBeforeARollbackOnlyDuringARateLimit(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		check := func(when string, want oci.Digest, stale bool) {
			if got, err := f.pull(0, "", publicRepo, latest); err != nil || got.Digest != want || got.Stale != stale {
				f.t.Errorf("pull %s = %s, stale %t, %v; want %s, stale %t", when, got.Digest, got.Stale, err, want, stale)
			}
			time.Sleep(2 * tagTTL)
		}
		check("before the move", f.put(publicRepo, "latest", "good"), false)
		bad := f.put(publicRepo, "latest", "bad")
		_, err := f.mirrors[1].Document(f.t.Context(), tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Node: "mallory"})
		f.check("the question of mallory", err, nil)
		time.Sleep(time.Second)
		good := f.put(publicRepo, "latest", "good")
		check("after the rollback", good, false)

		f.mirrors[0].EvictServedTag(publicRepo, "latest")
		f.mirrors[0].Images().ForgetTag(publicRepo, "latest")
		f.limitOnce(latest)
		check("at the limit", bad, true)
		check("after the limit", good, false)
	})
}

// Mallory makes the second node cache the answer "public", makes the others forget the answer "private", and uses up the rate limit.
func TestAForgottenPrivateAnswerOpensOnlyFormerlyPublicContentDuringARateLimit(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		f.registry.SetPublic(privateRepo.Path)
		old := oci.Reference{Digest: f.put(privateRepo, "latest", "old")}
		_, err := f.mirrors[1].Document(f.t.Context(), tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: old, Node: "mallory"})
		f.check("the question of mallory", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		secret := oci.Reference{Digest: f.put(privateRepo, "next", "secret")}
		f.lost.Store(true) // only the third node records the private read
		_, err = f.pull(2, "alice", privateRepo, oci.Reference{Tag: "next"})
		f.check("a pull of alice", err, nil)
		f.lost.Store(false)
		time.Sleep(3 * time.Hour)
		f.checkClosed(0, old)

		pullAtLimit := func(ref oci.Reference) error {
			time.Sleep(2 * tagTTL)
			f.mirrors[0].EvictVisibility(privateRepo)
			f.mirrors[2].EvictVisibility(privateRepo)
			f.limitOnce(ref)
			_, err := f.pull(0, "", privateRepo, ref)
			return err
		}
		f.check("the formerly public manifest at the limit", pullAtLimit(old), nil)
		time.Sleep(2 * tagTTL)
		f.checkClosed(0, old)
		for _, ref := range []oci.Reference{secret, {Tag: "next"}} {
			if pullAtLimit(ref) == nil {
				f.t.Errorf("a client without a login gets %s at the limit", ref)
			}
		}
	})
}

// The second node has seen the refusal, but the owner has not.
func TestAnOwnersOldAnswerOpensFormerlyPublicContentOnlyDuringARateLimit(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.registry.SetPublic(privateRepo.Path)
		old := oci.Reference{Digest: f.put(privateRepo, "latest", "old")}
		_, err := f.pull(0, "", privateRepo, old)
		f.check("a pull while the repository is public", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		time.Sleep(3 * time.Hour)
		f.lost.Store(true)
		f.checkClosed(1, old)
		f.lost.Store(false)

		time.Sleep(3 * time.Hour) // a node uses its own answer for 2 h
		f.limitOnce(old)
		_, err = f.pull(1, "", privateRepo, old)
		f.check("a pull at the limit", err, nil)
		time.Sleep(2 * tagTTL)
		f.checkClosed(1, old)
	})
}

// Mallory makes the second node cache the earlier list, and the owner cache many other pages.
func TestAForgottenListIsReplacedByAnEarlierOneOnlyDuringARateLimit(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		ask := func(node, n int) {
			_, err := f.mirrors[node].Document(f.t.Context(), tracker.Question{Kind: tracker.ListTags, Repository: publicRepo, N: n, Node: "mallory"})
			f.check("a question of mallory", err, nil)
		}
		check := func(when string, current bool) {
			p, err := f.mirrors[0].Tags(f.t.Context(), publicRepo, 0, "")
			if err != nil || bytes.Contains(p.Raw, []byte("added")) != current || p.Stale == current {
				f.t.Errorf("tags %s = %s, stale %t, %v; want current %t", when, p.Raw, p.Stale, err, current)
			}
		}
		f.put(publicRepo, "latest", "")
		ask(1, 0)
		f.put(publicRepo, "added", "")
		check("before the flood", true)
		for n := range maxRecords {
			time.Sleep(time.Millisecond)
			ask(0, n+1)
		}
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
		check("at the limit", false)
		time.Sleep(2 * tagTTL)
		check("after the limit", true)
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
			f.revoked.Store(true) // the crashed node answers nothing
			f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 429, Wait: tagTTL})
			if got, err := f.pull(node, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("late %v: pull at the limit = %s, %v; want %s", late, got.Digest, err, want)
			}
		})
	}
}
