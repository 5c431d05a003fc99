package trust

import (
	"context"
	"crypto/tls"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// recordedJoin lets a new node join with a token, and returns the request as a join server has seen it.
func (f *virtualFarm) recordedJoin(id string, token Token) (*Trust, *trustpb.Request) {
	f.t.Helper()
	n, err := f.joinAs(id, token)
	if err != nil {
		f.t.Fatal(err)
	}
	csr, err := n.request()
	if err != nil {
		f.t.Fatal(err)
	}
	return n, joinRequest(token, csr)
}

// trustedToken returns a token of the node at for ten trusted nodes. Other tokens give no trust from then on.
func (f *virtualFarm) trustedToken(at *virtualNode) Token {
	f.t.Helper()
	if err := at.SetTrustedPlaces(f.t.Context(), 0); err != nil {
		f.t.Fatal(err)
	}
	token, _, err := at.CreateToken(f.t.Context(), time.Hour, 10, true)
	if err != nil {
		f.t.Fatal(err)
	}
	return token
}

func TestARepeatedRequestGivesARevokedNodeNoUsableCertificate(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		honest, join := farm.recordedJoin("honest", farm.token(a, 1))
		renewal, renewalErr := honest.renewRequest()
		key, keyErr := stolen.readKey()
		_, err := a.Revoke(t.Context(), "stolen")
		if err := errors.Join(renewalErr, keyErr, err); err != nil {
			t.Fatal(err)
		}
		for name, req := range map[string]*trustpb.Request{"join": join, "renewal": renewal} {
			reply, _, err := stolen.enrollment.client.exchange(t.Context(), "a", stolen.State().anchor(), req)
			result := new(trustpb.Result)
			if err := errors.Join(err, proto.Unmarshal(reply.GetResult().GetContent(), result), statusError(result.GetStatus())); err != nil {
				t.Fatalf("the repeated %s = %v; want a certificate for the honest node", name, err)
			}
			if _, err := pki.OpenFor(key, statePurpose, result.GetState()); err == nil {
				t.Errorf("the revoked node decrypts the State in the reply to the %s", name)
			}
			thief := newMember(t, a.Trust, Config{Node: "thief"})
			own := *thief.own.Load()
			own.pair = tls.Certificate{Certificate: [][]byte{result.GetCertificate()}, PrivateKey: key, Leaf: own.pair.Leaf}
			thief.own.Store(&own)
			if c := connect(t, thief, a.Trust, "a"); c.acceptedError == nil {
				t.Errorf("Server() accepts the certificate of the %s with another key, as %s", name, c.acceptedID)
			}
		}
	})
}

func TestARepeatedJoinBringsNoRemovedNodeBack(t *testing.T) {
	for name, free := range map[string]func(*Trust, context.Context, string) error{"rm": (*Trust).RemoveNode, "readmit": (*Trust).Readmit} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a := farm.start(1, "a")[0]
				token := farm.trustedToken(a)
				_, join := farm.recordedJoin("gone", token)
				if err := free(a.Trust, t.Context(), "gone"); err != nil {
					t.Fatal(err)
				}
				if _, err := a.issuer.forward(t.Context(), join, ""); !errors.Is(err, ErrTokenUsedUp) {
					t.Errorf("the repeated join = %v; want %v", err, ErrTokenUsedUp)
				}
				if joined, err := a.JoinedNodes(t.Context()); err != nil || slices.Contains(joined, "gone") || a.IsTrusted("gone") {
					t.Errorf("JoinedNodes() = %v, %v, and IsTrusted() = %t; want neither key nor trust", joined, err, a.IsTrusted("gone"))
				}
				if _, err := farm.joinAs("other", token); err != nil {
					t.Errorf("Join() of another node with the token = %v", err)
				}
				if _, err := farm.joinAs("gone", farm.token(a, 1)); err != nil {
					t.Errorf("Join() with a new token = %v", err)
				}
			})
		})
	}
}

// A slowCatalog calls beforeGet before it reads a key.
type slowCatalog struct {
	Catalog

	beforeGet func()
}

// Get implements Catalog.
func (c slowCatalog) Get(ctx context.Context, key string) ([]byte, uint64, error) {
	c.beforeGet()
	return c.Catalog.Get(ctx, key)
}

func TestARepeatedJoinGivesNoTrustToTheNextHolderOfTheID(t *testing.T) {
	for name, free := range map[string]func(*Trust, context.Context, string) error{"rm": (*Trust).RemoveNode, "readmit": (*Trust).Readmit} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
				a := farm.start(1, "a")[0]
				_, join := farm.recordedJoin("gone", farm.trustedToken(a))
				ordinary := farm.token(a, 1)
				var reads atomic.Int64
				a.issuer.records.catalog = slowCatalog{a.issuer.records.catalog, func() {
					if reads.Add(1) != 2 { // the voter has checked the token, and is about to grant the trust
						return
					}
					freeErr := free(a.Trust, t.Context(), "gone")
					if _, err := farm.joinAs("gone", ordinary); err != nil || freeErr != nil {
						t.Errorf("%s = %v, and Join() = %v; want another holder of the ID", name, freeErr, err)
					}
				}}
				if _, err := a.issuer.forward(t.Context(), join, ""); err == nil || a.IsTrusted("gone") {
					t.Errorf("the repeated join = %v, and IsTrusted() = %t; want an error and an ordinary member", err, a.IsTrusted("gone"))
				}
			})
		})
	}
}

// The MAC of a join proves the token, but not that the node has chosen it. The time in the report decides about --joined-since.
func TestAMemberCannotMakeAnotherOneLookNew(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "honest")
		a, honest := all[0], all[1]
		stolenAt, token := time.Now(), farm.token(a, 2)
		_, joinErr := farm.joinAs("stolen", token)
		renewal, err := honest.renewRequest() // every join server may see it
		if err := errors.Join(joinErr, err); err != nil {
			t.Fatal(err)
		}
		_, _ = a.issuer.forward(t.Context(), joinRequest(token, renewal.GetRenew().GetCsr()), "") // a refusal would be right, too
		report, err := a.Revoke(t.Context(), "stolen")
		if err != nil || slices.ContainsFunc(report.Invited, func(n InvitedNode) bool { return !n.Joined.Before(stolenAt) }) {
			t.Errorf("Revoke() lists %v, %v; want no node that has joined since %v", report.Invited, err, stolenAt)
		}
	})
}

// joinedSince revokes a node, and returns the IDs of the listed nodes that have joined since a time. p2pctl node revoke
// --joined-since revokes these next.
func (n *virtualNode) joinedSince(revoked string, since time.Time) (ids []string) {
	n.farm.t.Helper()
	report, err := n.Revoke(n.farm.t.Context(), revoked)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	for _, invited := range report.Invited {
		if !invited.Joined.Before(since) {
			ids = append(ids, invited.ID)
		}
	}
	return ids
}

// The attacker has seen only the request of "seen". The member "sibling" has joined with the same token as "seen".
func TestAStolenTokenMakesARevocationListANewMemberWhoseRequestWasSeen(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		stolen, honest := farm.token(a, 2), farm.token(a, 3)
		farm.recordedJoin("stolen", stolen)
		farm.recordedJoin("older", honest)
		time.Sleep(time.Minute)
		since := time.Now()
		_, seen := farm.recordedJoin("seen", honest)
		farm.recordedJoin("sibling", honest)
		farm.recordedJoin("unrelated", farm.token(a, 1))
		if _, err := a.issuer.forward(t.Context(), joinRequest(stolen, seen.GetJoin().GetCsr()), ""); err != nil {
			t.Fatal(err)
		}
		if got := a.joinedSince("stolen", since); !slices.Equal(got, []string{"seen"}) {
			t.Errorf("Revoke(stolen) lists %v as new; want seen", got)
		}
		if got := a.joinedSince("seen", since); !slices.Equal(got, []string{"sibling"}) {
			t.Errorf("Revoke(seen) lists %v as new; want sibling", got)
		}
	})
}

// Both members have joined long before the theft. The attacker uses its token only for "seen".
func TestAMemberWhoseKeyWasLostCountsAsJoinedWhenTheNewCatalogStoresIt(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		catalog := farm.backup()
		for _, id := range []string{"seen", "unseen"} {
			if err := farm.open(id).Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil {
				t.Fatal(err)
			}
		}
		farm.restore(catalog, "a")
		a.NoteNewCatalog()
		time.Sleep(time.Hour)

		since, token := time.Now(), farm.token(a, 2)
		farm.recordedJoin("stolen", token)
		seen := farm.open("seen")
		seen.start()
		farm.open("unseen").start()
		time.Sleep(time.Second)
		if joined, err := a.JoinedNodes(t.Context()); err != nil || !slices.Contains(joined, "seen") || !slices.Contains(joined, "unseen") {
			t.Fatalf("JoinedNodes() = %v, %v; want both members", joined, err)
		}
		csr, err := seen.request()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := a.issuer.forward(t.Context(), joinRequest(token, csr), ""); err != nil {
			t.Fatal(err)
		}
		if got := a.joinedSince("stolen", since); !slices.Equal(got, []string{"seen"}) {
			t.Errorf("Revoke(stolen) lists %v as new; want seen", got)
		}
	})
}

// A certificate of a replaced CA proves nothing, so its renewal shares the rate limit of wrong tokens.
func TestAFloodDelaysTheRenewalAfterANewCAOnlyWhileItLasts(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "off")
		a, off := all[0], all[1]
		renewal, renewalErr := off.renewRequest()
		off.stop()
		lists, err := a.NewCA(t.Context())
		if err := errors.Join(renewalErr, err); err != nil {
			t.Fatal(err)
		}
		if err := a.ReplaceCA(t.Context(), signLists(t, a.Trust, lists)); err != nil {
			t.Fatal(err)
		}
		farm.eventually(2*replacementTimeout, "the old CA is void", func() bool { return len(a.State().CAs) == 1 })
		for range wrongTokensBurst {
			_, _ = a.issuer.forward(t.Context(), &trustpb.Request{Kind: &trustpb.Request_Join_{Join: &trustpb.Request_Join{Token: "wrong"}}}, "")
		}
		if _, err := a.issuer.forward(t.Context(), renewal, ""); !errors.Is(err, errBusy) {
			t.Errorf("the renewal during the flood = %v; want %v", err, errBusy)
		}
		time.Sleep(time.Second)
		if _, err := a.issuer.forward(t.Context(), renewal, ""); err != nil {
			t.Errorf("the renewal after the flood = %v", err)
		}
	})
}
