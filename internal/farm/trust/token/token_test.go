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

func TestTokensSurviveTheirText(t *testing.T) {
	secret := token.NewSecret()
	for _, want := range []token.Token{
		secret.ServerToken(), secret.NewAgentToken(time.Time{}), secret.NewAgentToken(time.Now()),
	} {
		if got, err := token.Parse(" " + want.Text() + "\r\n"); got != want || err != nil {
			t.Errorf("Parse(text of %v) = %v, %v; want the same token", want, got, err)
		}
		if want.Farm() != secret.ServerToken().Farm() {
			t.Errorf("%v is of farm %s; want that of its secret", want, want.Farm())
		}
	}
}

// A damaged token that parsed would make a member leave its farm.
func TestNoCutOrMistypedTokenParses(t *testing.T) {
	secret := token.NewSecret()
	for _, text := range []string{secret.ServerToken().Text(), secret.NewAgentToken(time.Now()).Text()} {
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

func TestOnlyTheFarmAcceptsItsAgentTokens(t *testing.T) {
	secret := token.NewSecret()
	agent := secret.NewAgentToken(time.Now())
	if !secret.Accepts(agent.ID(), agent.Proof()) {
		t.Error("the farm refuses its own token")
	}
	if token.NewSecret().Accepts(agent.ID(), agent.Proof()) {
		t.Error("another farm accepts the token")
	}
	if withoutExpiry, _, _ := strings.Cut(agent.ID(), "-"); secret.Accepts(withoutExpiry, agent.Proof()) {
		t.Error("the farm accepts a token whose expiry was cut off")
	}
}

func TestOnlyATokenWithAnExpiryExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		secret := token.NewSecret()
		short, endless := secret.NewAgentToken(time.Now().Add(time.Hour)), secret.NewAgentToken(time.Time{})
		if token.Expired(short.ID()) {
			t.Error("a new token has expired")
		}
		time.Sleep(time.Hour + time.Second)
		if !token.Expired(short.ID()) || token.Expired(endless.ID()) {
			t.Errorf("after an hour, expired: %v and %v; want only the first",
				token.Expired(short.ID()), token.Expired(endless.ID()))
		}
	})
}

func TestFormattingHidesSecrets(t *testing.T) {
	secret := token.NewSecret()
	agent := secret.NewAgentToken(time.Time{})
	got := fmt.Sprintf("%v, %+v, %s", secret, secret.ServerToken(), agent)
	if want := "the farm's secret, server token, agent token " + agent.ID(); got != want {
		t.Errorf("formatted: %q; want %q", got, want)
	}
}

// Other results would split a farm in two at an upgrade.
func TestDerivedKeysNeverChange(t *testing.T) {
	server, err := token.Parse("pullonce-server.7ydcdb6ii6cn3vlnnlu6c5axu6ee5cli6wzo56ahudhubldh2fca.7jrdon7r")
	agent, agentErr := token.Parse(
		"pullonce-agent.b3be1ee03df2.euxezng7bk35y6epqbg7237uvhqlzloc.i5z6pegg4e2bqxxtnq4sabxiswfms3lp.qiqgwgar")
	if err != nil || agentErr != nil {
		t.Fatal(err, agentErr)
	}
	if server.Farm() != agent.Farm() || !server.Secret().Accepts(agent.ID(), agent.Proof()) {
		t.Errorf("the farm %s does not accept its agent token", server.Farm())
	}
	if got, want := hex.EncodeToString(server.Secret().GossipKey()),
		"95b98192e6f08dfcf1ce0543707bb4cd717daba324ec67a433c341b909114c0f"; got != want {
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
