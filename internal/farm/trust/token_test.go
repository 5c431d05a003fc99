package trust

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

func TestParseTokenReadsText(t *testing.T) {
	token := newToken(anchor{pki.Fingerprint{1, 2, 3}, 7})
	text := token.Text()
	if got, err := ParseToken(" " + text + "\n"); err != nil || got != token {
		t.Errorf("ParseToken(%q) = %v, %v; want %v", text, got, err, token)
	}
	if len(text) != 113 || strings.ContainsAny(text, " +/=") {
		t.Errorf("Text() = %q, %d characters; want 113 that need no quotes in a shell", text, len(text))
	}
	if token.Fingerprint() != (pki.Fingerprint{1, 2, 3}) || len(token.ID()) != 16 {
		t.Errorf("Fingerprint() = %s, ID() = %q", token.Fingerprint(), token.ID())
	}
}

func TestParseTokenRefusesOtherText(t *testing.T) {
	text := newToken(anchor{}).Text()
	secondVersion := "p2p1.Ag" + text[len("p2p1.Ag"):]
	for _, bad := range []string{
		"", "p2p1.", text[:len(text)-1], text + "A", "p2p2." + text[5:], strings.ToUpper(text), secondVersion,
		text[:50] + "\n" + text[50:], text[:20] + "!" + text[21:], text[:len(text)-4] + "AAAA",
	} {
		if token, err := ParseToken(bad); err == nil {
			t.Errorf("ParseToken(%q) = %v; want an error", bad, token)
		} else if len(bad) > 20 && strings.Contains(err.Error(), bad[10:20]) {
			t.Errorf("ParseToken(%q) shows the text: %v", bad, err)
		}
	}
}

func TestSecretsAreNotPrinted(t *testing.T) {
	token, key := newToken(anchor{}), pki.NewSealKey()
	var log bytes.Buffer
	for _, handler := range []slog.Handler{slog.NewTextHandler(&log, nil), slog.NewJSONHandler(&log, nil)} {
		slog.New(handler).Info("x", "token", token, "pointer", &token, "key", key, "list", []any{token, key})
	}
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%X", "%d", "%b", "%o", "%T"} {
		fmt.Fprintf(&log, verb+verb+verb+verb, token, &token, key, []any{token, struct{ A pki.SealKey }{key}})
	}
	raw, err := json.Marshal(map[string]any{"token": token, "pointer": &token})
	if err != nil {
		t.Fatal(err)
	}
	log.Write(raw)
	decimal := strings.Trim(fmt.Sprint(token.secret[:4]), "[]")
	for _, secret := range []string{
		token.Text()[20:40], hex.EncodeToString(token.secret[:4]), strings.ToUpper(hex.EncodeToString(token.secret[:4])), decimal,
		strings.ReplaceAll(decimal, " ", ","), hex.EncodeToString(key[:4]), strings.Trim(fmt.Sprint(key[:4]), "[]"),
	} {
		if strings.Contains(log.String(), secret) {
			t.Errorf("%q was printed: %s", secret, &log)
		}
	}
	if !strings.Contains(log.String(), token.ID()) {
		t.Error("a token is printed without its id")
	}
}

func TestAMACNeedsTheSecretAndTheRequest(t *testing.T) {
	a, b := newToken(anchor{}), newToken(anchor{})
	proof, request := a.proof(), []byte("request")
	if !bytes.Equal(a.mac(request), tokenMAC(proof[:], request)) {
		t.Error("the farm computes another MAC than the node")
	}
	for name, other := range map[string][]byte{"another token": b.mac(request), "another request": a.mac([]byte("requess"))} {
		if bytes.Equal(a.mac(request), other) {
			t.Errorf("the MAC of %s is the same", name)
		}
	}
}

// FuzzParseToken checks that a text that is accepted is exactly what Text returns.
func FuzzParseToken(f *testing.F) {
	f.Add(newToken(anchor{}).Text())
	f.Add(Token{}.Text())
	f.Add("p2p1.")
	f.Fuzz(func(t *testing.T, text string) {
		token, err := ParseToken(text)
		if err != nil {
			return
		}
		if got := token.Text(); got != strings.TrimSpace(text) {
			t.Errorf("ParseToken(%q).Text() = %q; want the same", text, got)
		}
		if again, err := ParseToken(token.Text()); err != nil || again != token {
			t.Errorf("ParseToken(%q) = %v, %v; want %v", token.Text(), again, err, token)
		}
	})
}
