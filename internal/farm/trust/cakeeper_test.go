package trust

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// askSealKey asks a node for the seal key, as a voter would.
func (n *virtualNode) askSealKey(at string) (pki.SealKey, error) {
	key, err := n.readKey()
	if err != nil {
		n.farm.t.Fatal(err)
	}
	return n.issuer.members.getSealKey(n.farm.t.Context(), member.Member{ID: at, PeerAddr: at}, n.Certificate(), key)
}

func TestOnlyVotersGetTheSealKey(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(2, "a", "b", "c")
		farm.eventually(time.Minute, "b has the CA", func() bool { return all[1].ca.get() != nil })
		if all[2].ca.get() != nil {
			t.Error("a node that is no voter has the CA")
		}
		if _, err := all[2].askSealKey("a"); err == nil {
			t.Error("a node that is no voter has got the seal key")
		}
		info, err := os.Stat(filepath.Join(all[1].dir, "trust", sealKeyFile))
		if err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v; want mode 0600", sealKeyFile, info, err)
		}
		raw, err := os.ReadFile(filepath.Join(all[1].dir, "trust", caFile))
		if err != nil || bytes.Contains(raw, []byte("certificate")) {
			t.Errorf("%s is not encrypted, or %v", caFile, err)
		}
		// The first node is no voter any more. It keeps the CA until the new voter has it, and for an hour.
		farm.setVoters("b", "c")
		farm.eventually(time.Minute, "c has the CA", func() bool { return all[2].ca.get() != nil })
		if all[0].ca.get() == nil {
			t.Error("the first node has deleted the CA at once")
		}
		farm.eventually(2*time.Hour, "a has deleted the CA", func() bool { return all[0].ca.get() == nil })
		for _, name := range []string{sealKeyFile, caFile} {
			if raw, _ := all[0].ca.dir.read(name); raw != nil {
				t.Errorf("the first node still has %s", name)
			}
		}
		if err := farm.open("d").Join(t.Context(), farm.token(all[0], 1), []string{"a"}); err != nil {
			t.Errorf("Join() by way of the new voters = %v", err)
		}
	})
}

func TestTheLastNodeWithTheCAKeepsIt(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		farm.setVoters("gone")
		time.Sleep(5 * time.Hour)
		if all[0].ca.get() == nil {
			t.Error("the only node with the CA has deleted it")
		}
	})
}

func TestTheCASurvivesTheLossOfTheFirstNode(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		if all[1].ca.get() != nil {
			t.Fatal("a node that is no voter has the CA")
		}
		farm.setVoters("a", "b")
		time.Sleep(2 * voterCheckEarly)
		synctest.Wait()
		all[0].stop()
		farm.setVoters("b")
		if all[1].ca.get() == nil {
			t.Fatal("the CA is lost with the first node")
		}
		if err := farm.open("c").Join(t.Context(), farm.token(all[1], 1), []string{"b"}); err != nil {
			t.Errorf("Join() without the first node = %v", err)
		}
	})
}
