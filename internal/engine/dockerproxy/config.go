// Package dockerproxy implements an HTTPS proxy for dockerd. For mirrored registries, it forwards pulls to the local
// node along with the user's token, which Docker never sends to a mirror (ADR 41).
//
// The proxy terminates TLS only for the hosts in its [Config] and tunnels all other connections. If the node cannot
// serve a request, the proxy falls back to the registry, unless the image is blocked. The proxy stores no farm state or
// credentials. Package engineconfig writes its configuration files.
//
// Start with [Proxy], which is safe for concurrent use. Request routing is in router.go.
package dockerproxy

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Dir is the proxy's configuration directory. The other paths are relative to it.
const (
	Dir        = "/etc/p2pd-proxy"
	ConfigFile = "proxy.json"
	KeyFile    = "key.pem"
	// CertificateFile is kept apart from the other files, because dockerd is configured to trust every file in the
	// certificate's directory.
	CertificateFile = "trusted/proxy.crt"
)

// Config is the content of ConfigFile.
type Config struct {
	// Node is the host:port of the node's registry.
	Node string `json:"node"`
	// HostedPrefix is the name of the farm's hosted registry. Requests for it always go to the node.
	HostedPrefix string `json:"hosted_prefix"`
	// CertsDir contains dockerd's custom certificates, in one subdirectory per registry.
	CertsDir string `json:"certs_dir"`
	// Registries lists the upstreams that are pulled through the node, keyed by the name used in image references.
	Registries map[string]Registry `json:"registries"`
}

// A Registry configures the proxy's connections to an upstream.
type Registry struct {
	// CA is setup's copy of dockerd's CA files, in PEM format. The proxy uses it only if it cannot read them all.
	CA string `json:"ca,omitempty"`
}

// ReadConfig reads ConfigFile in dir. On error, it also returns a fallback Config with the default hosted prefix and no
// registries.
func ReadConfig(dir string) (Config, error) {
	var c Config
	path := filepath.Join(dir, ConfigFile)
	raw, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(raw, &c)
	}
	if err != nil {
		return Config{HostedPrefix: oci.DefaultHostedPrefix}, fmt.Errorf("read %s: %w", path, err)
	}
	return c, nil
}

// Address returns the host:port that dockerd connects to for a registry such as docker.io.
func Address(registry string) string {
	if registry == oci.DockerHub {
		registry = oci.DockerHubHost
	}
	if _, _, err := net.SplitHostPort(registry); err == nil {
		return registry
	}
	return registry + ":443"
}

func hostOf(address string) string { return (&url.URL{Host: address}).Hostname() }

// Hosts returns the sorted host names for which the proxy terminates TLS.
func (c Config) Hosts() []string {
	hosts := []string{c.HostedPrefix}
	for name := range c.Registries {
		hosts = append(hosts, hostOf(Address(name)))
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// NewCertificate returns the proxy's certificate for c.Hosts, and its private key.
func (c Config) NewCertificate() (certificate, key []byte, err error) {
	return NewCertificate("Pullonce registry proxy", c.Hosts())
}

// NewCertificate returns a self-signed certificate for hosts and the private key, both PEM-encoded. The certificate is
// not a CA, so it cannot be used to impersonate other hosts. It never expires, because nothing renews it.
func NewCertificate(subject string, hosts []string) (certificate, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}

	template := &x509.Certificate{
		Subject:               pkix.Name{CommonName: subject},
		NotBefore:             time.Unix(0, 0),
		NotAfter:              time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC), // no expiry (RFC 5280, 4.1.2.5)
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}

	signed, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		return nil, nil, err
	}

	encoded, err := x509.MarshalPKCS8PrivateKey(private)
	certificate = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed})
	return certificate, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encoded}), err
}

// ReadCertificate loads the certificate and key from dir. It fails unless the certificate's names exactly match
// c.Hosts.
func (c Config) ReadCertificate(dir string) (*tls.Certificate, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, CertificateFile), filepath.Join(dir, KeyFile))
	if err != nil {
		return nil, fmt.Errorf("read the proxy's certificate: %w", err)
	}

	names := slices.Clone(pair.Leaf.DNSNames)
	for _, ip := range pair.Leaf.IPAddresses {
		names = append(names, ip.String())
	}
	slices.Sort(names)
	if !slices.Equal(names, c.Hosts()) {
		return nil, errors.New("the proxy's certificate does not match the configured registries")
	}

	return &pair, nil
}
