package trust

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestARevocationUndoesWhatTheNodeHasDone(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		join := func(id string, token Token) *virtualNode {
			n := farm.open(id)
			if err := n.Join(t.Context(), token, []string{"a"}); err != nil {
				t.Fatal(err)
			}
			n.start()
			return n
		}
		shared, clean := farm.token(a, 10), farm.token(a, 10)
		stolen := join("stolen", shared)
		join("neighbour", shared) // came with the same token
		join("clean", clean)
		time.Sleep(time.Minute)
		own := farm.token(stolen, 10_000)
		join("invited", own)
		members := []*virtualNode{a, farm.node("neighbour"), farm.node("clean"), farm.node("invited")}

		farm.mu.Lock()
		farm.swapFault = func(_, key string) error {
			if strings.HasPrefix(key, tokenKeys) && !farm.node("invited").IsRevoked("stolen") {
				t.Error("Revoke() deletes tokens while the node can still create others")
			}
			return nil
		}
		farm.mu.Unlock()
		report, err := a.Revoke(t.Context(), "stolen")
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range members { // without waiting
			if !n.IsRevoked("stolen") || n.IsTrusted("stolen") {
				t.Errorf("when Revoke() returns, %s does not know it", n.id)
			}
			if c := connect(t, stolen.Trust, n.Trust, n.id); c.acceptedError == nil {
				t.Errorf("when Revoke() has returned, %s accepts a connection of the revoked node", n.id)
			}
		}
		if !report.WasTrusted || report.WasVoter || report.Missed != 0 {
			t.Errorf("Revoke() = %+v; want a trusted node that was no voter, and no member missed", report)
		}
		var tokens, invited []string
		for _, token := range report.Tokens {
			tokens = append(tokens, token.ID)
		}
		for _, n := range report.Invited {
			invited = append(invited, n.ID)
		}
		if want := []string{shared.ID(), own.ID()}; len(tokens) != 2 || !slices.Contains(tokens, want[0]) || !slices.Contains(tokens, want[1]) {
			t.Errorf("tokens deleted: %v; want %v", tokens, want)
		}
		if want := []string{"neighbour", "invited"}; !slices.Equal(invited, want) {
			t.Errorf("nodes that joined with them: %v; want %v", invited, want)
		}
		thief := farm.open("thief")
		for _, token := range []Token{shared, own} {
			if err := thief.Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
				t.Errorf("Join() with a token that the revoked node knew = %v; want %v", err, ErrBadToken)
			}
		}
		if err := thief.Join(t.Context(), clean, []string{"a"}); err != nil {
			t.Errorf("Join() with another token = %v", err)
		}
	})
}

func TestAWrongClockOnOneHostHarmsNoToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		setLeader := func(ahead time.Duration) {
			farm.mu.Lock()
			defer farm.mu.Unlock()
			farm.leaderAhead = ahead
		}
		join := func(id string, token Token) error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			return farm.open(id).Join(ctx, token, []string{"a"})
		}
		for _, ahead := range []time.Duration{-2 * time.Hour, 2 * time.Hour} { // the clock of a, which issues the certificates, is wrong
			setLeader(ahead)
			token := farm.token(a, 2)
			if err := join("b"+ahead.String(), token); err != nil {
				t.Errorf("Join() while the leader's clock is %v ahead of the voter's = %v", ahead, err)
			}
			setLeader(ahead + time.Hour)
			if err := join("late"+ahead.String(), token); !errors.Is(err, ErrTokenExpired) {
				t.Errorf("Join() an hour later by the leader's clock = %v; want %v", err, ErrTokenExpired)
			}
		}
	})
}

func TestRevokingARemovedNodeDeletesItsToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 10)
		join := func(id string) error { return farm.open(id).Join(t.Context(), token, []string{"a"}) }
		if err := errors.Join(join("stolen"), join("before"), a.RemoveNode(t.Context(), "stolen"), join("after")); err != nil {
			t.Fatal(err)
		}
		if report, err := a.Revoke(t.Context(), "stolen"); err != nil || len(report.Invited) != 2 {
			t.Errorf("Revoke() = %+v, %v; want the two other nodes of the token", report, err)
		}
		if err := join("thief"); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() with the token of the revoked node = %v; want %v", err, ErrBadToken)
		}
	})
}

func TestARevokedNodeLosesTheGossipKeyAlthoughTheCatalogIsLostAtOnce(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		a, stolenKey := all[0], all[2].GossipKeys()[0]
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error { // the rotation does not begin
			if key == farmKey && a.IsRevoked("stolen") {
				return errNoQuorum
			}
			return nil
		}
		farm.mu.Unlock()
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		a.stop()
		farm.mu.Lock()
		farm.catalog, farm.swapFault = map[string]Entry{}, nil
		farm.mu.Unlock()
		a.restart()
		time.Sleep(2 * time.Hour)
		for _, id := range []string{"a", "b"} {
			if contains(farm.node(id).GossipKeys(), stolenKey) {
				t.Errorf("%s still accepts the gossip key of the revoked node", id)
			}
		}
	})
}

// restoreWithoutRevocation lets the voter "stale" miss all that change does on the voter "a". "stale" then restores a backup
// while all other nodes are off, and reaches a higher epoch than they have. The result is a token from before the change.
func (f *virtualFarm) restoreWithoutRevocation(change func(a *virtualNode) error) Token {
	f.t.Helper()
	a, stale := f.node("a"), f.node("stale")
	token := f.token(a, 1)
	stale.stop()
	backup := f.backup()
	if err := change(a); err != nil {
		f.t.Fatal(err)
	}
	time.Sleep(time.Minute)
	f.stop()
	f.restore(backup, "stale")
	for stale = stale.restart(); stale.State().Epoch <= a.State().Epoch; time.Sleep(time.Minute) {
		if err := stale.RotateGossipKey(f.t.Context()); err != nil {
			f.t.Fatal(err)
		}
	}
	return token
}

func TestATrustedNodeBringsBackARevocationThatTheCatalogHasLost(t *testing.T) {
	for name, witness := range map[string]string{"with the CA": "a", "without the CA": "trusted"} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				farm.start(3, "a", "b", "stale", "trusted", "stolen")
				token := farm.restoreWithoutRevocation(func(a *virtualNode) error {
					_, err := a.Revoke(t.Context(), "stolen")
					return err
				})
				stale := farm.node("stale")
				stolenKey := stale.GossipKeys()[0]
				farm.open(witness).start()
				farm.eventually(time.Minute, "the node is revoked again", func() bool { return stale.IsRevoked("stolen") && farm.converged() })
				if stale.IsTrusted("stolen") || contains(stale.GossipKeys(), stolenKey) {
					t.Error("the revoked node has kept its trust or the gossip key")
				}
				if _, _, err := farm.open("thief").enrollment.client.join(t.Context(), "stale", token); !errors.Is(err, ErrBadToken) {
					t.Errorf("join() with a token of the backup = %v; want %v", err, ErrBadToken)
				}

				if err := stale.Readmit(t.Context(), "stolen"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(2 * time.Hour)
				if stale.IsRevoked("stolen") || farm.node(witness).IsRevoked("stolen") {
					t.Error("the node is revoked after Readmit()")
				}
			})
		})
	}
}

func TestAMemberKeepsARevocationThatTheCatalogHasLost(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		stolen := farm.start(3, "a", "b", "stale", "stolen", "e", "ordinary")[3]
		farm.restoreWithoutRevocation(func(a *virtualNode) error {
			_, err := a.Revoke(t.Context(), "stolen")
			return err
		})
		ordinary := farm.open("ordinary")
		ordinary.start()
		farm.eventually(time.Minute, "the member follows the voter", func() bool { return farm.converged() })
		if c := connect(t, stolen.Trust, ordinary.Trust, ordinary.id); c.acceptedError == nil || ordinary.IsTrusted("stolen") {
			t.Error("the member accepts or trusts the revoked node")
		}
	})
}

func TestOldCertificatesStayVoidAlthoughTheCatalogHasLostAReadmission(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		old := farm.start(3, "a", "b", "stale", "old")[3]
		farm.restoreWithoutRevocation(func(a *virtualNode) error { return a.Readmit(t.Context(), "old") })
		farm.open("a").start()
		time.Sleep(time.Minute)
		stale := farm.node("stale")
		if c := connect(t, old.Trust, stale.Trust, stale.id); c.acceptedError == nil || stale.IsTrusted("old") {
			t.Error("the voter accepts or trusts the old certificate")
		}
		if err := stale.Readmit(t.Context(), "old"); err != nil {
			t.Fatal(err)
		}
		if _, err := farm.joinAs("old", farm.token(stale, 1)); err != nil {
			t.Errorf("Join() with a new token and a new key = %v", err)
		}
	})
}

func TestANodeThatHasMissedAReadmissionDoesNotUndoIt(t *testing.T) {
	for name, age := range map[string]time.Duration{"listed": 0, "dropped from the list": 4 * time.Hour} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{Lifetime: time.Hour, RenewGrace: time.Hour, Backdate: time.Hour}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(3, "a", "off", "c")
				a, off := all[0], all[1]
				if _, err := a.Revoke(t.Context(), "back"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(age)
				off.stop()
				if err := a.Readmit(t.Context(), "back"); err != nil {
					t.Fatal(err)
				}
				if _, err := a.Revoke(t.Context(), "other"); err != nil { // drops old entries
					t.Fatal(err)
				}
				off = off.restart()
				time.Sleep(5 * time.Minute)
				if a.IsRevoked("back") || off.IsRevoked("back") || !off.IsRevoked("other") {
					t.Errorf("revoked: %v and %v; want only the other node", a.State().Revoked, off.State().Revoked)
				}
			})
		})
	}
}

// A member can keep a node that starts out of gossip. No voter then knows the node, or tells it of the revocation.
func TestANodeThatKnowsNoVoterLearnsOfARevocationSoon(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen", "alone")
		farm.mu.Lock()
		farm.isolated["alone"] = true
		farm.mu.Unlock()
		alone := all[2].restart()
		time.Sleep(time.Minute)
		_ = alone.peerPort.Close()
		if report, err := all[0].Revoke(t.Context(), "stolen"); err != nil || report.Missed != 1 {
			t.Fatalf("Revoke() = %+v, %v; want one missed member", report, err)
		}
		farm.eventually(5*time.Minute, "the node has the revocation and the new gossip key", func() bool {
			return alone.IsRevoked("stolen") && farm.converged("stolen")
		})
	})
}

// An operator gives the ID to another node, and the voter that has missed this renews the certificate of the former holder.
func TestACertificateFromAVoterThatHasMissedAReadmissionBecomesVoid(t *testing.T) {
	for name, rotations := range map[string]struct{ before, after int }{
		"the restored catalog has the higher epoch": {before: 0, after: 3},
		"the other nodes have the higher epoch":     {before: 3, after: 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(3, "a", "b", "stale", "old")
				a, stale, old := all[0], all[2], all[3]
				stale.stop()
				old.stop()
				backup := farm.backup()
				if err := a.Readmit(t.Context(), "old"); err != nil {
					t.Fatal(err)
				}
				a.rotateKeys(rotations.before)
				farm.stop()
				farm.restore(backup, "stale")
				stale = stale.restart()
				stale.rotateKeys(rotations.after)
				if err := old.enrollment.renewAt(t.Context(), "stale"); err != nil {
					t.Fatal(err)
				}

				a = a.restart()
				time.Sleep(5 * time.Minute)
				for _, n := range []*virtualNode{a, stale} {
					if c := connect(t, old.Trust, n.Trust, n.id); c.acceptedError == nil {
						t.Errorf("%s accepts the former holder of the ID", n.id)
					}
				}
				if err := stale.Readmit(t.Context(), "old"); err != nil {
					t.Fatal(err)
				}
				if err := old.enrollment.renewAt(t.Context(), "stale"); !errors.Is(err, ErrRevoked) {
					t.Errorf("renewAt() after another Readmit() = %v; want %v", err, ErrRevoked)
				}
			})
		})
	}
}

// A renewal without a certificate of the present CA needs only the key that the catalog has.
func TestAnOldCopyOfTheNodeKeysBringsNoReadmittedKeyBack(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "off", "old")
		a, off, old := all[0], all[2], all[3]
		a.rotateKeys(1) // voters copy the keys in each epoch
		off.stop()
		old.stop()
		if err := a.Readmit(t.Context(), "old"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		farm.setCatalogDown(true)
		off = off.restart()
		farm.eventually(time.Minute, "the voter has the State", func() bool { return off.State().Epoch == a.State().Epoch })
		a.stop()
		all[1].stop()
		farm.restore(map[string]Entry{}, "off")
		farm.setCatalogDown(false)
		time.Sleep(5 * time.Minute)

		if err := old.renewByKey("off"); !errors.Is(err, ErrTooOld) {
			t.Errorf("renewal with the key from before Readmit() = %v; want %v", err, ErrTooOld)
		}
		if _, ok := farm.backup()[nodeKeysKey+"old"]; ok {
			t.Error("the catalog has the key from before Readmit()")
		}
	})
}

func TestAKeyThatWasStoredInAnOlderCatalogGetsNoCertificateAfterAReadmission(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "stale", "old")
		a, stale, old := all[0], all[2], all[3]
		token := farm.token(a, 1)
		stale.stop()
		old.stop()
		backup := farm.backup()
		if err := a.Readmit(t.Context(), "old"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		farm.stop()
		farm.restore(backup, "stale")
		stale.restart()
		time.Sleep(time.Minute)
		if _, _, err := old.enrollment.client.join(t.Context(), "stale", token); err != nil { // its record is now newer than Readmit
			t.Fatal(err)
		}
		a.restart()
		time.Sleep(5 * time.Minute)
		if err := old.renewByKey("stale"); !errors.Is(err, ErrTooOld) {
			t.Errorf("renewal with the key from before Readmit() = %v; want %v", err, ErrTooOld)
		}
	})
}

// renewByKey asks a join server for a certificate. It shows none of the farm's CA, so only the node's key counts.
func (n *virtualNode) renewByKey(address string) error {
	req, err := n.credentials.renewRequest()
	if err != nil {
		return err
	}
	req.GetRenew().Certificate = n.State().Root
	_, _, err = n.enrollment.client.ask(n.farm.t.Context(), address, n.State().anchor(), req)
	return err
}

// backup returns a copy of the catalog.
func (f *virtualFarm) backup() map[string]Entry {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.catalog)
}

// restore replaces the catalog by backup, with a single voter.
func (f *virtualFarm) restore(backup map[string]Entry, voter string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.catalog, f.voters = backup, []string{voter}
}

// rotateKeys replaces the gossip key that many times, and lets each rotation end. One rotation takes four epochs.
func (n *virtualNode) rotateKeys(times int) {
	n.farm.t.Helper()
	time.Sleep(time.Minute)
	for range times {
		if err := n.RotateGossipKey(n.farm.t.Context()); err != nil {
			n.farm.t.Fatal(err)
		}
		time.Sleep(time.Minute)
	}
}
