package trust

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// onlyMember is the Membership of a node whose old gossip key reaches one node, which says that it is a voter.
type onlyMember string

func (id onlyMember) Voters() []member.Member {
	return []member.Member{{ID: string(id), PeerAddr: string(id)}}
}

func (id onlyMember) Members() []member.Member { return id.Voters() }

func (id onlyMember) IsVoter(other string) bool { return other == string(id) }

// The member starts a moment before the other nodes, as after a power cut. The revoked node sends it the old State.
func TestARevokedNodeCannotHoldBackItsRevocationWithAnOldState(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		nodes := farm.start(4, "a", "b", "c", "stolen", "d", "off")
		nodes[3].stop()
		nodes[5].stop()
		old := farm.backup()
		if _, err := nodes[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(5*time.Minute, "the new gossip key", func() bool { return farm.converged() })
		honest := []*virtualNode{nodes[0], nodes[1], nodes[2], nodes[4]}
		for _, n := range honest {
			n.stop()
		}
		off := farm.open("off")
		off.CatchUpAtStart(t.Context(), func(f func() error) { _ = f() })
		for _, n := range honest {
			n.restart()
		}
		farm.mu.Lock()
		farm.ownCatalogs = map[string]map[string]Entry{"stolen": old}
		farm.mu.Unlock()
		stolen := farm.open("stolen")
		stolen.replica.deps.JoinAddresses = nil
		stolen.start()
		only := onlyMember("stolen")
		off.replica.deps.Membership, off.replica.members.deps.Membership, off.syncer.membership = only, only, only
		off.start()
		time.Sleep(24 * time.Hour)
		if !off.IsRevoked("stolen") {
			t.Error("IsRevoked() = false after a day in which all join servers answer; want true")
		}
		if off.CatchUp(t.Context()); !off.IsRevoked("stolen") {
			t.Fatal("IsRevoked() = false after CatchUp; want join servers that answer")
		}
	})
}
