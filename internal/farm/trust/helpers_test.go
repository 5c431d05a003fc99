package trust

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"os"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

const farmName = "test farm"

// open opens the trust of a node without catalog and members, in an empty directory unless cfg has one.
func open(t testing.TB, cfg Config) *Trust {
	t.Helper()
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}
	if cfg.Farm == "" {
		cfg.Farm = farmName
	}
	m, err := Open(cfg, Dependencies{}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// reopen opens the trust of a node again, as a restart does.
func reopen(t testing.TB, m *Trust) *Trust {
	t.Helper()
	return open(t, m.credentials.cfg)
}

// newFounder returns the first node of a new farm.
func newFounder(t testing.TB, cfg Config) *Trust {
	t.Helper()
	m := open(t, cfg)
	if err := m.Found(); err != nil {
		t.Fatal(err)
	}
	return m
}

// newMember returns a node that has a certificate of the founder's CA.
func newMember(t testing.TB, founder *Trust, cfg Config) *Trust {
	t.Helper()
	m := open(t, cfg)
	if err := m.enroll(founder.State(), issue(t, founder, m, m.credentials.cfg)); err != nil {
		t.Fatal(err)
	}
	return m
}

// renew gives m a new certificate of the founder's CA.
func renew(t testing.TB, founder, m *Trust) {
	t.Helper()
	if err := m.credentials.setCertificate(issue(t, founder, m, m.credentials.cfg)); err != nil {
		t.Fatal(err)
	}
}

// issue returns a certificate of the founder's CA for m, for the farm and with the dates of cfg.
func issue(t testing.TB, founder, m *Trust, cfg Config) []byte {
	t.Helper()
	csr, err := m.credentials.request()
	if err != nil {
		t.Fatal(err)
	}
	r, err := pki.ParseNodeRequest(csr)
	if err != nil {
		t.Fatal(err)
	}
	der, err := founder.ca.get().IssueNode(r, cfg.Farm, cfg.withDefaults().validity(founder.State().Epoch))
	if err != nil {
		t.Fatal(err)
	}
	return der
}

// setCAs replaces the CAs in a State of the founder's farm, signed with the farm's root key. It also raises the epoch.
func setCAs(t testing.TB, founder *Trust, s *State, cas ...[]byte) {
	t.Helper()
	text, err := os.ReadFile(founder.RootKeyFile())
	if err != nil {
		t.Fatal(err)
	}
	root, err := pki.ParseRootKey(text)
	if err != nil {
		t.Fatal(err)
	}
	s.Number++
	s.Epoch = firstEpoch(s.Number)
	s.CAs = cas
	if s.CAList, err = root.Sign(s.CAList); err != nil {
		t.Fatal(err)
	}
}

// revoke makes one member know that a node is revoked.
func revoke(t testing.TB, at *Trust, id string) {
	t.Helper()
	s := at.State()
	s.Epoch++
	if s.Revoked == nil {
		s.Revoked = make(map[string]Revocation)
	}
	s.Revoked[id] = Revocation{At: time.Now().UTC().Round(0), Epoch: s.Epoch}
	if changed, err := at.update(s, nil); err != nil || !changed {
		t.Fatalf("update(epoch %d) = %v, %v; want a change", s.Epoch, changed, err)
	}
}

// ends are both ends of a connection after the handshake.
type ends struct {
	dialed, accepted         net.Conn
	dialedID, acceptedID     string
	protocol                 string
	dialError, acceptedError error
}

// connect does the handshakes of both sides of a connection from client to server.
func connect(t testing.TB, client, server *Trust, address string) ends {
	t.Helper()
	near, far := net.Pipe()
	var e ends
	done := make(chan struct{})
	go func() {
		defer close(done)
		e.accepted, e.acceptedID, e.protocol, e.acceptedError = server.Server(t.Context(), far)
	}()
	e.dialed, e.dialedID, e.dialError = client.Client(t.Context(), near, address, "h2")
	<-done
	t.Cleanup(func() { _, _ = near.Close(), far.Close() })
	return e
}

// mustConnect is connect for handshakes that must succeed.
func mustConnect(t testing.TB, client, server *Trust) ends {
	t.Helper()
	e := connect(t, client, server, server.NodeID())
	if e.dialError != nil || e.acceptedError != nil {
		t.Fatalf("%s to %s: Client() = %v, Server() = %v; want a connection", client.NodeID(), server.NodeID(), e.dialError, e.acceptedError)
	}
	return e
}

// close closes both ends without a word on the wire.
func (e ends) close() {
	e.dialed.(*connection).abort()
	e.accepted.(*connection).abort()
}

// exchange sends bytes in both directions and returns the first error.
func (e ends) exchange(t testing.TB) error {
	t.Helper()
	for _, way := range [][2]net.Conn{{e.dialed, e.accepted}, {e.accepted, e.dialed}} {
		sent := make(chan error, 1)
		go func() {
			_, err := way[0].Write([]byte("hello"))
			sent <- err
		}()
		_, err := io.ReadFull(way[1], make([]byte, 5))
		if err := <-sent; err != nil {
			return err
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// refusals returns how often t has refused something for a reason.
func refusals(t *Trust, why handshake.Reason) int64 { return t.handshaker.Refusals.Count(why) }

// allRefusals returns how often t has refused something for any reason.
func allRefusals(t *Trust) (n int64) {
	for _, why := range handshake.Reasons() {
		n += refusals(t, why)
	}
	return n
}

// metric returns the value of a metric by its name and the value of its label, if it has one.
func metric(t testing.TB, of *Trust, name, label string) (value float64, ok bool) {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(of.Collector())
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() != name || label != "" && m.GetLabel()[0].GetValue() != label {
				continue
			}
			return m.GetGauge().GetValue() + m.GetCounter().GetValue(), true
		}
	}
	return 0, false
}

// handshakeAsStranger does the client's side of a handshake with crypto/tls alone, and returns the server's refusal.
func handshakeAsStranger(ctx context.Context, raw net.Conn, change func(*tls.Config)) error {
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}}
	change(config)
	c := tls.Client(raw, config)
	if err := c.HandshakeContext(ctx); err != nil {
		return err
	}
	_, err := c.Read(make([]byte, 1)) // in TLS 1.3 the server's refusal comes after the client is done
	return err
}
