package trust

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// missChange lets the voter "stale" miss a change of a, and stops all nodes. It then starts "stale" and the nodes in back, with an
// old catalog that does not answer. "stale" knows no member by gossip.
func (f *virtualFarm) missChange(change func(a *virtualNode) error, back ...string) (stale *virtualNode) {
	f.t.Helper()
	f.node("stale").stop()
	backup := f.backup()
	if err := change(f.node("a")); err != nil {
		f.t.Fatal(err)
	}
	time.Sleep(5 * time.Minute)
	f.stop()
	f.restore(backup, "stale")
	f.setCatalogDown(true)
	f.setIsolated("stale", true)
	for _, id := range append(back, "stale") {
		f.open(id).start()
	}
	synctest.Wait()
	return f.node("stale")
}

func (f *virtualFarm) setIsolated(id string, isolated bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.isolated[id] = isolated
}

func TestAVoterLearnsWhatItHasMissedBeforeItReplacesTheCatalog(t *testing.T) {
	for name, change := range map[string]func(a *virtualNode) error{
		"revoke":         func(a *virtualNode) error { _, err := a.Revoke(a.farm.t.Context(), "stolen"); return err },
		"readmit":        func(a *virtualNode) error { return a.Readmit(a.farm.t.Context(), "stolen") },
		"rm":             func(a *virtualNode) error { return a.RemoveNode(a.farm.t.Context(), "stolen") },
		"trust --remove": func(a *virtualNode) error { return a.SetTrusted(a.farm.t.Context(), "stolen", false) },
	} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				stolen := farm.start(3, "a", "b", "stale", "stolen", "e", "ordinary")[3]
				stolen.stop() // it keeps the old State
				stale := farm.missChange(change, "stolen", "ordinary")
				if got, want := stale.CatchUp(t.Context()), []string{"a", "b", "e"}; !slices.Equal(got, want) {
					t.Errorf("CatchUp() = %v; want %v", got, want)
				}
				farm.setIsolated("stale", false)
				farm.setCatalogDown(false)
				if err := stale.AwaitCatalog(t.Context()); err != nil {
					t.Fatal(err)
				}
				if stale.IsTrusted("stolen") || slices.Contains(farm.record().GetTrusted(), "stolen") {
					t.Error("the voter or its catalog trusts the node")
				}
				if name != "trust --remove" && stolen.enrollment.renewAt(t.Context(), "stale") == nil {
					t.Error("the node gets a certificate")
				}
			})
		})
	}
}

func TestAStolenNodeConfirmsAnOldStateOnlyForItself(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(3, "a", "b", "stale", "stolen")[3].stop()
		stale := farm.missChange(func(a *virtualNode) error { _, err := a.Revoke(t.Context(), "stolen"); return err }, "stolen")
		farm.mu.Lock()
		farm.nodes["a"], farm.nodes["b"] = farm.nodes["stolen"], farm.nodes["stolen"] // it answers at their addresses
		farm.mu.Unlock()
		if got, want := stale.CatchUp(t.Context()), []string{"a", "b"}; !slices.Equal(got, want) {
			t.Errorf("CatchUp() = %v; want %v", got, want)
		}
	})
}

func TestATrustedNodeThatCannotProveItsNewerStateCountsAsSilent(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(3, "a", "b", "stale", "c")
		stale := farm.missChange(func(a *virtualNode) error { return a.RotateGossipKey(t.Context()) })
		c := farm.open("c")
		c.credentials.state.Load().signed = nil // as after an upgrade from v0.1.0
		c.start()
		synctest.Wait()
		if got, want := stale.CatchUp(t.Context()), []string{"a", "b", "c"}; !slices.Equal(got, want) {
			t.Errorf("CatchUp() = %v; want %v", got, want)
		}
	})
}

func TestAJoinServerGivesItsStateToMembersOnly(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "revoked", "removed")
		a, b := all[0], all[1]
		if _, err := a.Revoke(t.Context(), "revoked"); err != nil {
			t.Fatal(err)
		}
		if err := a.RemoveNode(t.Context(), "removed"); err != nil {
			t.Fatal(err)
		}
		for _, n := range []*Trust{all[2].Trust, all[3].Trust, newFounder(t, Config{Node: "b"})} {
			for _, server := range []*virtualNode{a, b} {
				if reply, err := server.answerState(n.Certificate().Raw); err == nil || len(reply.GetState()) > 0 {
					t.Errorf("answerState() of %s for %s = %v with %d bytes; want a refusal", server.id, n.NodeID(), err, len(reply.GetState()))
				}
			}
		}
	})
}

func TestMembersStoreTheirKeysInANewCatalog(t *testing.T) {
	for _, kind := range []string{"empty", "from a replica that was behind"} {
		t.Run(kind, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a := farm.start(1, "a")[0]
				if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
				catalog := farm.backup()
				if kind == "empty" {
					clear(catalog)
				}
				for _, id := range []string{"running", "off"} {
					if err := farm.open(id).Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil {
						t.Fatal(err)
					}
				}
				farm.open("running").start()
				synctest.Wait()
				farm.restore(catalog, "a")
				a.NoteNewCatalog()
				time.Sleep(time.Second)
				farm.open("off").start()
				time.Sleep(time.Second)
				for _, id := range []string{"running", "off"} {
					if _, err := farm.joinAs(id, farm.token(a, 1)); !errors.Is(err, ErrIDTaken) {
						t.Errorf("Join() with the ID %s = %v; want %v", id, err, ErrIDTaken)
					}
				}
				renewed := farm.node("running").Certificate()
				time.Sleep(3 * time.Hour)
				if !farm.node("running").Certificate().Equal(renewed) {
					t.Error("the member has renewed more than once")
				}
			})
		})
	}
}

func TestARemovalOfTrustOutlastsACatalogThatHasLostIt(t *testing.T) {
	for _, witness := range []string{"a", "trusted", "ordinary"} {
		t.Run("known to "+witness, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				farm.start(3, "a", "b", "stale", "trusted", "stolen", "ordinary")
				farm.restoreWithoutRevocation(func(a *virtualNode) error { return a.SetTrusted(t.Context(), "stolen", false) })
				stale, back := farm.node("stale"), farm.open(witness)
				back.start()
				time.Sleep(time.Minute)
				farm.eventually(time.Minute, "the node follows the voter", func() bool { return farm.converged() })
				if back.IsTrusted("stolen") || witness != "ordinary" && stale.IsTrusted("stolen") {
					t.Errorf("trusted: %v at the witness, %v at the voter; want the removal to last", back.Trusted(), stale.Trusted())
				}

				if err := errors.Join(stale.SetTrusted(t.Context(), "stolen", false), stale.SetTrusted(t.Context(), "stolen", true)); err != nil {
					t.Fatal(err)
				}
				time.Sleep(2 * time.Hour)
				if !back.IsTrusted("stolen") || !stale.IsTrusted("stolen") {
					t.Error("the node is not trusted after SetTrusted()")
				}
			})
		})
	}
}

func TestANodeThatHasMissedTheReturnOfTrustDoesNotUndoIt(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "off", "c", "back")
		a, off := all[0], all[1]
		if err := a.SetTrusted(t.Context(), "back", false); err != nil {
			t.Fatal(err)
		}
		off.stop()
		if err := a.SetTrusted(t.Context(), "back", true); err != nil {
			t.Fatal(err)
		}
		old := a.State().toProto()
		old.TrustChanges = nil // as v0.1.0 signs it
		if next, err := stateFromProto(old, a.State().CAList); err != nil || len(off.State().lostDistrust(next)) > 0 {
			t.Errorf("a State of v0.1.0 counts as one that has lost the removal; error: %v", err)
		}
		off = off.restart()
		time.Sleep(5 * time.Minute)
		if !a.IsTrusted("back") || !off.IsTrusted("back") {
			t.Errorf("trusted: %v and %v; want the node in both", a.Trusted(), off.Trusted())
		}
	})
}

func TestAStateFromBeforeANewCatalogHidesNoLaterRevocation(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "stale", "c", "d", "stolen", "ordinary")
		all[6].stop()
		stale := farm.missChange(func(a *virtualNode) error {
			for range 10 {
				if err := a.OutdateBackups(t.Context()); err != nil {
					return err
				}
			}
			return nil
		}, "ordinary")
		withheld, err := all[5].signed()
		if err != nil {
			t.Fatal(err)
		}
		stale.CatchUp(t.Context())
		farm.setIsolated("stale", false)
		farm.setCatalogDown(false)
		stale.NoteNewCatalog()
		time.Sleep(5 * time.Minute)

		ordinary := farm.node("ordinary")
		if err := farm.open("stolen").replica.members.call(t.Context(), member.Member{ID: "ordinary", PeerAddr: "ordinary"}, time.Minute,
			func(ctx context.Context, c trustpb.TrustClient) error {
				_, err := c.PutState(ctx, &trustpb.PutStateRequest{State: withheld})
				return err
			}); err != nil {
			t.Fatal(err)
		}
		if _, err := stale.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(3 * time.Hour)
		if !ordinary.IsRevoked("stolen") {
			t.Errorf("a member with epoch %d accepts the revoked node; the voter has epoch %d", ordinary.State().Epoch, stale.State().Epoch)
		}
	})
}

func TestAMemberThatHasJoinedAfterARevocationPassesItOn(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(3, "a", "b", "stale", "c", "d", "stolen")
		stale := farm.missChange(func(a *virtualNode) error {
			if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
				return err
			}
			time.Sleep(5 * time.Minute)
			late := farm.open("late")
			defer late.start()
			return late.Join(t.Context(), farm.token(a, 1), []string{"a"})
		}, "late")
		if stale.CatchUp(t.Context()); !stale.IsRevoked("stolen") {
			t.Error("the voter has not learned of the revocation")
		}
	})
}

func TestANodeThatHasMissedItsOwnTrustNamesTheSilentNodes(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "stale", "c", "d", "promoted")
		all[5].stop()
		farm.missChange(func(a *virtualNode) error { return a.SetTrusted(t.Context(), "promoted", true) }, "promoted")
		// A stolen member can send it the State with its trust later, while the command runs.
		if got, want := farm.node("promoted").CatchUp(t.Context()), []string{"a", "b", "c", "d"}; !slices.Equal(got, want) {
			t.Errorf("CatchUp() = %v; want %v", got, want)
		}
	})
}

func TestAMemberCannotPadTheStateThatOthersPassOn(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c", "d", "e", "stolen")
		a, stolen := all[0], all[5]
		all[1].stop()
		if err := a.OutdateBackups(t.Context()); err != nil {
			t.Fatal(err)
		}
		signed, err := stolen.signed()
		if err != nil {
			t.Fatal(err)
		}
		padded := proto.CloneOf(signed)
		padded.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 99, protowire.BytesType), make([]byte, 100<<10)))
		farm.setCatalogDown(true)
		farm.open("b").start()
		if err := stolen.replica.members.call(t.Context(), member.Member{ID: "b", PeerAddr: "b"}, time.Minute,
			func(ctx context.Context, c trustpb.TrustClient) error {
				_, err := c.PutState(ctx, &trustpb.PutStateRequest{State: padded})
				return err
			}); err != nil {
			t.Fatal(err)
		}
		if silent := a.CatchUp(t.Context()); len(silent) > 0 {
			t.Errorf("CatchUp() = %v; want no silent node", silent)
		}
	})
}
