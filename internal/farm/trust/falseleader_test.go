package trust

import (
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// cutOffVoter returns a running voter that has missed the removal of "stolen", and has taken that node for the leader. The
// node a knows of the removal, and its join server answers.
func (f *virtualFarm) cutOffVoter() (a, stale, stolen *virtualNode) {
	a, stale, stolen = f.missRemoval()
	a.stop()
	stale.start()
	synctest.Wait()
	stale.synced.Store(true)
	a = a.restart()
	synctest.Wait()
	return a, stale, stolen
}

// getsSealKey reports whether n gets the seal key from the voter "stale".
func (n *virtualNode) getsSealKey() bool {
	key, err := n.readKey()
	if err != nil {
		n.farm.t.Fatal(err)
	}
	_, err = n.replica.members.getSealKey(n.farm.t.Context(), member.Member{ID: "stale", PeerAddr: "stale"}, n.Certificate(), key)
	return err == nil
}

// The farm's record has no signature, so a false leader chooses its epoch. docs/security.md lists this limit.
func TestAFalseLeaderOutdatesLaterAnswersOfOthers(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a, stale, stolen := farm.cutOffVoter()
		forged := proto.CloneOf(farm.record())
		forged.Epoch += 1000
		forged.Trusted = append(forged.Trusted, "stolen")
		setDistrusted(forged, "stolen", false)
		if err := stale.replica.follow(t.Context(), forged); err != nil { // as syncCatalog does with the leader's answer
			t.Fatal(err)
		}
		if !stolen.getsSealKey() {
			t.Error("GetSealKey() fails; docs/security.md says that it succeeds")
		}
		a.CatchUpAtStart(t.Context(), func(f func() error) { _ = f() })
		if !a.IsTrusted("stolen") {
			t.Error("IsTrusted() = false on the node that has removed the trust; docs/security.md says true")
		}
	})
}
