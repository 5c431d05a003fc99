package pki_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func newKey(t testing.TB) *ecdsa.PrivateKey {
	t.Helper()
	key, err := pki.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func nodeRequest(t testing.TB, node string) pki.NodeRequest {
	t.Helper()
	der, err := pki.NewNodeRequest(node, newKey(t))
	if err != nil {
		t.Fatal(err)
	}
	r, err := pki.ParseNodeRequest(der)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestNodeURIsOfTwoFarmsDiffer(t *testing.T) {
	seen := make(map[string]string)
	for _, farm := range []string{
		"a", "A", "a.b", "a..b", ".a", "a.", ".", "a b", "a_20b", "a%20b", "a/b", "a_b", "a:1", "a@b", "ä", "[::1]", "a?b", "a#b", "xn--4ca", "…",
	} {
		text := pki.NodeURI(farm, "node").String()
		if other, ok := seen[text]; ok {
			t.Errorf("NodeURI() of farms %q and %q is %s", farm, other, text)
		}
		seen[text] = farm
		id := "one/../#?%20 ü"
		der, err := newCA(t).IssueNode(nodeRequest(t, id), farm, month)
		if err != nil {
			t.Fatal(err)
		}
		c := parse(t, der)
		if got, err := pki.NodeOf(c, farm, false); err != nil || got != id {
			t.Errorf("NodeOf() in farm %q = %q, %v; want %q", farm, got, err, id)
		}
		if _, err := pki.NodeOf(c, farm+"x", false); err == nil {
			t.Errorf("a certificate of farm %q is valid in farm %q", farm, farm+"x")
		}
	}
}

func TestParseNodeRequestRefusesMoreThanANode(t *testing.T) {
	key := newKey(t)
	good, err := pki.NewNodeRequest("one", key)
	if err != nil {
		t.Fatal(err)
	}
	if r, err := pki.ParseNodeRequest(good); err != nil || r.Node() != "one" {
		t.Fatalf("ParseNodeRequest() = %q, %v; want one", r.Node(), err)
	}
	large, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	other, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	one := pkix.Name{CommonName: "one"}
	for name, c := range map[string]struct {
		template x509.CertificateRequest
		key      any
	}{
		"no id":             {x509.CertificateRequest{}, key},
		"a long id":         {x509.CertificateRequest{Subject: pkix.Name{CommonName: strings.Repeat("x", 65)}}, key},
		"an unprintable id": {x509.CertificateRequest{Subject: pkix.Name{CommonName: "a\x00b"}}, key},
		"an organization":   {x509.CertificateRequest{Subject: pkix.Name{CommonName: "one", Organization: []string{"x"}}}, key},
		"a host name":       {x509.CertificateRequest{Subject: one, DNSNames: []string{"registry-1.docker.io"}}, key},
		"an IP address":     {x509.CertificateRequest{Subject: one, IPAddresses: []net.IP{net.IPv4(1, 2, 3, 4)}}, key},
		"a key on P-384":    {x509.CertificateRequest{Subject: one}, large},
		"an RSA key":        {x509.CertificateRequest{Subject: one}, other},
	} {
		der, err := x509.CreateCertificateRequest(rand.Reader, &c.template, c.key)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := pki.ParseNodeRequest(der); err == nil {
			t.Errorf("ParseNodeRequest() with %s = %q; want an error", name, r.Node())
		}
	}
	forged := bytes.Clone(good)
	forged[len(forged)-1] ^= 1
	for name, der := range map[string][]byte{
		"nothing": nil, "junk": []byte("junk"), "a forged signature": forged, "trailing bytes": append(bytes.Clone(good), 0),
		"too many bytes": make([]byte, pki.MaxNodeRequest+1),
	} {
		if _, err := pki.ParseNodeRequest(der); err == nil {
			t.Errorf("ParseNodeRequest() of %s = nil; want an error", name)
		}
	}
}

// FuzzParseNodeRequest checks that the certificate for a request that is accepted names the requesting node and no other.
func FuzzParseNodeRequest(f *testing.F) {
	key, ca := newKey(f), newCA(f)
	for _, id := range []string{"one", "Zürich 4", strings.Repeat("x", 64)} {
		der, err := pki.NewNodeRequest(id, key)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(der)
	}
	f.Fuzz(func(t *testing.T, der []byte) {
		r, err := pki.ParseNodeRequest(der)
		if err != nil {
			return
		}
		issued, err := ca.IssueNode(r, farmName, month)
		if err != nil {
			t.Fatalf("IssueNode() for the request %x = %v", der, err)
		}
		c := parse(t, issued)
		if id, err := pki.NodeOf(c, farmName, false); err != nil || id != r.Node() || pki.KeyHash(c) != r.KeyHash() {
			t.Errorf("the certificate for the request of %q is for %q, %v", r.Node(), id, err)
		}
	})
}
