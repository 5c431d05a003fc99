package mirror_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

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

// Mallory has a valid token, and asks for the tag with other media types. The new digest makes the checked answer expire.
func TestATagThatMovesAfterTheAccessCheckOpensNoPrivateManifest(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		f.becomePrivate(0, privateRepo)
		want := f.put(privateRepo, "latest", "public")
		f.registry.SetReaders(privateRepo.Path, "alice", "farm")
		secret := oci.Reference{Digest: f.put(privateRepo, "latest", "secret")}
		f.lost.Store(true)
		f.check("alice", f.allow(1, "alice", privateRepo, secret), nil)
		token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
		f.check("a token", err, nil)
		time.Sleep(time.Second)

		ctx := mirror.WithRequest(f.t.Context(), access.Caller{Arrived: time.Now()})
		f.check("the access check", f.allowIn(ctx, 0, "", privateRepo, latest), nil)
		_, err = f.mirrors[0].Document(f.t.Context(), tracker.Question{
			Kind: tracker.ResolveTag, Repository: privateRepo, Reference: latest, Accept: []string{oci.MediaTypeOCIManifest}, Token: token, Node: "mallory",
		})
		f.check("the question of mallory", err, nil)
		if got, err := f.mirrors[0].Manifest(ctx, privateRepo, latest, nil, false); err != nil || got.Digest != want {
			f.t.Errorf("a pull without a login = %s, %v; want the checked digest %s", got.Digest, err, want)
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
			q := tracker.Question{Kind: tracker.GetVisibility, Repository: publicRepo, Reference: latest, Accept: c.accept, Node: "mallory"}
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
			q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Accept: []string{oci.MediaTypeDockerManifest}, Node: "mallory"}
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
