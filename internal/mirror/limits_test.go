package mirror_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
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
		time.Sleep(tagTTL - time.Second)
		f.check("an existing tag within tag_ttl", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
		time.Sleep(2 * time.Second)
		// This request renews the answer in the background.
		f.check("the first request after tag_ttl", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
		time.Sleep(time.Second)
		f.check("the second request after tag_ttl", f.allow(0, "", privateRepo, latest), nil)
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
