package pki

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// MaxHostNames is the largest number of host names and addresses in a registry's certificate.
const MaxHostNames = 32

// MaxRegistryRequest is the largest certificate request of a registry in bytes: MaxHostNames names of full length fit.
const MaxRegistryRequest = 12 << 10

// Limits of DNS, in bytes.
const (
	maxHostName = 253
	maxLabel    = 63
)

// subjectAltName identifies the certificate extension that has host names and addresses.
var subjectAltName = asn1.ObjectIdentifier{2, 5, 29, 17}

// HostNames are the names by which clients reach a registry: host names in lower case, and IP addresses. Both are sorted and
// without duplicates.
type HostNames struct {
	hosts     []string
	addresses []netip.Addr
}

// ParseHostNames parses a list of 1 to MaxHostNames host names and IP addresses. It fails when there are none or too
// many, and when one of them is invalid, a wildcard, or an address that does not belong to a single host, such as
// 0.0.0.0.
func ParseHostNames(list []string) (HostNames, error) {
	var n HostNames
	for _, text := range list {
		if a, err := netip.ParseAddr(text); err == nil {
			n.addresses = append(n.addresses, a.Unmap())
			continue
		}
		n.hosts = append(n.hosts, strings.ToLower(text))
	}
	return n.normalize()
}

// HostNamesOf returns the host names and addresses in a certificate, or an error when ParseHostNames would refuse them.
func HostNamesOf(c *x509.Certificate) (HostNames, error) {
	return hostNamesOf(c.DNSNames, c.IPAddresses)
}

// hostNamesOf converts the host names and IP addresses in a certificate or certificate request to HostNames. It fails
// when one of them is invalid, or when there are none or too many.
func hostNamesOf(hosts []string, ips []net.IP) (HostNames, error) {
	n := HostNames{hosts: slices.Clone(hosts)}
	for _, ip := range ips {
		a, ok := netip.AddrFromSlice(ip)
		if !ok {
			return HostNames{}, errors.New("an address has neither 4 nor 16 bytes")
		}
		n.addresses = append(n.addresses, a.Unmap())
	}
	return n.normalize()
}

// normalize returns n sorted and without duplicates. It fails when a host name or address is invalid, and when there
// are none or more than MaxHostNames.
func (n HostNames) normalize() (HostNames, error) {
	for _, host := range n.hosts {
		if err := checkHost(host); err != nil {
			return HostNames{}, err
		}
	}
	for _, a := range n.addresses {
		if !a.IsValid() || a.Zone() != "" || a.IsUnspecified() || a.IsMulticast() {
			return HostNames{}, fmt.Errorf("address %s does not stand for a single host", a)
		}
	}
	slices.Sort(n.hosts)
	slices.SortFunc(n.addresses, netip.Addr.Compare)
	n.hosts, n.addresses = slices.Compact(n.hosts), slices.Compact(n.addresses)
	if count := len(n.hosts) + len(n.addresses); count == 0 || count > MaxHostNames {
		return HostNames{}, fmt.Errorf("%d names: want 1 to %d", count, MaxHostNames)
	}
	return n, nil
}

// checkHost returns an error unless host is a valid host name in lower case. It refuses wildcards, because they would
// include other hosts, and names that end in a number, because clients take them for IP addresses.
func checkHost(host string) error {
	if len(host) > maxHostName {
		return fmt.Errorf("host name %.20q… is %d bytes long: want at most %d", host, len(host), maxHostName)
	}
	last := ""
	for label := range strings.SplitSeq(host, ".") {
		invalid := func(c rune) bool {
			return (c < 'a' || c > 'z') && (c < '0' || c > '9') && c != '-' && c != '_'
		}
		if label == "" || len(label) > maxLabel || label[0] == '-' || label[len(label)-1] == '-' || strings.ContainsFunc(label, invalid) {
			return fmt.Errorf("%q is neither a host name nor an IP address", host)
		}
		last = label
	}
	if !strings.ContainsFunc(last, func(c rune) bool { return c < '0' || c > '9' }) {
		return fmt.Errorf("%q would be taken for an IP address", host)
	}
	return nil
}

// ips returns the addresses as package x509 wants them.
func (n HostNames) ips() []net.IP {
	list := make([]net.IP, 0, len(n.addresses))
	for _, a := range n.addresses {
		list = append(list, a.AsSlice())
	}
	return list
}

// Equal reports whether both have the same names.
func (n HostNames) Equal(o HostNames) bool {
	return slices.Equal(n.hosts, o.hosts) && slices.Equal(n.addresses, o.addresses)
}

// List returns the host names and then the addresses as text.
func (n HostNames) List() []string {
	all := slices.Clone(n.hosts)
	for _, a := range n.addresses {
		all = append(all, a.String())
	}
	return all
}

// A RegistryRequest asks for a certificate that a registry shows to its clients. Only ParseRegistryRequest makes one, so the
// requester has proved that it has the private key.
type RegistryRequest struct {
	Names HostNames
	key   *ecdsa.PublicKey
}

// NewRegistryRequest returns a certificate request (PKCS #10, DER) for a registry's names and key. It does not say which node
// asks.
func NewRegistryRequest(n HostNames, key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{DNSNames: n.hosts, IPAddresses: n.ips()}, key)
	if err != nil {
		return nil, fmt.Errorf("make a certificate request for the registry: %w", err)
	}
	return der, nil
}

// ParseRegistryRequest parses a certificate request for a registry, in DER form, and checks its signature. It fails
// when the request is too long or invalid, and when it asks for anything but host names and IP addresses, above all for
// a node's ID.
func ParseRegistryRequest(der []byte) (RegistryRequest, error) {
	r, key, err := parseRequest(der, MaxRegistryRequest)
	if err != nil {
		return RegistryRequest{}, err
	}
	if len(r.Subject.Names) != 0 || len(r.URIs) != 0 || len(r.EmailAddresses) != 0 ||
		len(r.Extensions) != 1 || !r.Extensions[0].Id.Equal(subjectAltName) {
		return RegistryRequest{}, errors.New("certificate request: asks for more than names of a registry")
	}
	n, err := hostNamesOf(r.DNSNames, r.IPAddresses)
	if err != nil {
		return RegistryRequest{}, fmt.Errorf("certificate request: %w", err)
	}
	return RegistryRequest{Names: n, key: key}, nil
}
