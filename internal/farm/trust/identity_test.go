package trust_test

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

func TestServersAgreeWithoutTalking(t *testing.T) {
	serverToken := token.NewSecret().ServerToken()
	a, b := newHost(t, serverToken), newHost(t, serverToken)
	if !bytes.Equal(a.CAPEM(), b.CAPEM()) || !bytes.Equal(a.GossipKey(), b.GossipKey()) {
		t.Error("two servers with one token differ in their CA or gossip key")
	}
	if l := connect(t, a, b); l.err != nil ||
		l.seenCaller.ID != a.ID() || !l.seenCaller.Server || l.seenHost.ID != b.ID() {
		t.Errorf("handshake = %+v; want that both see the other server", l)
	}
	if l := connect(t, a, newHost(t, token.NewSecret().ServerToken())); l.err == nil {
		t.Error("a server of another farm was accepted")
	}
}

func TestANodeWithoutTokenAndJoinKeepsItsOwnFarm(t *testing.T) {
	h := newHost(t, token.Token{})
	id, farm := h.ID(), h.Farm()
	h.cfg.HasJoin = true // others have joined it, and now all hosts get the same configuration
	if h.open(); !h.IsServer() || h.ID() != id || h.Farm() != farm || h.LostCatalog() {
		t.Errorf("after a restart: server %v, id %s, farm %s; want the same server of %s",
			h.IsServer(), h.ID(), h.Farm(), farm)
	}
	if err := h.Joined(); !strings.Contains(fmt.Sprint(err), "waiting for a token") {
		t.Errorf("Joined() while it is alone = %v; want that it waits for a token", err)
	}
	h.others = []member.Member{{ID: "other"}}
	must(t, h.Joined())
}

func TestANodeWithJoinWaitsForItsToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHost(t, token.Token{}, "10.0.0.1:5946")
		if err := h.Joined(); h.IsServer() || !strings.Contains(fmt.Sprint(err), h.cfg.TokenFile) {
			t.Errorf("Joined() = %v, server %v; want that it waits for %s", err, h.IsServer(), h.cfg.TokenFile)
		}
		h.writeToken(token.NewSecret().ServerToken().Text())
		if !h.noticesNewToken() || h.open().Joined() != nil {
			t.Errorf("the token has no effect: %v", h.Joined())
		}
	})
}

func TestADamagedTokenFileCostsNoMemberItsFarm(t *testing.T) {
	_, address, secret := newFarm(t)
	for _, tok := range []token.Token{secret.ServerToken(), endless(secret)} {
		h := newHost(t, tok, address)
		h.join = nil // all servers are down
		foreign := token.NewSecret().ServerToken().Text()
		for _, text := range []string{"", foreign[:len(foreign)-1], "garbled", "missing"} {
			if h.writeToken(text); text == "missing" {
				must(t, os.Remove(h.cfg.TokenFile))
			}
			synctest.Test(t, func(t *testing.T) {
				inBubble := *h
				inBubble.t = t
				if inBubble.noticesNewToken() {
					t.Errorf("%v: the file %q makes it restart", tok, text)
				}
				if tok.IsServer() && len(inBubble.Alarms()) == 0 {
					t.Errorf("a running server has no alarm about the file %q", text)
				}
			})
			isDamaged := text != "" && text != "missing"
			h.cfg.HasJoin = false // which lets a new node make a farm of its own
			if h.open(); h.Farm() != tok.Farm() || h.IsServer() || h.LostCatalog() {
				t.Errorf("%v, file %q: farm %s, server %v; want the same, false", tok, text, h.Farm(), h.IsServer())
			}
			if waits := strings.Contains(fmt.Sprint(h.Joined()),
				"its server token is missing"); waits != tok.IsServer() {
				t.Errorf("%v: Joined() with the file %q = %v; want that only a server waits", tok, text, h.Joined())
			}
			if wantAlarm := isDamaged || tok.IsServer(); (len(h.Alarms()) > 0) != wantAlarm {
				t.Errorf("%v: alarms with the file %q = %q; want one: %v", tok, text, h.Alarms(), wantAlarm)
			}
		}
		h.writeToken(tok.Text())
		synctest.Test(t, func(t *testing.T) {
			inBubble := *h
			inBubble.t = t
			if restarts := inBubble.noticesNewToken(); restarts != tok.IsServer() {
				t.Errorf("%v: restarts when its token returns = %v; want that only a server does", tok, restarts)
			}
		})
		if h.open(); h.Joined() != nil || h.IsServer() != tok.IsServer() || h.LostCatalog() {
			t.Errorf("%v: with its token again: %v, server %v; want what it was", tok, h.Joined(), h.IsServer())
		}
	}
}

func TestAStoredServerTokenIsDeletedOnceTheNodeHasAnotherCopy(t *testing.T) {
	tok := token.NewSecret().ServerToken()
	h := newHost(t, tok)
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	clean := h.storedIdentity()
	certificate := base64.StdEncoding.EncodeToString(h.Certificate().Raw)
	old := fmt.Sprintf(`{"server_token": %q, "certificate": %q, %s`, tok.Text(), certificate, clean[1:])
	must(t, os.WriteFile(file, []byte(old), 0o600))

	h.writeToken("")
	if h.open(); !h.IsServer() || !strings.Contains(h.storedIdentity(), tok.Text()) {
		t.Error("a server has deleted the only copy of its token")
	}
	h.writeToken(tok.Text())
	if h.open(); !h.IsServer() || h.LostCatalog() || h.storedIdentity() != clean {
		t.Errorf("server %v, stored %s; want the same server with %s", h.IsServer(), h.storedIdentity(), clean)
	}
}

func (h *host) storedIdentity() string {
	stored, err := os.ReadFile(filepath.Join(h.cfg.Dir, "trust", "identity.json"))
	must(h.t, err)
	return string(stored)
}

func TestAnotherTokenKeepsTheID(t *testing.T) {
	_, address, secret := newFarm(t)
	h := newHost(t, endless(secret), address)
	id := h.ID()
	for _, step := range []struct {
		tok                      token.Token
		changedFarm, lostCatalog bool
	}{
		{endless(secret), false, false},
		{secret.ServerToken(), false, false},
		{endless(secret), false, true},
		{token.NewSecret().ServerToken(), true, true},
		{endless(secret), true, true},
	} {
		h.writeToken(step.tok.Text())
		h.open()
		if h.ID() != id || h.Joined() != nil || h.IsServer() != step.tok.IsServer() || h.TokenID() != step.tok.ID() {
			t.Errorf("with %v: id %s, %v, token %q; want a member with id %s",
				step.tok, h.ID(), h.Joined(), h.TokenID(), id)
		}
		if h.ChangedFarm() != step.changedFarm || h.LostCatalog() != step.lostCatalog {
			t.Errorf("ChangedFarm, LostCatalog = %v, %v; want %+v", h.ChangedFarm(), h.LostCatalog(), step)
		}
		stored, secret := h.storedIdentity(), step.tok.Proof()
		if step.tok.IsServer() {
			secret = `"certificate"`
		}
		if strings.Contains(stored, "pullonce-") || strings.Contains(stored, secret) {
			t.Errorf("with %v, the data directory has a token or a server's certificate: %s", step.tok, stored)
		}
	}
}

func TestAnotherNameMakesANewIdentity(t *testing.T) {
	_, address, secret := newFarm(t)
	for _, h := range []*host{newHost(t, endless(secret), address), newHost(t, token.Token{})} {
		id, farm := h.ID(), h.Farm()
		h.cfg.Name = "clone"
		if h.open(); h.ID() == id || h.Farm() != farm || h.Joined() != nil || !h.LostCatalog() {
			t.Errorf("clone of %s: id %s, farm %s, %v; want a new member of %s", id, h.ID(), h.Farm(), h.Joined(), farm)
		}
	}
}

// A second p2pd on the same directory learns only after Open that it must not run.
func TestOpenWritesNothing(t *testing.T) {
	h := newHost(t, token.Token{})
	id, second := h.ID(), h.cfg
	second.Name, second.Token = "other", token.NewSecret().ServerToken().Text()
	_, err := trust.Open(second, h.parts(), slog.New(slog.DiscardHandler))
	must(t, err)
	if h.open(); h.ID() != id || h.ChangedFarm() {
		t.Errorf("id = %s, ChangedFarm = %v; want %s in the same farm", h.ID(), h.ChangedFarm(), id)
	}
}

func TestADamagedIdentityIsNotReplacedSilently(t *testing.T) {
	h := newHost(t, token.Token{})
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	must(t, os.WriteFile(file, []byte("{"), 0o600))
	_, err := trust.Open(h.cfg, h.parts(), slog.New(slog.DiscardHandler))
	if !errors.Is(err, trust.ErrSetup) || !strings.Contains(err.Error(), file) {
		t.Errorf("Open() = %v; want an error that names %s", err, file)
	}
}

// With a wrong key the agent would start, but never find its farm (P18).
func TestAnAgentNoticesADamagedGossipKey(t *testing.T) {
	_, address, secret := newFarm(t)
	h := newHost(t, endless(secret), address)
	wrong := bytes.Clone(h.GossipKey())
	wrong[0] ^= 1
	encode := base64.StdEncoding.EncodeToString
	damaged := strings.Replace(h.storedIdentity(), encode(h.GossipKey()), encode(wrong), 1)
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	must(t, os.WriteFile(file, []byte(damaged), 0o600))
	_, err := trust.Open(h.cfg, h.parts(), slog.New(slog.DiscardHandler))
	if !errors.Is(err, trust.ErrSetup) || !strings.Contains(err.Error(), file) {
		t.Errorf("Open() = %v; want an error that names %s", err, file)
	}
}
