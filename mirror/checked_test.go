package mirror_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hub"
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
