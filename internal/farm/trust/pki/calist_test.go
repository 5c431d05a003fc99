package pki_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// newRoot returns the root key of a new farm and a signed list of CAs.
func newRoot(t testing.TB, cas ...[]byte) (pki.RootKey, pki.CAList) {
	t.Helper()
	key, certificate, err := pki.NewRoot(farmName)
	if err != nil {
		t.Fatal(err)
	}
	l, err := key.Sign(pki.CAList{Root: certificate, Number: 3, CAs: cas})
	if err != nil {
		t.Fatal(err)
	}
	return key, l
}

func TestOnlyTheRootKeyDecidesWhichCAsAreValid(t *testing.T) {
	ca, attacker := newCA(t).Certificate(), newCA(t).Certificate()
	key, l := newRoot(t, ca)
	if err := l.Verify(l.Farm()); err != nil {
		t.Fatalf("Verify() = %v", err)
	}
	attackersKey, attackers := newRoot(t, ca, attacker)
	for name, change := range map[string]func(*pki.CAList){
		"one more CA":             func(l *pki.CAList) { l.CAs = [][]byte{ca, attacker} },
		"another CA":              func(l *pki.CAList) { l.CAs = [][]byte{attacker} },
		"no CA":                   func(l *pki.CAList) { l.CAs = nil },
		"a CA cut in two":         func(l *pki.CAList) { l.CAs = [][]byte{ca[:100], ca[100:]} },
		"another number":          func(l *pki.CAList) { l.Number++ },
		"no signature":            func(l *pki.CAList) { l.Signature = nil },
		"an attacker's signature": func(l *pki.CAList) { l.Signature = attackers.Signature },
		"an attacker's root":      func(l *pki.CAList) { *l = attackers },
		"junk as root":            func(l *pki.CAList) { l.Root = []byte("junk") },
		"no root":                 func(l *pki.CAList) { l.Root = nil },
	} {
		changed := l.Clone()
		change(&changed)
		if err := changed.Verify(l.Farm()); !errors.Is(err, pki.ErrNotSigned) {
			t.Errorf("Verify() with %s = %v; want %v", name, err, pki.ErrNotSigned)
		}
	}
	if _, err := attackersKey.Sign(l); err == nil {
		t.Error("Sign() with another farm's root key = nil; want an error")
	}
	text, err := key.Text()
	if err != nil {
		t.Fatal(err)
	}
	again, err := pki.ParseRootKey(text)
	if err != nil {
		t.Fatal(err)
	}
	if l, err = again.Sign(l); err != nil || l.Verify(l.Farm()) != nil {
		t.Errorf("Sign() with the key from its file = %v; want a valid list", err)
	}
}

func TestOnlyTheNodeItselfReadsWhatIsSealedForIt(t *testing.T) {
	key, err := pki.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	other, err := pki.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	plain := []byte("gossip key")
	sealed, err := pki.SealFor(key.Public(), "state", plain)
	if err != nil || bytes.Contains(sealed, plain) {
		t.Fatalf("SealFor() = %q, %v", sealed, err)
	}
	if got, err := pki.OpenFor(key, "state", sealed); err != nil || !bytes.Equal(got, plain) {
		t.Errorf("OpenFor() = %q, %v; want %q", got, err, plain)
	}
	if _, err := pki.OpenFor(other, "state", sealed); !errors.Is(err, pki.ErrSealed) {
		t.Errorf("OpenFor() with another key = %v; want %v", err, pki.ErrSealed)
	}
	if _, err := pki.OpenFor(key, "seal key", sealed); !errors.Is(err, pki.ErrSealed) {
		t.Errorf("OpenFor() for another purpose = %v; want %v", err, pki.ErrSealed)
	}
	if _, err := pki.OpenFor(key, "state", sealed[:10]); !errors.Is(err, pki.ErrSealed) {
		t.Errorf("OpenFor() of a part = %v; want %v", err, pki.ErrSealed)
	}
}
