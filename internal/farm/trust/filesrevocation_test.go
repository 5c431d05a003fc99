package trust

import (
	"testing"
	"time"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// startWithFiles starts nodes in mode FromFiles. The first one is the voter.
func (f *virtualFarm) startWithFiles(ids ...string) {
	company, key, files := newCompanyPKI(f.t), newGossipKey(), map[string]Files{}
	for _, id := range ids {
		files[id] = company.files(f.t, key)
		company.issue(f.t, files[id], id)
	}
	f.files = func(id string) Files { return files[id] }
	f.setVoters(ids[0])
	for _, id := range ids {
		f.open(id).start()
	}
	time.Sleep(time.Minute)
}

func TestNodesWithFilesAcceptRevocationsOfACatalogThatIsBehindThem(t *testing.T) {
	for name, lost := range map[string][]string{"same epoch": {"old"}, "lower epoch": {"old", "older", "oldest"}} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{Trusted: []string{"a", "stale"}}, func(t *testing.T, farm *virtualFarm) {
				farm.startWithFiles("a", "stale", "running", "off", "stolen")
				stale := farm.missChange(func(a *virtualNode) (err error) {
					for i := 0; i < len(lost) && err == nil; i++ {
						_, err = a.Revoke(t.Context(), lost[i])
					}
					return err
				}, "running", "stolen")
				farm.setIsolated("stale", false)
				farm.setCatalogDown(false)
				if _, err := stale.Revoke(t.Context(), "stolen"); err != nil {
					t.Fatal(err)
				}
				check := func(when string, n *virtualNode) {
					if !n.IsRevoked("stolen") || !n.IsRevoked("old") {
						t.Errorf("%s, %s has the revocations %v; want stolen and old among them", when, n.id, n.State().Revoked)
					}
				}
				check("after Revoke()", farm.node("running"))
				farm.node("running").stop()
				check("after a restart", farm.open("running"))
				for _, id := range []string{"off", "a"} {
					farm.open(id).start()
					time.Sleep(time.Minute)
					check("after its return", farm.node(id))
				}
			})
		})
	}
}

func TestALateStateUndoesNoReadmissionOfANodeWithFiles(t *testing.T) {
	withFarm(t, Config{Trusted: []string{"a"}}, func(t *testing.T, farm *virtualFarm) {
		farm.startWithFiles("a", "b", "back")
		a := farm.node("a")
		if _, err := a.Revoke(t.Context(), "back"); err != nil {
			t.Fatal(err)
		}
		late, err := a.signed()
		if err != nil {
			t.Fatal(err)
		}
		if err := a.Readmit(t.Context(), "back"); err != nil {
			t.Fatal(err)
		}
		b := farm.node("b").restart()
		if err := b.applySigned(t.Context(), late, "a"); err != nil || b.IsRevoked("back") {
			t.Errorf("applySigned() of the earlier State = %v, and IsRevoked() = %t; want nil and false", err, b.IsRevoked("back"))
		}
	})
}

func TestAVoterWithFilesThatReturnsWithAHigherEpochEndsNoRevocation(t *testing.T) {
	withFarm(t, Config{Trusted: []string{"a", "stale"}}, func(t *testing.T, farm *virtualFarm) {
		farm.startWithFiles("a", "stale", "behind", "stolen")
		a, behind := farm.node("a"), farm.node("behind")
		farm.setVoters("stale")
		for _, id := range []string{"old", "older"} { // in a catalog that was lost
			revoke(t, a.Trust, id)
		}
		a.stop() // stands for a partition: the node does not synchronize at its return
		if _, err := farm.node("stale").Revoke(t.Context(), "stolen"); err != nil || a.IsRevoked("stolen") {
			t.Fatalf("Revoke() = %v; want a revocation that node a misses", err)
		}
		reply, err := (&service{replica: a.replica}).GetState(t.Context(), &trustpb.GetStateRequest{AtLeast: a.State().Epoch})
		if err != nil {
			t.Fatal(err)
		}
		if err := behind.applySigned(t.Context(), reply.GetState(), "a"); err != nil || !behind.IsRevoked("stolen") {
			t.Errorf("applySigned() = %v, and the revocations are %v; want stolen among them", err, behind.State().Revoked)
		}
		farm.setCatalogDown(true)
		if _, err := (&service{replica: a.replica}).GetState(t.Context(), &trustpb.GetStateRequest{AtLeast: 1}); err != nil {
			t.Errorf("GetState() without a quorum = %v; want the State", err)
		}
	})
}
