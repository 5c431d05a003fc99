package trust

import (
	"bytes"
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

func TestAllMembersRefuseARevokedNodeAtOnce(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "c", "d", "stolen")
		stolen := all[4]
		key := string(stolen.GossipKeys()[0])
		var open []net.Conn
		for _, n := range all[:4] {
			open = append(open, mustConnect(t, stolen.Trust, n.Trust).accepted)
		}
		if _, err := all[3].Revoke(t.Context(), "stolen"); err != nil { // d is no voter
			t.Fatalf("Revoke() = %v", err)
		}
		took := farm.eventually(5*time.Second, "all members know the revocation", func() bool {
			return !slices.ContainsFunc(all[:4], func(n *virtualNode) bool { return !n.IsRevoked("stolen") })
		})
		if took > time.Second {
			t.Errorf("the last member knew the revocation after %v; want at once", took)
		}
		for i, c := range open {
			if _, err := c.Read(make([]byte, 1)); err == nil {
				t.Errorf("the revoked node's connection with %s is open", all[i].id)
			}
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("stolen") })
		if string(all[0].GossipKeys()[0]) == key || contains(stolen.GossipKeys(), all[0].GossipKeys()[0]) {
			t.Error("the revoked node knows the gossip key")
		}
		if c := connect(t, stolen.Trust, all[1].Trust, "b"); c.acceptedError == nil {
			t.Error("a member accepts a connection of the revoked node")
		}
		if err := stolen.renewOnce(t.Context()); err == nil {
			t.Error("renewOnce() of the revoked node = nil; want an error")
		}
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if err := stolen.Join(ctx, farm.token(all[0], 1), []string{"a", "d"}); !errors.Is(err, ErrRevoked) {
			t.Errorf("Join() of the revoked node = %v; want ErrRevoked", err)
		}
	})
}

func TestAReadmittedNodeNeedsANewToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c")
		stolen := all[1]
		token := farm.token(all[0], 1)
		if err := stolen.Join(t.Context(), token, []string{"a"}); err != nil { // uses the token up
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		stolen.stop()
		if _, err := all[0].Revoke(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged() })
		time.Sleep(time.Minute)
		if err := all[2].Readmit(t.Context(), "nosuch"); !errors.Is(err, ErrUnknownNode) {
			t.Errorf("Readmit() of a node that has never joined = %v; want ErrUnknownNode", err)
		}
		for range 2 { // it may be repeated
			if err := all[2].Readmit(t.Context(), "b"); err != nil {
				t.Fatal(err)
			}
		}
		farm.eventually(5*time.Second, "all members know it", func() bool { return !all[0].IsRevoked("b") && !all[2].IsRevoked("b") })
		if c := connect(t, stolen.Trust, all[2].Trust, "c"); c.acceptedError == nil {
			t.Error("the certificate from before the revocation is valid again")
		}
		if err := stolen.renewOnce(t.Context()); err == nil {
			t.Error("the certificate from before the revocation was renewed")
		}
		if err := stolen.Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() with the old token = %v; want ErrBadToken", err)
		}
		fresh := open(t, Config{Node: "b"})
		fresh.enrollment.client.dial = farm.dial
		if err := fresh.Join(t.Context(), farm.token(all[0], 1), []string{"a"}); err != nil {
			t.Errorf("Join() with a new token and another key = %v", err)
		}
		mustConnect(t, fresh, all[2].Trust).close()
	})
}

func TestRotationLocksNoMemberOut(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "c", "d")
		before := string(all[0].GossipKeys()[0])
		if err := all[3].RotateGossipKey(t.Context()); err != nil {
			t.Fatal(err)
		}
		took := farm.eventually(time.Minute, "the gossip key is replaced", func() bool {
			for _, from := range all {
				for _, to := range all {
					if !contains(to.GossipKeys(), from.GossipKeys()[0]) {
						t.Errorf("%s cannot decrypt the gossip of %s", to.id, from.id)
					}
				}
			}
			return farm.converged() && string(all[0].GossipKeys()[0]) != before
		})
		if took > 10*time.Second {
			t.Errorf("the rotation took %v although all members had gossiped each epoch; want a few seconds", took)
		}
	})
}

// rotateWithoutEpochOf replaces the gossip key while gossip has no epoch of a member, and returns how long that takes.
func (f *virtualFarm) rotateWithoutEpochOf(id string) time.Duration {
	f.t.Helper()
	f.mu.Lock()
	f.silent[id] = true
	f.mu.Unlock()
	a := f.node("a")
	before := string(a.GossipKeys()[0])
	if err := a.RotateGossipKey(f.t.Context()); err != nil {
		f.t.Fatal(err)
	}
	return f.eventually(3*time.Minute, "the gossip key is replaced", func() bool {
		return f.converged() && string(a.GossipKeys()[0]) != before
	})
}

func TestRotationWaitsForMembersThatDoNotAnswer(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(1, "a", "b")[1].stop()
		if took := farm.rotateWithoutEpochOf("b"); took < 2*stepTimeout || took > 2*stepTimeout+10*time.Second {
			t.Errorf("the rotation took %v; want two times %v", took, stepTimeout)
		}
	})
}

func TestForgedGossipShortensNoRotation(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(1, "a", "b")[1].stop()
		farm.mu.Lock()
		farm.forgedEpoch = 1 << 60
		farm.mu.Unlock()
		if took := farm.rotateWithoutEpochOf("b"); took < 2*stepTimeout {
			t.Errorf("the rotation took %v although a member lacks the key; want two times %v", took, stepTimeout)
		}
	})
}

// A member cannot refute a forged entry with the highest incarnation number, so its epoch in gossip stays the same.
func TestForgedGossipDelaysNoRotation(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(1, "a", "b")
		if took := farm.rotateWithoutEpochOf("b"); took > 10*time.Second {
			t.Errorf("the rotation took %v although the member answers; want a few seconds", took)
		}
	})
}

func TestAnotherVoterGoesOnWithARotation(t *testing.T) {
	for _, step := range []trustpb.Rotation_Step{trustpb.Rotation_STEP_UNSPECIFIED, trustpb.Rotation_STEP_ADDED, trustpb.Rotation_STEP_FIRST} {
		t.Run(step.String(), func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				all := farm.start(3, "a", "b", "c", "d")
				before := string(all[0].GossipKeys()[0])
				// The first voter that wants to store the next step fails, and is stopped.
				failed := make(chan string, 1)
				farm.mu.Lock()
				farm.swapFault = func(id, key string) error {
					r := farm.record().GetRotation()
					if key == farmKey && id != "d" && r.GetStep() == step && (r.GetStep() != 0 || r.GetRequested() > r.GetStarted()) {
						select {
						case failed <- id:
							return errNoQuorum
						default:
						}
					}
					return nil
				}
				farm.mu.Unlock()
				if err := all[3].RotateGossipKey(t.Context()); err != nil {
					t.Fatal(err)
				}
				var id string
				farm.eventually(5*time.Second, "a voter fails", func() bool { return len(failed) == 1 })
				id = <-failed
				failed <- id // no other one fails
				farm.node(id).stop()
				farm.eventually(3*time.Minute, "the gossip key is replaced", func() bool {
					return farm.converged() && string(farm.node("d").GossipKeys()[0]) != before
				})
			})
		})
	}
}

func TestANodeThatMissedARotationGetsTheNewKey(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c")
		all[2].stop()
		if err := all[0].RotateGossipKey(t.Context()); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged() && farm.record().GetEpoch() > 3 })
		farm.mu.Lock()
		farm.isolated["c"] = true // it cannot decrypt gossip any more
		farm.mu.Unlock()
		c := farm.open("c")
		before := c.Certificate()
		c.start()
		farm.eventually(time.Minute, "the new key is on c", func() bool { return string(c.GossipKeys()[0]) == string(all[0].GossipKeys()[0]) })
		if !c.Certificate().Equal(before) {
			t.Error("the node has renewed its certificate to get the key")
		}
	})
}

func TestAVoterThatWasOffDuringARevocationLearnsOfIt(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "off", "stolen")
		farm.eventually(time.Minute, "the voter has the CA", func() bool { return all[2].ca.get() != nil })
		all[2].stop()
		if _, err := all[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("stolen") })
		farm.mu.Lock()
		farm.isolated["off"] = true // it cannot decrypt gossip any more
		farm.mu.Unlock()
		off := farm.open("off")
		off.start()
		farm.eventually(time.Hour, "the voter has the revocation and the new key", func() bool {
			return off.IsRevoked("stolen") && farm.converged("stolen")
		})
	})
}

// The voter gets the revocation and the new key in one State. Many connections make it take longer to close the last one.
func TestAVoterThatWasOffGivesARevokedNodeNoNewGossipKey(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		const connections, callers = 200, 8
		all := farm.start(3, "a", "b", "off", "stolen")
		farm.eventually(time.Minute, "the voter has the CA", func() bool { return all[2].ca.get() != nil })
		all[2].stop()
		if _, err := all[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("stolen") })
		thief, newKey := all[3], all[0].GossipKeys()[0]
		thief.stop()
		farm.setCatalogDown(true)
		off := farm.open("off")
		off.start()

		var clients []trustpb.TrustClient
		for range connections {
			conn, err := thief.conn("off")
			if err != nil {
				t.Fatal(err)
			}
			defer thief.conns["off"].Close()
			delete(thief.conns, "off") // so that the next connection is a new one
			client := trustpb.NewTrustClient(conn)
			if _, err := client.GetState(t.Context(), &trustpb.GetStateRequest{AtLeast: 1}); err != nil {
				t.Fatal(err)
			}
			clients = append(clients, client)
		}
		var calls sync.WaitGroup
		var leaked atomic.Bool
		for _, client := range clients[:callers] {
			calls.Go(func() {
				for !leaked.Load() {
					reply, err := client.GetState(t.Context(), &trustpb.GetStateRequest{AtLeast: 1})
					if err != nil {
						return
					}
					if bytes.Contains(reply.GetState().GetContent(), newKey) {
						leaked.Store(true)
					}
				}
			})
		}
		farm.setCatalogDown(false)
		off.replica.syncSoon()
		calls.Wait()
		if leaked.Load() {
			t.Error("GetState() gave the revoked node the new gossip key; want an error")
		}
	})
}

func TestRevocationsSurviveTheLossOfTheCatalog(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "revoked")
		time.Sleep(2 * time.Hour)
		farm.mu.Lock()
		backup := farm.catalog[farmKey]
		farm.mu.Unlock()
		if _, err := all[0].Revoke(t.Context(), "revoked"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("revoked") })
		for name, left := range map[string]map[string]Entry{"empty": {}, "from a backup": {farmKey: backup}} {
			farm.mu.Lock()
			farm.catalog = left
			farm.mu.Unlock()
			a := farm.node("a").restart()
			farm.eventually(5*time.Minute, "a catalog that is "+name+" is restored", func() bool {
				farm.mu.Lock()
				_, node := farm.catalog[nodeKeysKey+"b"]
				_, record := farm.catalog[farmKey]
				farm.mu.Unlock()
				return record && revokes(farm.record(), "revoked") && farm.converged("revoked") && (node || name != "empty")
			})
			if !a.IsRevoked("revoked") {
				t.Errorf("with a catalog that is %s the revocation is lost", name)
			}
			time.Sleep(2 * time.Hour)
		}
	})
}

func TestTakenTrustAndANewCASurviveTheLossOfTheCatalog(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c")
		a := all[0]
		if err := a.SetTrusted(t.Context(), "c", false); err != nil {
			t.Fatal(err)
		}
		lists, err := a.NewCA(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error { // b gets no new certificate, so the old CA stays valid
			if key == nodeKeysKey+"b" {
				return errNoQuorum
			}
			return nil
		}
		farm.mu.Unlock()
		if err := a.ReplaceCA(t.Context(), signLists(t, a.Trust, lists)); err != nil {
			t.Fatal(err)
		}
		farm.eventually(time.Minute, "a knows the next list of CAs", func() bool { return a.State().NextCAs.Number == 3 })
		farm.mu.Lock()
		farm.catalog, farm.swapFault = map[string]Entry{}, nil
		farm.mu.Unlock()
		a = a.restart()
		farm.eventually(15*time.Minute, "the replacement of the CA is finished", func() bool {
			farm.mu.Lock()
			_, ok := farm.catalog[farmKey]
			farm.mu.Unlock()
			return ok && len(a.State().CAs) == 1 && farm.record().GetNextCas() == nil
		})
		if got := farm.record().GetDistrusted(); !slices.Equal(got, []string{"c"}) {
			t.Errorf("nodes that have lost their trust: %q; want c", got)
		}
		if err := all[2].Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil || a.IsTrusted("c") {
			t.Errorf("c joins again: %v, and is trusted: %v; want no error, and false", err, a.IsTrusted("c"))
		}
	})
}

func TestAVoterThatHasJustStartedRenewsNoCertificatesOfOthers(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "late", "d", "stolen", "e")
		farm.eventually(time.Minute, "the voters have the CA", func() bool { return all[1].ca.get() != nil && all[2].ca.get() != nil })
		all[1].stop()
		if _, err := all[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		renewal := func(n *virtualNode) *trustpb.Request {
			csr, err := n.request()
			if err != nil {
				t.Fatal(err)
			}
			return &trustpb.Request{Kind: &trustpb.Request_Renew_{Renew: &trustpb.Request_Renew{Csr: csr, Certificate: n.Certificate().Raw}}}
		}
		settings := func(key string) []byte {
			farm.mu.Lock()
			defer farm.mu.Unlock()
			return farm.catalog[key].Value
		}
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("stolen") })
		farm.setCatalogDown(true)
		late := farm.open("late")
		late.start()
		time.Sleep(time.Second)
		for _, n := range []*virtualNode{all[3], all[4]} {
			if _, err := late.issuer.forward(t.Context(), renewal(n), ""); !errors.Is(err, errStarting) {
				t.Errorf("renewal for %s at a voter that has just started = %v; want %v", n.id, err, errStarting)
			}
		}
		if _, err := all[2].askSealKey("late"); err == nil {
			t.Error("a voter that has just started gives the seal key")
		}
		if late.IsCurrent(settings) {
			t.Error("IsCurrent() before the first synchronization = true; want false")
		}
		if err := late.renewOnce(t.Context()); err != nil {
			t.Errorf("a voter that has just started renews its own certificate: %v; want no error", err)
		}
		farm.setCatalogDown(false)
		farm.eventually(2*time.Minute, "the voter knows the catalog's state", func() bool { return late.IsCurrent(settings) && late.synced.Load() })
		if _, err := late.issuer.forward(t.Context(), renewal(all[3]), ""); !errors.Is(err, ErrRevoked) {
			t.Errorf("renewal for the revoked node = %v; want %v", err, ErrRevoked)
		}
		farm.setCatalogDown(true)
		if _, err := late.issuer.forward(t.Context(), renewal(all[4]), ""); err != nil {
			t.Errorf("renewal without the catalog, after the first synchronization = %v; want none", err)
		}
	})
}

func TestNodesWithFilesAreRevokedByID(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.startWithFiles("a", "b", "stolen")
		a, b, stolen := farm.node("a"), farm.node("b"), farm.node("stolen")
		if _, err := a.Tokens(t.Context()); err == nil {
			t.Error("Tokens() = nil; want an error")
		}
		if err := b.RotateGossipKey(t.Context()); err == nil {
			t.Error("RotateGossipKey() = nil; want an error")
		}
		if _, err := b.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(5*time.Second, "the members know the revocation", func() bool { return a.IsRevoked("stolen") && b.IsRevoked("stolen") })
		if c := connect(t, stolen.Trust, a.Trust, "a"); c.acceptedError == nil {
			t.Error("a member accepts a connection of the revoked node")
		}
		farm.mu.Lock()
		farm.catalog = map[string]Entry{}
		farm.mu.Unlock()
		farm.eventually(3*time.Hour, "the catalog is restored", func() bool {
			farm.mu.Lock()
			_, ok := farm.catalog[farmKey]
			farm.mu.Unlock()
			return ok && revokes(farm.record(), "stolen")
		})
		if err := a.Readmit(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		farm.eventually(5*time.Second, "the members know it", func() bool { return !a.IsRevoked("stolen") && !b.IsRevoked("stolen") })
		mustConnect(t, stolen.Trust, a.Trust).close()
	})
}

func TestRemovingANodeVoidsItsCertificateAndEndsNoRevocation(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "lost", "stolen")
		a := all[0]
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		for _, n := range all[1:] {
			if err := a.RemoveNode(t.Context(), n.id); err != nil {
				t.Fatal(err)
			}
			if c := connect(t, n.Trust, a.Trust, a.id); c.acceptedError == nil || a.IsTrusted(n.id) {
				t.Errorf("after RemoveNode(%s), the node can connect or is trusted", n.id)
			}
			if got, want := a.IsRevoked(n.id), n.id == "stolen"; got != want {
				t.Errorf("after RemoveNode(%s), IsRevoked = %t; want %t", n.id, got, want)
			}
		}
	})
}
