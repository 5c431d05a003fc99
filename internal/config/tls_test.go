package config_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/node"
)

// secretFiles writes a certificate, its key and an admin token, and returns their directory.
func secretFiles(t *testing.T) (dir string) {
	t.Helper()
	dir = t.TempDir()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}

	for name, raw := range map[string][]byte{
		"crt":   pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		"key":   pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}),
		"admin": []byte(strings.Repeat("a", 20) + "\n"),
		"short": []byte("a\n"),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), raw, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

const tlsAndTokenConfig = `registry:
  listen: ["127.0.0.1:5000", "10.0.0.5:5000"]
  tls: {cert_file: DIR/crt, key_file: DIR/key}
admin: {token_file: DIR/admin}
`

func TestLoadTLSAndAdminTokenFiles(t *testing.T) {
	dir := secretFiles(t)
	c := load(t, config.Sources{File: file(t, strings.ReplaceAll(tlsAndTokenConfig, "DIR", dir))})

	wantTLS := node.RegistryTLS{Mode: node.TLSFiles, CertFile: dir + "/crt", KeyFile: dir + "/key"}
	if c.Node.RegistryTLS != wantTLS || c.Node.AdminTokenFile != dir+"/admin" {
		t.Errorf("RegistryTLS = %+v, AdminTokenFile = %s; want %+v, %s/admin",
			c.Node.RegistryTLS, c.Node.AdminTokenFile, wantTLS, dir)
	}
	if want := []string{dir + "/crt", dir + "/key"}; !slices.Equal(c.SecretFiles, want) {
		t.Errorf("SecretFiles = %v; want %v", c.SecretFiles, want)
	}
}

func TestLoadRequiresTLSModeForNonLoopbackAddress(t *testing.T) {
	for _, listen := range []string{"0.0.0.0:5443", "10.0.0.5:5000", "[::]:5443"} {
		s := config.Sources{File: file(t, "registry: {listen: ['127.0.0.1:5000', '"+listen+"']}")}
		_, err := config.Load(s)
		if err == nil || !strings.Contains(err.Error(), "registry.tls.mode: off") ||
			!strings.Contains(err.Error(), "p2pd.yaml:1: registry.listen") {
			t.Errorf("Load with registry.listen %s = %v; want an error suggesting registry.tls.mode", listen, err)
		}

		for _, mode := range []string{"off", "farm"} {
			s.Environ = []string{"P2PD_REGISTRY_TLS_MODE=" + mode}
			if c := load(t, s).Node; string(c.RegistryTLS.Mode) != mode {
				t.Errorf("RegistryTLS.Mode = %q; want %q", c.RegistryTLS.Mode, mode)
			}
		}
	}

	for _, mode := range []string{"off", "false"} { // YAML 1.1 tools convert "off" to false
		load(t, config.Sources{File: file(t, "registry: {listen: '0.0.0.0:5000', tls: {mode: "+mode+"}}")})
	}
}

// Local engines use the first address, and bypass the node unless it serves plain HTTP on loopback.
func TestLoadRequiresPlainLoopbackAddressFirst(t *testing.T) {
	for _, c := range []struct {
		listen, mode string
		valid        bool
	}{
		{"127.0.0.1:5000,0.0.0.0:5443", "farm", true},
		{"127.0.0.2:5000,10.0.0.5:5000", "farm", true},
		{"[::1]:5000,[::]:5443", "farm", true},
		{"[::1]:5000,0.0.0.0:5000", "off", true},
		{"0.0.0.0:5000", "off", true},
		{"[::]:5000", "off", true},
		{"0.0.0.0:5000", "", false},
		{"0.0.0.0:5000", "farm", false},
		{"[::]:5000", "farm", false},
		{"10.0.0.5:5000", "off", false},
		{"10.0.0.5:5000,127.0.0.1:5000", "off", false},
		{"0.0.0.0:5443,127.0.0.1:5000", "farm", false},
		{"[::1]:5000,0.0.0.0:5000", "farm", false},
	} {
		environ := []string{"P2PD_REGISTRY_LISTEN=" + c.listen}
		if c.mode != "" {
			environ = append(environ, "P2PD_REGISTRY_TLS_MODE="+c.mode)
		}

		_, err := config.Load(config.Sources{File: file(t, "name: a"), Environ: environ})
		hasAdvice := err != nil && strings.Contains(err.Error(), `["127.0.0.1:5000", "0.0.0.0:5443"]`)
		if (err == nil) != c.valid || hasAdvice == c.valid {
			t.Errorf("Load with %s and TLS mode %s = %v; want valid: %t", c.listen, c.mode, err, c.valid)
		}
	}
}

func TestLoadRejectsInvalidTLSOrAdminToken(t *testing.T) {
	dir := secretFiles(t)
	for text, want := range map[string]string{
		"registry: {tls: {cert_file: DIR/crt}}": "registry.tls.key_file: is required",
		"registry: {tls: {mode: files}}":        "registry.tls.cert_file: is required",
		"registry: {tls: {mode: off, cert_file: DIR/crt, key_file: DIR/key}}": "registry.tls.cert_file: " +
			"requires registry.tls.mode to be `files`",
		"registry: {tls: {cert_file: DIR/crt, key_file: DIR/admin}}": "registry.tls.cert_file: tls: ",
		"registry: {tls: {cert_file: DIR/none, key_file: DIR/key}}":  "no such file",
		"registry: {tls: {mode: on}}":                                "expected off, files or farm",
		"registry: {tls: on}": "registry.tls: expected nested keys, " +
			"such as mode",
		"admin: {token_file: DIR/none}":  "admin.token_file: open ",
		"admin: {token_file: DIR/short}": "could be guessed",
	} {
		_, err := config.Load(config.Sources{File: file(t, strings.ReplaceAll(text, "DIR", dir))})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%s) = %v; want an error containing %q", text, err, want)
		}
	}
}
