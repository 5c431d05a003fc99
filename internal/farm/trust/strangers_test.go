package trust

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// sign returns a certificate, signed with a parent's key, and its own new key.
func sign(t *testing.T, template, parent *x509.Certificate, parentKey any) tls.Certificate {
	t.Helper()
	key, err := pki.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	if parentKey == nil { // signed with its own key
		parentKey = key
	}
	der, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), parentKey)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// nodeTemplate returns the template of a valid certificate of a node called odd.
func nodeTemplate() *x509.Certificate {
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: "odd"}, URIs: []*url.URL{pki.NodeURI(farmName, "odd")},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
}

// A stranger does something on a connection to a member's peer port, and returns when the member has closed it.
type stranger func(ctx context.Context, raw net.Conn)

// sends is a stranger that sends text.
func sends(text string) func(*testing.T, *farmCA) stranger {
	return func(*testing.T, *farmCA) stranger {
		return func(_ context.Context, raw net.Conn) {
			go func() { _, _ = io.WriteString(raw, text) }()
			_, _ = io.Copy(io.Discard, raw)
		}
	}
}

// farmCA is the CA of the farm under attack, with its key, and the farm's first node.
type farmCA struct {
	first *Trust
	cert  *x509.Certificate
	key   any
}

// newFarmCA founds a farm whose CA's key the test knows.
func newFarmCA(t *testing.T) *farmCA {
	t.Helper()
	pair := sign(t, caTemplate(), caTemplate(), nil)
	cert, err := x509.ParseCertificate(pair.Certificate[0])
	if err != nil {
		t.Fatal(err)
	}
	ca := &farmCA{first: open(t, Config{Node: "one"}), cert: cert, key: pair.PrivateKey}
	cas, err := ca.first.credentials.newRoot(pki.CAList{Number: 1, CAs: [][]byte{cert.Raw}})
	if err != nil {
		t.Fatal(err)
	}
	if err := ca.enroll(t, ca.first, State{CAList: cas, Epoch: 1, GossipKeys: [][]byte{newGossipKey()}}); err != nil {
		t.Fatal(err)
	}
	return ca
}

func caTemplate() *x509.Certificate {
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: "CA"}, NotBefore: time.Now().Add(-day), NotAfter: time.Now().AddDate(1, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, MaxPathLenZero: true,
	}
}

// enroll makes m a member of the farm.
func (ca *farmCA) enroll(t *testing.T, m *Trust, s State) error {
	t.Helper()
	csr, err := m.credentials.request()
	if err != nil {
		return err
	}
	r, err := x509.ParseCertificateRequest(csr)
	if err != nil {
		return err
	}
	template := nodeTemplate()
	template.Subject.CommonName, template.URIs = m.NodeID(), []*url.URL{pki.NodeURI(farmName, m.NodeID())}
	der, err := x509.CreateCertificate(rand.Reader, template, ca.cert, r.PublicKey, ca.key)
	if err != nil {
		return err
	}
	return m.enroll(s, der)
}

// member returns another member of the farm.
func (ca *farmCA) member(t *testing.T, id string) *Trust {
	t.Helper()
	m := open(t, Config{Node: id})
	if err := ca.enroll(t, m, ca.first.State()); err != nil {
		t.Fatal(err)
	}
	return m
}

// signed returns a certificate of the farm's CA that change has modified.
func (ca *farmCA) signed(t *testing.T, change func(*x509.Certificate)) tls.Certificate {
	t.Helper()
	template := nodeTemplate()
	change(template)
	return sign(t, template, ca.cert, ca.key)
}

// shows is a stranger that speaks TLS and shows a certificate.
func shows(certificate func(t *testing.T, ca *farmCA) tls.Certificate) func(*testing.T, *farmCA) stranger {
	return speaks(func(t *testing.T, ca *farmCA) func(*tls.Config) {
		c := certificate(t, ca)
		return func(config *tls.Config) { config.Certificates = []tls.Certificate{c} }
	})
}

// speaks is a stranger that speaks TLS as configured.
func speaks(configure func(t *testing.T, ca *farmCA) func(*tls.Config)) func(*testing.T, *farmCA) stranger {
	return func(t *testing.T, ca *farmCA) stranger {
		change := configure(t, ca)
		return func(ctx context.Context, raw net.Conn) {
			if err := handshakeAsStranger(ctx, raw, change); err == nil {
				t.Error("the member has answered")
			}
		}
	}
}

// withMemberCertificate is a stranger that has a member's certificate and key, and speaks TLS in another way.
func withMemberCertificate(change func(*tls.Config)) func(*testing.T, *farmCA) stranger {
	return speaks(func(t *testing.T, ca *farmCA) func(*tls.Config) {
		pair := ca.member(t, "thief").own.Load().pair
		return func(config *tls.Config) {
			config.Certificates = []tls.Certificate{pair}
			change(config)
		}
	})
}

func TestStrangersAreRefusedAndCounted(t *testing.T) {
	changed := func(change func(*x509.Certificate)) func(*testing.T, *farmCA) stranger {
		return shows(func(t *testing.T, ca *farmCA) tls.Certificate { return ca.signed(t, change) })
	}
	for _, c := range []struct {
		name string
		want handshake.Reason
		make func(t *testing.T, ca *farmCA) stranger
	}{
		{"a port scan", handshake.Disconnected, func(*testing.T, *farmCA) stranger { return func(context.Context, net.Conn) {} }},
		{"silence", handshake.TimedOut, func(*testing.T, *farmCA) stranger {
			return func(_ context.Context, raw net.Conn) { _, _ = io.Copy(io.Discard, raw) }
		}},
		{"plain HTTP", handshake.NotTLS, sends("GET / HTTP/1.1\r\nHost: node\r\n\r\n")},
		{"SSH", handshake.NotTLS, sends("SSH-2.0-OpenSSH_9.9\r\n")},
		{"zeros", handshake.NotTLS, sends(strings.Repeat("\x00", 1000))},
		{"a TLS record that is too long", handshake.NotTLS, sends("\x16\x03\x01\xff\xff" + strings.Repeat("x", 0xffff))},
		{"a TLS message that is too long", handshake.Failed, sends("\x16\x03\x01\x00\x04\x01\xff\xff\xff")},
		{"junk in a TLS record", handshake.Failed, sends("\x16\x03\x01\x00\x08\x01\x00\x00\x04junk")},
		{"one byte a second", handshake.TimedOut, func(*testing.T, *farmCA) stranger {
			return func(_ context.Context, raw net.Conn) {
				_, _ = io.WriteString(raw, "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
				for {
					if _, err := raw.Write([]byte{1}); err != nil {
						return
					}
					time.Sleep(time.Second)
				}
			}
		}},
		{"TLS 1.2", handshake.OldVersion, withMemberCertificate(func(c *tls.Config) { c.MaxVersion = tls.VersionTLS12 })},
		{"no ALPN", handshake.WrongProtocol, withMemberCertificate(func(c *tls.Config) { c.NextProtos = nil })},
		{"another ALPN protocol", handshake.WrongProtocol, withMemberCertificate(func(c *tls.Config) { c.NextProtos = []string{"http/1.1", ProtocolJoin} })},
		{"no certificate", handshake.NoCertificate, withMemberCertificate(func(c *tls.Config) { c.Certificates = nil })},
		{"a member's certificate without its key", handshake.Failed, shows(func(t *testing.T, ca *farmCA) tls.Certificate {
			pair := ca.signed(t, func(*x509.Certificate) {})
			pair.Certificate = ca.first.own.Load().pair.Certificate
			return pair
		})},
		{"a certificate of another farm's CA", handshake.WrongCA, shows(func(t *testing.T, _ *farmCA) tls.Certificate {
			return newFounder(t, Config{Node: "one"}).own.Load().pair
		})},
		{"a certificate signed with its own key", handshake.WrongCA, shows(func(t *testing.T, _ *farmCA) tls.Certificate {
			return sign(t, nodeTemplate(), nodeTemplate(), nil)
		})},
		{"a certificate signed by a member", handshake.WrongCA, shows(func(t *testing.T, ca *farmCA) tls.Certificate {
			thief := ca.member(t, "thief")
			pair := sign(t, nodeTemplate(), thief.Certificate(), thief.own.Load().pair.PrivateKey)
			pair.Certificate = append(pair.Certificate, thief.Certificate().Raw)
			return pair
		})},
		{"a certificate for another farm name", handshake.WrongFarm, changed(func(c *x509.Certificate) { c.URIs = []*url.URL{pki.NodeURI("test farm 2", "odd")} })},
		{"a certificate for no node", handshake.BadCertificate, changed(func(c *x509.Certificate) { c.URIs = nil })},
		{"a certificate for two nodes", handshake.BadCertificate, changed(func(c *x509.Certificate) { c.URIs = append(c.URIs, pki.NodeURI(farmName, "one")) })},
		{"a certificate for servers only", handshake.BadCertificate, changed(func(c *x509.Certificate) { c.ExtKeyUsage = c.ExtKeyUsage[:1] })},
		{"the CA itself", handshake.BadCertificate, shows(func(_ *testing.T, ca *farmCA) tls.Certificate {
			return tls.Certificate{Certificate: [][]byte{ca.cert.Raw}, PrivateKey: ca.key}
		})},
		{"too many certificates", handshake.BadCertificate, shows(func(t *testing.T, ca *farmCA) tls.Certificate {
			pair := ca.signed(t, func(*x509.Certificate) {})
			pair.Certificate = slices.Repeat(pair.Certificate, maxChain+1)
			return pair
		})},
		{"an expired certificate", handshake.Expired, changed(func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Second) })},
		{"a certificate of the future", handshake.NotYetValid, changed(func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Minute) })},
		{"a revoked node", handshake.Revoked, shows(func(t *testing.T, ca *farmCA) tls.Certificate {
			thief := ca.member(t, "thief")
			revoke(t, ca.first, "thief")
			return thief.own.Load().pair
		})},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var log bytes.Buffer
				ca := newFarmCA(t)
				first := ca.first
				first.handshaker.Refusals = handshake.NewRefusals(slog.New(slog.NewTextHandler(&log, nil)))
				second := ca.member(t, "two")
				before := mustConnect(t, second, first)
				attack := c.make(t, ca)

				near, far := net.Pipe()
				gone := make(chan struct{})
				go func() {
					defer close(gone)
					attack(t.Context(), near)
					_ = near.Close()
				}()
				began := time.Now()
				if _, id, _, err := first.Server(t.Context(), far); err == nil {
					t.Errorf("Server() = %q; want an error", id)
				}
				if took := time.Since(began); took > 5*time.Second {
					t.Errorf("Server() took %s; want at most 5s", took)
				}
				<-gone
				if refusals(first, c.want) != 1 || allRefusals(first) != 1 {
					t.Errorf("%d refusals for %s, %d in all, log: %s; want 1 of 1", refusals(first, c.want), c.want, allRefusals(first), &log)
				}
				if value, _ := metric(t, first, "p2pd_trust_refused_total", string(c.want)); value != 1 {
					t.Errorf("p2pd_trust_refused_total{reason=%q} = %v; want 1", c.want, value)
				}
				if n := first.memberSlots.Len(); n != 0 {
					t.Errorf("%d handshakes in progress; want none", n)
				}
				for _, conn := range []ends{before, mustConnect(t, second, first)} {
					if err := conn.exchange(t); err != nil {
						t.Errorf("members cannot talk any more: %v", err)
					}
					conn.close()
				}
			})
		})
	}
}

func TestAnUnexpectedServerIsRefused(t *testing.T) {
	for _, c := range []struct {
		name   string
		want   handshake.Reason
		server func(t *testing.T, first *Trust) *Trust
	}{
		{"another member", handshake.WrongNode, func(t *testing.T, first *Trust) *Trust { return newMember(t, first, Config{Node: "three"}) }},
		{"another farm", handshake.WrongCA, func(t *testing.T, _ *Trust) *Trust { return newFounder(t, Config{Node: "two"}) }},
		{"a revoked node", handshake.Revoked, func(t *testing.T, first *Trust) *Trust {
			two := newMember(t, first, Config{Node: "two"})
			revoke(t, first, "two")
			return two
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				first := newFounder(t, Config{Node: "one", ExpectedNode: func(address string) (string, bool) {
					return "two", address == "address of two"
				}})
				conn := connect(t, first, c.server(t, first), "address of two")
				if conn.dialError == nil || conn.acceptedError == nil {
					t.Errorf("Client() = %v, Server() = %v; want errors", conn.dialError, conn.acceptedError)
				}
				if refusals(first, c.want) != 1 || allRefusals(first) != 1 {
					t.Errorf("%d refusals for %s of %d: %v; want 1 of 1", refusals(first, c.want), c.want, allRefusals(first), conn.dialError)
				}
			})
		})
	}
}

func TestAServerWithoutALPNIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		near, far := net.Pipe()
		go func() {
			s := tls.Server(far, &tls.Config{Certificates: []tls.Certificate{first.own.Load().pair}})
			_ = s.HandshakeContext(t.Context())
			_ = far.Close()
		}()
		if _, _, err := first.Client(t.Context(), near, "", "h2"); err == nil || refusals(first, handshake.WrongProtocol) != 1 {
			t.Errorf("Client() = %v, %d refusals; want an error, 1", err, refusals(first, handshake.WrongProtocol))
		}
	})
}

func TestANodeWithoutAValidCertificateTalksToNobody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := newFounder(t, Config{Node: "one"})
		for name, m := range map[string]*Trust{
			"that never joined":                  open(t, Config{Node: "two"}),
			"whose certificate has long expired": newMember(t, first, Config{Node: "three", Lifetime: time.Nanosecond}),
		} {
			time.Sleep(time.Second)
			if m.IsMember() {
				t.Errorf("IsMember() of a node %s = true; want false", name)
			}
			if c := connect(t, m, first, ""); !errors.Is(c.dialError, ErrNotMember) {
				t.Errorf("Client() of a node %s = %v; want %v", name, c.dialError, ErrNotMember)
			}
			if c := connect(t, first, m, ""); !errors.Is(c.acceptedError, ErrNotMember) {
				t.Errorf("Server() of a node %s = %v; want %v", name, c.acceptedError, ErrNotMember)
			}
		}
	})
}

func TestStrangersCannotFillTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		first := newFounder(t, Config{Node: "one"})
		first.handshaker.Refusals = handshake.NewRefusals(slog.New(slog.NewTextHandler(&log, nil)))
		for range 600 { // ten minutes
			near, far := net.Pipe()
			_ = near.Close()
			_, _, _, _ = first.Server(t.Context(), far)
			time.Sleep(time.Second)
		}
		if n := strings.Count(log.String(), "\n"); n != 10 {
			t.Errorf("600 refusals in ten minutes: %d lines of log; want 10", n)
		}
		if !strings.Contains(log.String(), "suppressed=59") {
			t.Errorf("the log does not say how many lines were suppressed: %s", &log)
		}
		if refusals(first, handshake.Disconnected) != 600 {
			t.Errorf("%d refusals counted; want 600", refusals(first, handshake.Disconnected))
		}
	})
}

// Every node that starts calls OtherFarmAt.
func TestALookAtTheCertificateIsNoRefusal(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		all[1].OtherFarmAt(t.Context(), "a")
		synctest.Wait()
		for _, why := range handshake.Reasons() {
			if n := all[0].handshaker.Refusals.Count(why); n != 0 {
				t.Errorf("%d refusals with the reason %q; want none", n, why)
			}
		}
	})
}

// An addressedConn is a connection from an address to 10.0.0.1.
type addressedConn struct {
	net.Conn
	from string
}

func (c addressedConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.from)} }
func (addressedConn) LocalAddr() net.Addr    { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1)} }

// Package peers logs all errors but io.EOF.
func TestOnlyAPortCheckFromAnotherHostIsARefusal(t *testing.T) {
	for from, local := range map[string]bool{"127.0.0.1": true, "10.0.0.1": true, "10.0.0.2": false} {
		synctest.Test(t, func(t *testing.T) {
			first := newFounder(t, Config{Node: "one"})
			near, far := net.Pipe()
			_ = near.Close()
			_, _, _, err := first.Server(t.Context(), addressedConn{far, from})
			if errors.Is(err, io.EOF) != local || (allRefusals(first) == 0) != local {
				t.Errorf("Server() from %s = %v with %d refusals; want io.EOF and none only from this host", from, err, allRefusals(first))
			}
		})
	}
}
