package pki_test

import (
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func TestParseHostNames(t *testing.T) {
	n, err := pki.ParseHostNames([]string{"B.lan", "10.0.0.2", "b.lan", "a_b.x-y.9z", "::1", "10.0.0.1", "::ffff:10.0.0.1"})
	if got, want := n.List(), []string{"a_b.x-y.9z", "b.lan", "10.0.0.1", "10.0.0.2", "::1"}; err != nil || !slices.Equal(got, want) {
		t.Errorf("ParseHostNames() = %q, %v; want %q", got, err, want)
	}
	many := manyHosts()
	if _, err := pki.ParseHostNames(many[:pki.MaxHostNames]); err != nil {
		t.Errorf("ParseHostNames() of %d names = %v; want nil", pki.MaxHostNames, err)
	}
	for _, wrong := range [][]string{
		nil, many,
		{""},
		{"."},
		{"a..b"},
		{"a."},
		{"*.lan"},
		{"-a"},
		{"a-"},
		{"a b"},
		{"a/b"},
		{"a:5000"},
		{"ä.lan"},
		{"a\x00"},
		{"1.2.3"},
		{"1.2.3.256"},
		{"0.0.0.0"},
		{"::"},
		{"fe80::1%eth0"},
		{"224.0.0.1"},
		{strings.Repeat("a", 64)},
		{strings.Repeat("a.", 126) + "ab"},
	} {
		if n, err := pki.ParseHostNames(wrong); err == nil {
			t.Errorf("ParseHostNames(%.40q) = %.40q; want an error", wrong, n.List())
		}
	}
}

// manyHosts returns one host name more than a certificate may have.
func manyHosts() []string {
	many := make([]string, pki.MaxHostNames+1)
	for i := range many {
		many[i] = fmt.Sprintf("h%d.lan", i)
	}
	return many
}

// longestHosts returns as many host names as a certificate may have, each of the greatest length.
func longestHosts() []string {
	label := strings.Repeat("a", 63)
	list := make([]string, pki.MaxHostNames)
	for i := range list {
		list[i] = fmt.Sprintf("%s.%s.%s.%02d%s", label, label, label, i, label[:59])
	}
	return list
}

func registryRequest(t testing.TB, hosts ...string) []byte {
	t.Helper()
	n, err := pki.ParseHostNames(hosts)
	if err != nil {
		t.Fatal(err)
	}
	der, err := pki.NewRegistryRequest(n, newKey(t))
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func TestTheLongestHostNamesFitIntoARequest(t *testing.T) {
	der := registryRequest(t, longestHosts()...)
	if r, err := pki.ParseRegistryRequest(der); err != nil || !slices.Equal(r.Names.List(), longestHosts()) {
		t.Errorf("ParseRegistryRequest() of %d bytes = %v; want the names back", len(der), err)
	}
}

func TestParseRegistryRequestRefusesMoreThanNames(t *testing.T) {
	key := newKey(t)
	good := x509.CertificateRequest{DNSNames: []string{"a.lan"}}
	for name, change := range map[string]func(*x509.CertificateRequest){
		"a node's URI":  func(r *x509.CertificateRequest) { r.URIs = []*url.URL{pki.NodeURI(farmName, "x")} },
		"an e-mail":     func(r *x509.CertificateRequest) { r.EmailAddresses = []string{"a@b.lan"} },
		"a common name": func(r *x509.CertificateRequest) { r.Subject.CommonName = "node" },
		"an extension": func(r *x509.CertificateRequest) {
			r.ExtraExtensions = []pkix.Extension{{Id: []int{2, 5, 29, 19}, Value: []byte{0x30, 3, 1, 1, 0xff}}}
		},
		"no names":            func(r *x509.CertificateRequest) { r.DNSNames = nil },
		"too many names":      func(r *x509.CertificateRequest) { r.DNSNames = manyHosts() },
		"a wildcard":          func(r *x509.CertificateRequest) { r.DNSNames = []string{"*.lan"} },
		"upper case":          func(r *x509.CertificateRequest) { r.DNSNames = []string{"A.lan"} },
		"the address 0.0.0.0": func(r *x509.CertificateRequest) { r.IPAddresses = []net.IP{net.IPv4zero} },
	} {
		template := good
		change(&template)
		der, err := x509.CreateCertificateRequest(rand.Reader, &template, key)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := pki.ParseRegistryRequest(der); err == nil {
			t.Errorf("ParseRegistryRequest() with %s = nil; want an error", name)
		}
	}
	der := registryRequest(t, "a.lan")
	if _, err := pki.ParseRegistryRequest(der); err != nil {
		t.Errorf("ParseRegistryRequest() = %v; want nil", err)
	}
	der[len(der)-1]++
	if _, err := pki.ParseRegistryRequest(der); err == nil {
		t.Error("ParseRegistryRequest() with a forged signature = nil; want an error")
	}
	if _, err := pki.ParseRegistryRequest(make([]byte, pki.MaxRegistryRequest+1)); err == nil {
		t.Error("ParseRegistryRequest() of too many bytes = nil; want an error")
	}
	node, err := pki.NewNodeRequest("node", key)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := pki.ParseRegistryRequest(node); err == nil {
		t.Error("ParseRegistryRequest() of a node's request = nil; want an error")
	}
}

// FuzzParseRegistryRequest checks that the certificate for a request that is accepted has the requested names and nothing else.
func FuzzParseRegistryRequest(f *testing.F) {
	for _, hosts := range [][]string{{"a.lan"}, {"10.0.0.1", "::1", "localhost"}, longestHosts()} {
		f.Add(registryRequest(f, hosts...))
	}
	ca := newCA(f)
	f.Fuzz(func(t *testing.T, der []byte) {
		r, err := pki.ParseRegistryRequest(der)
		if err != nil {
			return
		}
		issued, err := ca.IssueRegistry(r, farmName, "node", month)
		if err != nil {
			t.Fatalf("IssueRegistry() = %v", err)
		}
		c := parse(t, issued)
		n, err := pki.HostNamesOf(c)
		if err != nil || !n.Equal(r.Names) || len(c.URIs)+len(c.EmailAddresses) != 0 {
			t.Errorf("certificate of %q, %v, %v, %v; want %q alone", n.List(), err, c.URIs, c.EmailAddresses, r.Names.List())
		}
		if again, err := pki.ParseHostNames(n.List()); err != nil || !again.Equal(n) {
			t.Errorf("ParseHostNames(%q) = %q, %v; want the same", n.List(), again.List(), err)
		}
	})
}
