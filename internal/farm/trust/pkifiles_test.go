package trust

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// A companyPKI has a root CA and an intermediate CA that signs certificates of hosts.
type companyPKI struct {
	root, intermediate *x509.Certificate
	key                *ecdsa.PrivateKey // of the intermediate CA
}

func newCompanyPKI(t *testing.T) companyPKI {
	t.Helper()
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "company"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(20, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	rootKey := newCompanyKey(t)
	p := companyPKI{key: newCompanyKey(t)}
	p.root = signCompany(t, template, template, rootKey, rootKey)
	template.Subject.CommonName = "company's hosts"
	p.intermediate = signCompany(t, template, p.root, p.key, rootKey)
	return p
}

func newCompanyKey(t *testing.T) *ecdsa.PrivateKey {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func signCompany(t *testing.T, template, parent *x509.Certificate, key, parentKey *ecdsa.PrivateKey) *x509.Certificate {
	t.Helper()
	der, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), parentKey)
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return cert
}

// issue writes the files of a host's certificate and key.
func (p companyPKI) issue(t *testing.T, f Files, commonName string, uris ...*url.URL) {
	t.Helper()
	key := newCompanyKey(t)
	cert := signCompany(t, &x509.Certificate{
		Subject: pkix.Name{CommonName: commonName}, URIs: uris, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
	}, p.intermediate, key, p.key)
	der, err := x509.MarshalECPrivateKey(key) // another format than the farm's own keys have
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, f.Key, pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}))
	writeFile(t, f.Cert, pki.EncodeCertificates([][]byte{cert.Raw, p.intermediate.Raw}))
}

func writeFile(t *testing.T, path string, data []byte) {
	t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Chtimes(path, time.Time{}, time.Unix(1, 0)); err != nil { // only the content shows a change
		t.Fatal(err)
	}
}

// files returns the files of a new host, which has no certificate yet.
func (p companyPKI) files(t *testing.T, gossipKey []byte) Files {
	t.Helper()
	dir := t.TempDir()
	f := Files{CA: filepath.Join(dir, "ca"), Cert: filepath.Join(dir, "cert"), Key: filepath.Join(dir, "key"), GossipKey: filepath.Join(dir, "gossip")}
	writeFile(t, f.CA, pki.EncodeCertificates([][]byte{p.root.Raw}))
	writeFile(t, f.GossipKey, []byte(hex.EncodeToString(gossipKey)+"\n"))
	return f
}

func TestNodesWithFilesConnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		company, gossipKey := newCompanyPKI(t), newGossipKey()
		node := func(commonName string, uris ...*url.URL) *Trust {
			f := company.files(t, gossipKey)
			company.issue(t, f, commonName, uris...)
			return open(t, Config{Mode: FromFiles, Files: f})
		}
		a, b := node("a.example"), node("b.example")
		if a.NodeID() != "a.example" || !a.IsMember() || !bytes.Equal(a.GossipKeys()[0], gossipKey) || a.Mode() != FromFiles {
			t.Errorf("node %q, member %v, gossip keys %x; want a.example, true, %x", a.NodeID(), a.IsMember(), a.GossipKeys(), gossipKey)
		}
		if c := mustConnect(t, a, b); c.dialedID != "b.example" || c.acceptedID != "a.example" {
			t.Errorf("Client() = %q, Server() = %q; want b.example, a.example", c.dialedID, c.acceptedID)
		}
		revoke(t, a, "b.example")
		if c := connect(t, b, a, ""); c.acceptedError == nil {
			t.Error("Server() accepts a revoked node")
		}
		if again := reopen(t, a); !again.IsRevoked("b.example") || len(again.State().CAs) != 1 {
			t.Error("after a restart the revocation or the CA is lost")
		}
		raw, err := a.ca.dir.read(stateFile)
		if err != nil || bytes.Contains(raw, []byte("gossip_keys")) {
			t.Errorf("%s has a copy of the gossip key, or %v", stateFile, err)
		}

		// A node whose own certificate names the farm refuses certificates that do not.
		strict := node("x", pki.NodeURI(farmName, "c"))
		if strict.NodeID() != "c" {
			t.Errorf("node %q; want c, from the URI", strict.NodeID())
		}
		if c := connect(t, b, strict, ""); c.acceptedError == nil || refusals(strict, handshake.BadCertificate) != 1 {
			t.Errorf("Server() with a certificate that names no farm = %v; want a refusal", c.acceptedError)
		}
	})
}

func TestChangedFilesAreReadAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		company := newCompanyPKI(t)
		f := company.files(t, newGossipKey())
		company.issue(t, f, "a")
		a := open(t, Config{Mode: FromFiles, Files: f, Node: "a"})
		f2 := company.files(t, newGossipKey())
		company.issue(t, f2, "b")
		c := mustConnect(t, a, open(t, Config{Mode: FromFiles, Files: f2}))

		ctx, stop := context.WithCancel(t.Context())
		changes := 0
		done := make(chan error, 1)
		go func() { done <- a.watchFiles(ctx, func() { changes++ }) }()
		wait := func() {
			time.Sleep(time.Minute)
			synctest.Wait()
		}

		first := a.Certificate()
		wait()
		company.issue(t, f, "a")
		wait()
		if a.Certificate().Equal(first) {
			t.Error("a changed certificate is not used")
		}
		if err := c.exchange(t); err != nil {
			t.Errorf("a changed certificate has closed a connection: %v", err)
		}
		if changes != 0 {
			t.Error("a changed certificate counts as a changed State")
		}

		// The old certificate stays in use while the new one does not fit its key, and when it is of another node.
		second := a.Certificate()
		key, err := os.ReadFile(f.Key)
		if err != nil {
			t.Fatal(err)
		}
		company.issue(t, f, "a")
		writeFile(t, f.Key, key)
		wait()
		if !a.Certificate().Equal(second) {
			t.Error("a certificate without its key is used")
		}
		company.issue(t, f, "b")
		if _, err := a.Reload(); err == nil || a.NodeID() != "a" {
			t.Errorf("Reload() with another node's certificate = %v; want an error", err)
		}
		company.issue(t, f, "a")

		keys := [][]byte{newGossipKey(), newGossipKey()}
		writeFile(t, f.GossipKey, []byte(base64.StdEncoding.EncodeToString(keys[0])+"\n\n"+hex.EncodeToString(keys[1])))
		wait()
		if changes != 1 || !reflect.DeepEqual(a.GossipKeys(), keys) {
			t.Errorf("%d changes, gossip keys %x; want 1, %x", changes, a.GossipKeys(), keys)
		}
		stop()
		<-done
		for name, err := range map[string]error{"Found": a.Found(), "Leave": a.Leave(), "SetRegistryNames": a.SetRegistryNames([]string{"a.lan"})} {
			if err == nil {
				t.Errorf("%s() in mode files = nil; want an error", name)
			}
		}
	})
}

func TestOpenRefusesFilesThatDoNotBelongTogether(t *testing.T) {
	company := newCompanyPKI(t)
	for name, change := range map[string]func(f Files){
		"no CA":                          func(f Files) { writeFile(t, f.CA, []byte("junk")) },
		"another company's CA":           func(f Files) { writeFile(t, f.CA, pki.EncodeCertificates([][]byte{newCompanyPKI(t).root.Raw})) },
		"no certificate":                 func(f Files) { writeFile(t, f.Cert, nil) },
		"no key":                         func(f Files) { writeFile(t, f.Key, []byte("junk")) },
		"no gossip key":                  func(f Files) { writeFile(t, f.GossipKey, nil) },
		"a short gossip key":             func(f Files) { writeFile(t, f.GossipKey, []byte("0123")) },
		"a certificate for another farm": func(f Files) { company.issue(t, f, "a", pki.NodeURI("another", "a")) },
		"a certificate without a name":   func(f Files) { company.issue(t, f, "") },
	} {
		f := company.files(t, newGossipKey())
		company.issue(t, f, "a")
		change(f)
		if _, err := Open(Config{Dir: t.TempDir(), Farm: farmName, Mode: FromFiles, Files: f}, Dependencies{}, slog.New(slog.DiscardHandler)); err == nil {
			t.Errorf("Open() with %s = nil; want an error", name)
		}
	}
}

func TestOpenWarnsOfSecretsThatOthersCanRead(t *testing.T) {
	company := newCompanyPKI(t)
	f := company.files(t, newGossipKey())
	company.issue(t, f, "a")
	if err := os.Chmod(f.Key, 0o644); err != nil {
		t.Fatal(err)
	}
	var log strings.Builder
	if _, err := Open(Config{Dir: t.TempDir(), Farm: farmName, Mode: FromFiles, Files: f}, Dependencies{}, slog.New(slog.NewTextHandler(&log, nil))); err != nil {
		t.Fatal(err)
	}
	if got := log.String(); strings.Count(got, "other users can read a secret file") != 1 || !strings.Contains(got, f.Key) {
		t.Errorf("log: %q; want one warning about %s", got, f.Key)
	}
}
