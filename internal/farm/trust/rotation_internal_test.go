package trust

import (
	"crypto/x509"
	"log/slog"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// rotatingServer returns a server that has had the token of each secret in turn.
func rotatingServer(t *testing.T, secrets ...token.Secret) (server *Trust) {
	t.Helper()
	dir := t.TempDir()
	for _, s := range secrets {
		var err error
		server, err = Open(Config{Dir: dir, Name: "server", Token: s.ServerToken().Text()},
			Deps{Changed: func() {}}, slog.New(slog.DiscardHandler))
		if err != nil || server.Save() != nil {
			t.Fatalf("cannot open the server: %v", err)
		}
	}
	return server
}

// The previous CA cannot finish a rotation. Once the new CA has, a second certificate counts only for the key and role
// of the first (P12).
func TestRotationFinishesOnlyWithNewCA(t *testing.T) {
	old := token.NewSecret()
	server := rotatingServer(t, old, old.Next())
	previous := server.rotation.previous.Load().issuer

	key, _ := newKey()
	otherKey, _ := newKey()
	leaf := func(i *issuer, key any, role string) *x509.Certificate {
		der, _ := i.issueNode(key, role, "")
		c, _ := x509.ParseCertificate(der)
		return c
	}
	oldLeaf := leaf(previous, &key.PublicKey, roleServer)
	chains := map[string][]*x509.Certificate{
		"both CAs":     {oldLeaf, leaf(server.issuer, &key.PublicKey, roleServer)},
		"old CA":       {oldLeaf},
		"another key":  {oldLeaf, leaf(server.issuer, &otherKey.PublicKey, roleServer)},
		"another role": {oldLeaf, leaf(server.issuer, &key.PublicKey, roleAgent)},
	}

	for _, signer := range []*issuer{previous, server.issuer} {
		list, _ := signer.sign(finishingEntry(server.Farm()))
		if err := server.merge(list); err != nil {
			t.Fatal(err)
		}
		for name, chain := range chains {
			want := signer == previous || name == "both CAs"
			if _, err := server.verify(chain); (err == nil) != want {
				t.Errorf("verify(%s) = %v, finished: %v; want accepted: %v", name, err, signer != previous, want)
			}
		}
	}
}

func TestRotationIsClosedOnNewServer(t *testing.T) {
	if rotatingServer(t, token.NewSecret().Next()).rotation.previous.Load() != nil {
		t.Error("a server with an empty data directory trusts the previous CA")
	}
}
