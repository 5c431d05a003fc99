package trust

import (
	"context"
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

const day = 24 * time.Hour

func TestANodeJoinsWithATokenThroughAnyMember(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "c")
		d := farm.open("d")
		token := farm.token(all[2], 1) // created on a node without the CA
		if err := d.Join(t.Context(), token, []string{"nowhere", "c"}); err != nil {
			t.Fatalf("Join() through a node that is no voter = %v", err)
		}
		if !d.IsMember() || d.State().Epoch != all[0].State().Epoch || len(d.GossipKeys()) != 1 {
			t.Errorf("after Join(): member %v, state %+v; want the farm's", d.IsMember(), d.State())
		}
		if c := mustConnect(t, d.Trust, all[1].Trust); c.acceptedID != "d" {
			t.Errorf("another member sees %q; want d", c.acceptedID)
		}
		list, err := all[1].Tokens(t.Context())
		if err != nil || len(list) != 3 || list[2].Used != 1 {
			t.Errorf("Tokens() = %+v, %v; want three, the last used once", list, err)
		}
	})
}

func TestAnIDBelongsToOneKey(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b")[0]
		thief := open(t, Config{Node: "b"})
		thief.enrollment.client.dial = farm.dial
		if err := thief.Join(t.Context(), farm.token(a, 1), []string{"a"}); !errors.Is(err, ErrIDTaken) {
			t.Errorf("Join() with another node's id = %v; want ErrIDTaken", err)
		}
		if list, _ := a.Tokens(t.Context()); len(list) != 2 || list[1].Used != 0 {
			t.Errorf("Tokens() = %+v; want the second one unused", list)
		}
	})
}

func TestSilentConnectionsToTheJoinServerKeepNoNodeOut(t *testing.T) {
	const slots = 256
	withFarm(t, Config{MaxHandshakes: slots, MaxHandshakesPerIP: slots}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 1)
		silent := farm.open("silent")
		for range 2 * slots {
			raw, err := farm.dial(t.Context(), "a")
			if err != nil {
				t.Fatal(err)
			}
			defer raw.Close()
			if _, err := silent.dialJoin(t.Context(), raw, token.Fingerprint()); err != nil {
				t.Fatal(err)
			}
		}
		began := time.Now()
		if err := farm.open("b").Join(t.Context(), token, []string{"a"}); err != nil || time.Since(began) > time.Second {
			t.Errorf("Join() beside silent connections = %v after %v; want nil at once", err, time.Since(began))
		}
		if n := a.joinSlots.Len(); n > slots {
			t.Errorf("%d connections have slots; want at most %d", n, slots)
		}
		time.Sleep(2 * joinTimeout)
		if n := a.joinSlots.Len(); n != 0 {
			t.Errorf("%d connections have slots after %v; want none", n, 2*joinTimeout)
		}
	})
}

func TestCertificatesAreRenewedAfterTwoThirdsOfTheirLifetime(t *testing.T) {
	withFarm(t, Config{Lifetime: 6 * time.Hour, Backdate: time.Hour}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		b := all[1]
		before := b.Certificate()
		c := mustConnect(t, b.Trust, all[0].Trust)
		time.Sleep(4*time.Hour - time.Minute - 10*time.Second)
		if !b.Certificate().Equal(before) {
			t.Error("the certificate was renewed before two thirds of its lifetime")
		}
		took := farm.eventually(time.Hour, "both certificates are renewed", func() bool {
			return b.Certificate().NotAfter.After(before.NotAfter) && all[0].Certificate().NotAfter.After(before.NotAfter)
		})
		if pki.KeyHash(b.Certificate()) != pki.KeyHash(before) {
			t.Error("the new certificate has another key")
		}
		go func() { _, _ = c.dialed.Write([]byte("x")) }()
		if _, err := io.ReadFull(c.accepted, make([]byte, 1)); err != nil {
			t.Errorf("a connection from before the renewal, %v later: %v; want it open", took, err)
		}
	})
}

func TestAFarmThatWasOffComesBackByItself(t *testing.T) {
	for _, off := range []time.Duration{31 * day, 60 * day, 110 * day} {
		t.Run(off.String(), func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				farm.start(3, "a", "b", "c", "d", "revoked")
				if _, err := farm.node("d").Revoke(t.Context(), "revoked"); err != nil {
					t.Fatal(err)
				}
				farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("revoked") })
				for _, id := range farm.ids() {
					farm.node(id).stop()
				}
				time.Sleep(off)
				all := []*virtualNode{farm.open("a"), farm.open("b"), farm.open("c"), farm.open("d"), farm.open("revoked")}
				for _, n := range all {
					if n.IsMember() {
						t.Fatalf("%s has a certificate until %v; want an expired one", n.id, n.Certificate().NotAfter)
					}
					n.start()
				}
				farm.eventually(5*time.Minute, "all nodes are members", func() bool {
					return !slices.ContainsFunc(all[:4], func(n *virtualNode) bool { return !n.IsMember() }) && farm.converged("revoked")
				})
				if err := (nodeCatalog{all[0]}).quorum(); err != nil {
					t.Errorf("the catalog still has %v", err)
				}
				time.Sleep(time.Hour)
				if all[4].IsMember() {
					t.Error("the revoked node is a member again")
				}
			})
		})
	}
}

func TestAFarmThatWasOffTooLongCannotRenew(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(3, "a", "b", "c", "d")
		for _, id := range farm.ids() {
			farm.node(id).stop()
		}
		time.Sleep(121 * day)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := farm.open("a").Renew(ctx, []string{"b"}); !errors.Is(err, ErrTooOld) {
			t.Errorf("Renew() of a voter = %v; want ErrTooOld", err)
		}
		d := farm.open("d")
		if err := d.Renew(ctx, []string{"b"}); err == nil || d.IsMember() {
			t.Errorf("Renew() = %v, member %v; want an error, false", err, d.IsMember())
		}
	})
}

func TestANodeThatStartsRenewsAnExpiredCertificate(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.start(1, "a", "b", "c")
		farm.node("c").stop()
		time.Sleep(40 * day)
		c := farm.open("c")
		if c.IsMember() || !farm.node("a").IsMember() || !farm.node("b").IsMember() {
			t.Fatal("want an expired certificate on c alone")
		}
		if err := c.Renew(t.Context(), []string{"nowhere", "b"}); err != nil || !c.IsMember() {
			t.Errorf("Renew() through a node that is no voter = %v, member %v; want nil, true", err, c.IsMember())
		}
	})
}

func TestWithoutTheCatalogNodesRenewButDoNotJoin(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		token := farm.token(all[0], 1)
		farm.setCatalogDown(true)
		before := all[1].Certificate().NotAfter
		time.Sleep(time.Second)
		if err := all[1].renewOnce(t.Context()); err != nil || !all[1].Certificate().NotAfter.After(before) {
			t.Errorf("renewOnce() without the catalog = %v; want a new certificate", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := farm.open("c").Join(ctx, token, []string{"a"}); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Join() without the catalog = %v; want %v", err, context.DeadlineExceeded)
		}
	})
}

// joinRequest returns the request of a node that joins.
func joinRequest(token Token, csr []byte) *trustpb.Request {
	return &trustpb.Request{Kind: &trustpb.Request_Join_{Join: &trustpb.Request_Join{Token: token.ID(), Csr: csr, Mac: token.mac(csr)}}}
}
