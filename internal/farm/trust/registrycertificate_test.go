package trust

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// visit connects to the registry of a node by a name, as a client that trusts the farm's CA. It returns both ends.
func visit(t *testing.T, at *Trust, name string) (client, server *tls.Conn, err error) {
	t.Helper()
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(at.CAPEM()) {
		t.Fatalf("CAPEM() of %s = %q; want a certificate", at.NodeID(), at.CAPEM())
	}
	listener := bufconn.Listen(1 << 16) // has buffers, which a handshake needs when one side refuses
	t.Cleanup(func() { _ = listener.Close() })
	accepted := make(chan *tls.Conn, 1)
	go func() {
		far, err := listener.Accept()
		if err != nil {
			return
		}
		server := tls.Server(far, &tls.Config{GetCertificate: at.RegistryCertificate})
		accepted <- server
		_ = server.HandshakeContext(t.Context())
	}()
	near, err := listener.DialContext(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	server = <-accepted
	t.Cleanup(func() { _, _ = near.Close(), server.NetConn().Close() })
	client = tls.Client(near, &tls.Config{RootCAs: roots, ServerName: name})
	return client, server, client.HandshakeContext(t.Context())
}

// awaitCertificate waits until the registry of a node has a certificate, and returns it.
func (f *virtualFarm) awaitCertificate(n *virtualNode) *tls.Certificate {
	f.t.Helper()
	f.eventually(10*time.Second, "the registry of "+n.id+" has a certificate", func() bool { return n.pair.Load() != nil })
	return n.pair.Load()
}

func TestARegistryCertificateIsForItsNamesOnly(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		for _, n := range all {
			if _, _, err := visit(t, n.Trust, "farm.internal"); err == nil {
				t.Fatalf("the registry of %s has a certificate before SetRegistryNames()", n.id)
			}
			if err := n.SetRegistryNames([]string{"FARM.internal", "10.0.0.7", "::ffff:10.0.0.7", "fd00::7", "my_host", "localhost"}); err != nil {
				t.Fatalf("SetRegistryNames() = %v", err)
			}
			leaf := farm.awaitCertificate(n).Leaf
			for _, name := range []string{"farm.internal", "my_host", "localhost", "10.0.0.7", "fd00::7"} {
				if _, _, err := visit(t, n.Trust, name); err != nil {
					t.Errorf("a client of %s by the name %s: %v; want a connection", n.id, name, err)
				}
			}
			for _, name := range []string{"other", "10.0.0.8", "x.farm.internal"} {
				if _, _, err := visit(t, n.Trust, name); err == nil {
					t.Errorf("a client of %s by the name %s has a connection; want an error", n.id, name)
				}
			}
			if len(leaf.URIs) != 0 || leaf.Subject.CommonName != "" || leaf.IsCA || !slices.Equal(leaf.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}) {
				t.Errorf("certificate of %s: URIs %v, common name %q, CA %v, for %v; want one for servers that names no node",
					n.id, leaf.URIs, leaf.Subject.CommonName, leaf.IsCA, leaf.ExtKeyUsage)
			}
			if got := leaf.NotAfter.Sub(leaf.NotBefore); got != 31*day {
				t.Errorf("the certificate of %s is valid for %v; want 31 days, one of them in the past", n.id, got)
			}
			info, err := os.Stat(filepath.Join(n.dir, "trust", registryFile))
			if err != nil || info.Mode().Perm() != 0o600 {
				t.Errorf("%s: %v, %v; want mode 0600", registryFile, info, err)
			}
		}
		if log := farm.logged(); !strings.Contains(log, `"certificate issued for a registry" peer=b names="[farm.internal localhost my_host 10.0.0.7 fd00::7]"`) {
			t.Errorf("the log of the voter does not have the names of b:\n%s", log)
		}
	})
}

func TestARegistryCertificateSurvivesARestartWithoutTheFarm(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		b := farm.start(1, "a", "b")[1]
		if err := b.SetRegistryNames([]string{"b.lan"}); err != nil {
			t.Fatal(err)
		}
		before := farm.awaitCertificate(b).Leaf
		a := farm.node("a")
		a.stop()
		b = b.restart()
		if err := b.SetRegistryNames([]string{"b.lan"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		if _, _, err := visit(t, b.Trust, "b.lan"); err != nil || !b.pair.Load().Leaf.Equal(before) {
			t.Errorf("a client after the restart: %v; want the certificate from before", err)
		}
		// No voter issues a certificate for other names now. The old one stays in use.
		if err := b.SetRegistryNames([]string{"b.lan", "new.lan"}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		if _, _, err := visit(t, b.Trust, "b.lan"); err != nil {
			t.Errorf("a client by the old name: %v; want a connection", err)
		}
		a.restart()
		farm.eventually(5*time.Minute, "a certificate has the new name", func() bool {
			_, _, err := visit(t, b.Trust, "new.lan")
			return err == nil
		})
	})
}

func TestWithoutAQuorumNoRegistryGetsACertificate(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		farm.setCatalogDown(true)
		for _, n := range all {
			if err := n.SetRegistryNames([]string{"farm.internal"}); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(10 * time.Minute)
		for _, n := range all {
			if _, err := n.RegistryCertificate(nil); !errors.Is(err, errNoRegistryCertificate) {
				t.Errorf("RegistryCertificate() of %s without a quorum = %v; want %v", n.id, err, errNoRegistryCertificate)
			}
		}
		if n := strings.Count(farm.logged(), `level=WARN msg="no certificate for the registry"`); n != 2 {
			t.Errorf("%d warnings; want one of each node", n)
		}
		farm.setCatalogDown(false)
		for _, n := range all {
			farm.eventually(2*time.Minute, "the registry of "+n.id+" has a certificate", func() bool { return n.pair.Load() != nil })
		}
	})
}

func TestARegistryCertificateIsRenewedAndConnectionsStay(t *testing.T) {
	withFarm(t, Config{Lifetime: 6 * time.Hour, Backdate: time.Hour}, func(t *testing.T, farm *virtualFarm) {
		b := farm.start(1, "a", "b")[1]
		if err := b.SetRegistryNames([]string{"b.lan"}); err != nil {
			t.Fatal(err)
		}
		before := farm.awaitCertificate(b)
		client, server, err := visit(t, b.Trust, "b.lan")
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(4*time.Hour - time.Minute)
		if b.pair.Load() != before {
			t.Error("the certificate was renewed before two thirds of its lifetime")
		}
		farm.eventually(time.Hour, "the certificate is renewed", func() bool { return b.pair.Load() != before })
		after := b.pair.Load().Leaf
		if pki.KeyHash(after) == pki.KeyHash(before.Leaf) || !after.NotAfter.After(before.Leaf.NotAfter) {
			t.Errorf("the new certificate is valid until %v, with the same key: %v; want later, false", after.NotAfter, pki.KeyHash(after) == pki.KeyHash(before.Leaf))
		}
		go func() { _, _ = client.Write([]byte("x")) }()
		if _, err := io.ReadFull(server, make([]byte, 1)); err != nil {
			t.Errorf("a connection from before the renewal: %v; want it open", err)
		}
		farm.node("a").stop()
		time.Sleep(7 * time.Hour)
		if _, err := b.RegistryCertificate(nil); err == nil || !strings.Contains(err.Error(), "expired") {
			t.Errorf("RegistryCertificate() after its end = %v; want that it has expired", err)
		}
	})
}

func TestARegistryCertificateMakesNoMember(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		if err := a.SetRegistryNames([]string{"a", "farm.internal"}); err != nil {
			t.Fatal(err)
		}
		pair := farm.awaitCertificate(a)
		shows := func(c *tls.Config) { c.Certificates = []tls.Certificate{*pair} }
		near, far := net.Pipe()
		go func() { _ = handshakeAsStranger(t.Context(), near, shows) }()
		if _, id, _, err := a.Server(t.Context(), far); err == nil {
			t.Errorf("Server() = %q; want an error", id)
		}
		near, far = net.Pipe()
		go func() {
			server := tls.Server(far, &tls.Config{Certificates: []tls.Certificate{*pair}, NextProtos: []string{"h2"}, ClientAuth: tls.RequestClientCert})
			_ = server.HandshakeContext(t.Context())
		}()
		if _, id, err := a.Client(t.Context(), near, "nowhere", "h2"); err == nil {
			t.Errorf("Client() = %q; want an error", id)
		}
		if n := refusals(a.Trust, handshake.BadCertificate); n != 2 {
			t.Errorf("%d refusals; want 2", n)
		}
		if err := a.credentials.setCertificate(pair.Certificate[0]); err == nil {
			t.Error("setCertificate() = nil; want an error")
		}
		for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
			for _, commonName := range []bool{false, true} {
				v := verifier{farm: farmName, state: a.state.Load(), commonName: commonName, usage: usage, grace: anyAge}
				if id, err := v.node([]*x509.Certificate{pair.Leaf}, time.Now()); err == nil {
					t.Errorf("node() for usage %v, with common names %v = %q; want an error", usage, commonName, id)
				}
			}
		}
	})
}

func TestOnlyTrustedNodesThatCallGetRegistryCertificates(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		names, err := pki.ParseHostNames([]string{"b.lan"})
		if err != nil {
			t.Fatal(err)
		}
		key, err := pki.NewKey()
		if err != nil {
			t.Fatal(err)
		}
		csr, err := pki.NewRegistryRequest(names, key)
		if err != nil {
			t.Fatal(err)
		}
		req := &trustpb.Request{Kind: &trustpb.Request_Registry_{Registry: &trustpb.Request_Registry{Csr: csr}}}
		answer := func(caller string) error {
			_, err := all[0].issuer.answer(t.Context(), all[0].ca.get(), req, caller)
			return err
		}
		if err := answer(""); !errors.Is(err, ErrBadRequest) {
			t.Errorf("answer() to a forwarded request = %v; want ErrBadRequest", err)
		}
		for _, at := range []string{"a", "b"} {
			if _, _, err := all[2].enrollment.client.ask(t.Context(), at, all[2].State().anchor(), req); err == nil {
				t.Errorf("the join server of %s has answered; want an error", at)
			}
		}
		if _, err := all[1].issuer.request(t.Context(), req); err != nil {
			t.Errorf("request() of a trusted node = %v; want nil", err)
		}
		if err := all[0].SetTrusted(t.Context(), "stolen", false); err != nil {
			t.Fatal(err)
		}
		if err := answer("stolen"); !errors.Is(err, ErrNoRegistry) {
			t.Errorf("answer() to an ordinary member = %v; want ErrNoRegistry", err)
		}
		if _, err := all[0].Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		if err := answer("stolen"); !errors.Is(err, ErrRevoked) {
			t.Errorf("answer() to a revoked node = %v; want ErrRevoked", err)
		}
		refused := 0
		for range 2 * registriesBurst {
			if errors.Is(answer("b"), errBusy) {
				refused++
			}
		}
		if refused == 0 {
			t.Errorf("%d certificates at once; want a limit", 2*registriesBurst)
		}
	})
}
