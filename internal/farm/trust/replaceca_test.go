package trust

import (
	"context"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// signLists signs the lists of CAs that NewCA has returned with the root key on a node.
func signLists(t *testing.T, at *Trust, lists []pki.CAList) []pki.CAList {
	t.Helper()
	text, err := os.ReadFile(at.RootKeyFile())
	if err != nil {
		t.Fatal(err)
	}
	key, err := pki.ParseRootKey(text)
	if err != nil {
		t.Fatal(err)
	}
	var signed []pki.CAList
	for _, l := range lists {
		if l, err = key.Sign(l); err != nil {
			t.Fatal(err)
		}
		signed = append(signed, l)
	}
	return signed
}

// mustIssue returns the certificate that a CA issues for a certificate request, in DER form.
func mustIssue(t *testing.T, ca *signer, csr []byte) ([]byte, pki.NodeRequest) {
	t.Helper()
	r, err := pki.ParseNodeRequest(csr)
	if err != nil {
		t.Fatal(err)
	}
	der, err := ca.IssueNode(r, farmName, pki.Validity{Lifetime: day, Backdate: day, Epoch: 1 << 40})
	if err != nil {
		t.Fatal(err)
	}
	return der, r
}

func TestReplacingTheCAShutsAThiefOut(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(3, "a", "b", "stolen", "d", "off")
		a, b, stolen, d := all[0], all[1], all[2], all[3]
		farm.eventually(time.Minute, "the voters have the CA", func() bool { return b.ca.get() != nil && stolen.ca.get() != nil })
		stolenCA, token := stolen.ca.get(), farm.token(a, 5)
		all[4].stop()
		// The thief signs a State with the highest epoch, so that no later one replaces it.
		last := stolen.State()
		last.Epoch = firstEpoch(2) - 1
		signed, err := stolenCA.sign(statePurpose, last.toProto(), last.CAList)
		if err != nil {
			t.Fatal(err)
		}
		if err := d.applySigned(t.Context(), signed, "stolen"); err != nil {
			t.Fatal(err)
		}
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		stolen.stop()
		farm.setVoters("a", "b")
		lists, err := a.NewCA(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		before := a.State().CAs[0]
		if err := a.ReplaceCA(t.Context(), signLists(t, a.Trust, lists)); err != nil {
			t.Fatalf("ReplaceCA() = %v", err)
		}
		// The thief makes certificates, in the time in which both CAs are valid.
		forge := func(id string) *trustpb.Request {
			csr, err := open(t, Config{Node: id}).request()
			if err != nil {
				t.Fatal(err)
			}
			der, _ := mustIssue(t, stolenCA, csr)
			return &trustpb.Request{Kind: &trustpb.Request_Renew_{Renew: &trustpb.Request_Renew{Csr: csr, Certificate: der}}}
		}
		for _, attempt := range []struct {
			id      string
			catalog bool // the catalog answers
			want    error
		}{{"ghost", true, ErrTooOld}, {"d", true, ErrIDTaken}, {"ghost", false, errBusy}, {"d", false, errBusy}, {"stolen", false, ErrRevoked}} {
			farm.setCatalogDown(!attempt.catalog)
			_, err := a.issuer.forward(t.Context(), forge(attempt.id), "")
			if attempt.id == "d" && errors.Is(err, ErrIDTaken) { // without the catalog, if a has copied the key of d already
				continue
			}
			if !errors.Is(err, attempt.want) {
				t.Errorf("renewal of a forged certificate for %s, catalog %v = %v; want %v", attempt.id, attempt.catalog, err, attempt.want)
			}
		}
		farm.setCatalogDown(false)
		if _, _, err := a.CreateToken(t.Context(), time.Hour, 1, false); err == nil {
			t.Error("CreateToken() while the old CA is valid = nil; want an error")
		}
		took := farm.eventually(time.Minute, "all members have only the new CA", func() bool {
			return !slices.ContainsFunc([]*virtualNode{a, b, d}, func(n *virtualNode) bool {
				return len(n.State().CAs) != 1 || contains(n.State().CAs, before) || !n.IsMember()
			}) && b.ca.get() != nil
		})
		t.Logf("the CA was replaced after %v", took)
		mustConnect(t, d.Trust, b.Trust).close()
		forged, err := x509.ParseCertificate(forge("ghost").GetRenew().GetCertificate())
		if err != nil {
			t.Fatal(err)
		}
		if err := b.checkOwner(forged, "ghost"); err == nil {
			t.Error("a certificate of the old CA is valid")
		}
		if err := farm.open("e").Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() with a token from before = %v; want %v", err, ErrBadToken)
		}
		// The thief answers nodes that join, as a farm with the old CA.
		l := &liar{t: t, member: stolen.Trust, answer: func(req *trustpb.Request) *trustpb.Reply {
			der, r := mustIssue(t, stolenCA, req.GetJoin().GetCsr())
			reply, err := stolenCA.signReply(req, decision{certificate: der, state: signed, to: r.PublicKey()}, last.CAList)
			if err != nil {
				t.Fatal(err)
			}
			return reply
		}}
		e := farm.open("e")
		e.enrollment.client.dial = func(ctx context.Context, address string) (net.Conn, error) {
			if address == "stolen" {
				return l.dial(ctx)
			}
			return farm.dial(ctx, address)
		}
		if err := e.Join(t.Context(), farm.token(b, 1), []string{"stolen", "d"}); err != nil || len(l.seen) != 1 || contains(e.State().CAs, before) {
			t.Errorf("Join() at the thief and then at a member = %v, after %d requests to the thief; want the farm with the new CA", err, len(l.seen))
		}
		off := farm.open("off")
		if off.IsMember() {
			off.start() // it does not know yet that its CA is void
		}
		farm.eventually(5*time.Minute, "a node that was off is back", func() bool {
			return off.IsMember() && !contains(off.State().CAs, before)
		})
		mustConnect(t, off.Trust, d.Trust).close()
		farm.eventually(time.Minute, "the gossip key is replaced", func() bool { return farm.converged("stolen") })
	})
}

func TestTheCAIsReplacedWithTheRootKeyOnly(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(2, "a", "b", "c")
		a, other := all[0], newFounder(t, Config{Node: "other"})
		lists, err := a.NewCA(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		own := slices.Clone(lists)
		for i := range own {
			own[i].Root = other.State().Root
		}
		for name, attempt := range map[string][]pki.CAList{"no signature": lists, "another farm's root key": signLists(t, other, own)} {
			if err := a.ReplaceCA(t.Context(), attempt); !errors.Is(err, pki.ErrNotSigned) {
				t.Errorf("ReplaceCA() with %s = %v; want %v", name, err, pki.ErrNotSigned)
			}
		}
		if err := all[1].ReplaceCA(t.Context(), signLists(t, a.Trust, lists)); err == nil {
			t.Error("ReplaceCA() on a node that has not made the CA = nil; want an error")
		}
		if _, err := all[2].NewCA(t.Context()); err == nil {
			t.Error("NewCA() on a node that is no voter = nil; want an error")
		}
		if got := a.State(); got.Number != 1 {
			t.Errorf("the list of CAs has number %d; want 1", got.Number)
		}
	})
}
