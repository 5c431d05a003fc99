package pki_test

import (
	"bytes"
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

const farmName = "test farm"

var month = pki.Validity{Lifetime: 30 * 24 * time.Hour, Backdate: 24 * time.Hour}

func newCA(t testing.TB) *pki.CA {
	t.Helper()
	ca, err := pki.NewCA(farmName)
	if err != nil {
		t.Fatal(err)
	}
	return ca
}

func parse(t testing.TB, der []byte) *x509.Certificate {
	t.Helper()
	c, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestNewCASignsNoIntermediateCAs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, farm := range []string{"pullonce", strings.Repeat("ü", 32)} {
			ca, err := pki.NewCA(farm)
			if err != nil {
				t.Fatal(err)
			}
			c := parse(t, ca.Certificate())
			if !c.IsCA || c.MaxPathLen != 0 || !c.MaxPathLenZero || !strings.HasPrefix(c.Subject.CommonName, "pullonce farm "+farm[:2]) ||
				!c.NotBefore.Equal(time.Now().AddDate(-1, 0, 0)) || !c.NotAfter.Equal(time.Now().AddDate(10, 0, 0)) {
				t.Errorf("NewCA(%q): name %q, path length %d, from %s to %s; want no path, and 10 years from now on, a year in the past",
					farm, c.Subject.CommonName, c.MaxPathLen, c.NotBefore, c.NotAfter)
			}
		}
	})
}

func TestIssueNodeNamesNodeAndFarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := newCA(t)
		r := nodeRequest(t, "one")
		der, err := ca.IssueNode(r, farmName, month)
		if err != nil {
			t.Fatal(err)
		}
		c := parse(t, der)
		if c.Subject.CommonName != "one" || len(c.URIs) != 1 || c.URIs[0].String() != "pullonce://test_20farm/node/one" || c.IsCA {
			t.Errorf("certificate of %q, %v; want one, pullonce://test_20farm/node/one", c.Subject.CommonName, c.URIs)
		}
		if c.NotBefore != time.Now().Add(-24*time.Hour).UTC() || c.NotAfter != time.Now().Add(30*24*time.Hour).UTC() {
			t.Errorf("valid from %s to %s; want a day ago and in 30 days", c.NotBefore, c.NotAfter)
		}
		if pki.KeyHash(c) != r.KeyHash() {
			t.Error("the certificate is for another key than the request")
		}
		time.Sleep(time.Until(time.Now().AddDate(10, 0, -3)))
		if der, err = ca.IssueNode(r, farmName, month); err != nil {
			t.Fatal(err)
		}
		if got, want := parse(t, der).NotAfter, parse(t, ca.Certificate()).NotAfter; !got.Equal(want) {
			t.Errorf("a certificate issued three days before the CA expires is valid until %s; want %s, as the CA", got, want)
		}
	})
}

// Clients such as curl compare the host with the common name when a certificate has no host name. Go's clients never do.
func TestANodesIDPassesForNoHostName(t *testing.T) {
	der, err := newCA(t).IssueNode(nodeRequest(t, "registry.lan"), farmName, month)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := parse(t, der).DNSNames, []string{"node.invalid"}; !slices.Equal(got, want) {
		t.Errorf("the certificate of a node has the host names %q; want %q", got, want)
	}
}

func TestSealedCACanBeUsedAgain(t *testing.T) {
	ca, key := newCA(t), pki.NewSealKey()
	sealed, err := ca.Seal(key)
	if err != nil {
		t.Fatal(err)
	}
	again, err := pki.UnsealCA(key, sealed)
	if err != nil || !bytes.Equal(again.Certificate(), ca.Certificate()) {
		t.Fatalf("UnsealCA() = %v; want the same CA", err)
	}
	signature, err := again.Sign("purpose", []byte("message"))
	if err != nil || !listOf(newCA(t).Certificate(), ca.Certificate()).Signed("purpose", []byte("message"), signature) {
		t.Errorf("Sign() with the unsealed CA = %v; want a signature of the first one", err)
	}
	if _, err := pki.UnsealCA(pki.NewSealKey(), sealed); !errors.Is(err, pki.ErrSealed) {
		t.Errorf("UnsealCA() with another key = %v; want %v", err, pki.ErrSealed)
	}
	if _, err := pki.UnsealCA(key, key.Seal("authority", []byte("junk"))); err == nil {
		t.Error("UnsealCA() of junk succeeds")
	}
}

// listOf returns an unsigned list of CAs.
func listOf(cas ...[]byte) pki.CAList { return pki.CAList{Number: 1, CAs: cas} }

func TestOnlyTheSignatureOfACAInTheListCounts(t *testing.T) {
	ca := newCA(t)
	signature, err := ca.Sign("purpose", []byte("message"))
	if err != nil {
		t.Fatal(err)
	}
	for name, ok := range map[string]bool{
		"no CA":             listOf().Signed("purpose", []byte("message"), signature),
		"another CA":        listOf(newCA(t).Certificate()).Signed("purpose", []byte("message"), signature),
		"another purpose":   listOf(ca.Certificate()).Signed("purpos", []byte("emessage"), signature),
		"another message":   listOf(ca.Certificate()).Signed("purpose", []byte("massage"), signature),
		"another signature": listOf(ca.Certificate()).Signed("purpose", []byte("message"), slices.Concat(signature, []byte{0})),
		"junk as CA":        listOf([]byte("junk")).Signed("purpose", []byte("message"), signature),
	} {
		if ok {
			t.Errorf("Signed() with %s = true; want false", name)
		}
	}
}

func TestCertificatesHaveTheEpochOfTheirIssue(t *testing.T) {
	ca := newCA(t)
	for _, epoch := range []uint64{0, 1, 1 << 63} {
		v := month
		v.Epoch = epoch
		der, err := ca.IssueNode(nodeRequest(t, "one"), farmName, v)
		if err != nil {
			t.Fatal(err)
		}
		if got := pki.EpochOf(parse(t, der)); got != epoch {
			t.Errorf("EpochOf() = %d; want %d", got, epoch)
		}
	}
	if got := pki.EpochOf(parse(t, ca.Certificate())); got != 0 {
		t.Errorf("EpochOf() of a certificate that no farm has issued = %d; want 0", got)
	}
}

func TestUnsealNeedsKeyAndPurpose(t *testing.T) {
	key, plain := pki.NewSealKey(), []byte("secret")
	sealed := key.Seal("authority", plain)
	if got, err := key.Unseal("authority", sealed); err != nil || !bytes.Equal(got, plain) {
		t.Errorf("Unseal() = %q, %v; want %q", got, err, plain)
	}
	if bytes.Equal(sealed, key.Seal("authority", plain)) {
		t.Error("Seal() twice gives the same bytes: the nonce is not random")
	}
	for i := range sealed {
		bad := bytes.Clone(sealed)
		bad[i] ^= 1
		if got, err := key.Unseal("authority", bad); !errors.Is(err, pki.ErrSealed) {
			t.Errorf("Unseal() with bit %d flipped = %q, %v; want %v", 8*i, got, err, pki.ErrSealed)
		}
	}
	for name, f := range map[string]func() ([]byte, error){
		"with another key":    func() ([]byte, error) { return pki.NewSealKey().Unseal("authority", sealed) },
		"for another purpose": func() ([]byte, error) { return key.Unseal("gossip key", sealed) },
		"of nothing":          func() ([]byte, error) { return key.Unseal("authority", nil) },
		"cut short":           func() ([]byte, error) { return key.Unseal("authority", sealed[:len(sealed)-1]) },
		"of one byte":         func() ([]byte, error) { return key.Unseal("authority", sealed[:1]) },
	} {
		if got, err := f(); !errors.Is(err, pki.ErrSealed) {
			t.Errorf("Unseal() %s = %q, %v; want %v", name, got, err, pki.ErrSealed)
		}
	}
}
