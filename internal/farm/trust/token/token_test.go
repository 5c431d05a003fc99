package token_test

import (
	"encoding/hex"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

func TestParseRoundTrip(t *testing.T) {
	secret := token.NewSecret()
	for _, want := range []token.Token{
		secret.ServerToken(), secret.NewAgentToken(time.Time{}), secret.NewAgentToken(time.Now()),
	} {
		if got, err := token.Parse(" " + want.Text() + "\r\n"); got != want || err != nil {
			t.Errorf("Parse(text of %v) = %v, %v; want the same token", want, got, err)
		}
		if want.Farm() != secret.ServerToken().Farm() {
			t.Errorf("the %v belongs to farm %s; want the same farm as the server token", want, want.Farm())
		}
	}
}

func TestSuccessorTokensIdentifyPredecessor(t *testing.T) {
	first := token.NewSecret()
	second := first.Next()
	third := second.Next()
	for _, want := range []token.Token{third.ServerToken(), third.NewAgentToken(time.Now())} {
		got, err := token.Parse(want.Text())
		if got != want || err != nil || got.Previous() != second.ServerToken().Farm() {
			t.Errorf("Parse(text of %v) has predecessor %s and error %v; want the second CA", want, got.Previous(), err)
		}
	}

	if agent := second.NewAgentToken(time.Time{}); first.Accepts(agent.ID(), agent.Proof()) {
		t.Error("Accepts(successor's agent token) = true; want false")
	}
}

// If Parse accepted a corrupt token, a member could mistake it for a new token and leave its farm.
func TestParseRejectsTruncatedOrMistypedToken(t *testing.T) {
	secret := token.NewSecret()
	next := secret.Next()
	for _, text := range []string{
		secret.ServerToken().Text(), secret.NewAgentToken(time.Now()).Text(),
		next.ServerToken().Text(), next.NewAgentToken(time.Now()).Text(),
	} {
		for i := range len(text) {
			other := "b"
			if text[i] == 'b' {
				other = "c"
			}
			for _, damaged := range []string{text[:i], text[:i] + other + text[i+1:], text[:i] + text[i+1:]} {
				if got, err := token.Parse(damaged); err == nil {
					t.Errorf("Parse(%q) = %v; want an error", damaged, got)
				}
			}
		}
	}
}

func TestSecretAcceptsOnlyOwnAgentTokens(t *testing.T) {
	secret := token.NewSecret()
	agent := secret.NewAgentToken(time.Now())
	if !secret.Accepts(agent.ID(), agent.Proof()) {
		t.Error("Accepts(own agent token) = false; want true")
	}
	if token.NewSecret().Accepts(agent.ID(), agent.Proof()) {
		t.Error("Accepts(token from another farm) = true; want false")
	}
	if withoutExpiry, _, _ := strings.Cut(agent.ID(), "-"); secret.Accepts(withoutExpiry, agent.Proof()) {
		t.Error("Accepts(token with its expiry removed) = true; want false")
	}
}

func TestAgentTokenExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		secret := token.NewSecret()
		expiring, permanent := secret.NewAgentToken(time.Now().Add(time.Hour)), secret.NewAgentToken(time.Time{})
		if token.Expired(expiring.ID()) {
			t.Error("Expired(new token) = true; want false")
		}

		time.Sleep(time.Hour + time.Second)
		if !token.Expired(expiring.ID()) || token.Expired(permanent.ID()) {
			t.Errorf("after an hour: Expired(one-hour token) = %v, Expired(permanent token) = %v; want true, false",
				token.Expired(expiring.ID()), token.Expired(permanent.ID()))
		}
	})
}

func TestFormattingHidesSecrets(t *testing.T) {
	secret := token.NewSecret()
	agent := secret.NewAgentToken(time.Time{})
	got := fmt.Sprintf("%v, %+v, %s", secret, secret.ServerToken(), agent)
	if want := "the farm's secret, server token, agent token " + agent.ID(); got != want {
		t.Errorf("formatted secret and tokens = %q; want %q", got, want)
	}
}

// Key derivation must stay the same across releases. Otherwise an upgrade would split a farm in two.
func TestDerivedKeysNeverChange(t *testing.T) {
	server, err := token.Parse("pullonce-server.7ydcdb6ii6cn3vlnnlu6c5axu6ee5cli6wzo56ahudhubldh2fca.7jrdon7r")
	agent, agentErr := token.Parse(
		"pullonce-agent.b3be1ee03df2.euxezng7bk35y6epqbg7237uvhqlzloc.i5z6pegg4e2bqxxtnq4sabxiswfms3lp.qiqgwgar")
	if err != nil || agentErr != nil {
		t.Fatal(err, agentErr)
	}

	if server.Farm() != agent.Farm() || !server.Secret().Accepts(agent.ID(), agent.Proof()) {
		t.Errorf("farm %s rejected its own agent token; want it accepted", server.Farm())
	}

	got := hex.EncodeToString(server.Secret().GossipKey())
	want := "95b98192e6f08dfcf1ce0543707bb4cd717daba324ec67a433c341b909114c0f"
	if got != want {
		t.Errorf("gossip key = %s; want %s", got, want)
	}
}

func FuzzParse(f *testing.F) {
	secret := token.NewSecret()
	f.Add(secret.ServerToken().Text())
	f.Add(secret.NewAgentToken(time.Now()).Text())
	f.Add("pullonce-agent....")
	f.Fuzz(func(t *testing.T, text string) {
		got, err := token.Parse(text)
		if err == nil && (got.IsZero() || got.Text() != strings.TrimSpace(text)) {
			t.Errorf("Parse(%q) = %q; want the same text", text, got.Text())
		}
	})
}
