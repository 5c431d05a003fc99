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

func TestServersDeriveSameKeysFromToken(t *testing.T) {
	serverToken := token.NewSecret().ServerToken()
	a, b := newHost(t, serverToken), newHost(t, serverToken)
	if !bytes.Equal(a.CAPEM(), b.CAPEM()) || !bytes.Equal(a.GossipKey(), b.GossipKey()) {
		t.Error("servers with the same token have different CAs or gossip keys; want them equal")
	}

	l := connect(t, a, b)
	if l.err != nil || l.caller.ID != a.ID() || !l.caller.Server || l.callee.ID != b.ID() || !l.callee.Server {
		t.Errorf("handshake = %+v; want each server to identify the other", l)
	}

	if l := connect(t, a, newHost(t, token.NewSecret().ServerToken())); l.err == nil {
		t.Error("handshake with a server from another farm succeeded; want an error")
	}
}

func TestStandaloneNodeKeepsIdentityAfterRestart(t *testing.T) {
	h := newHost(t, token.Token{})
	id, farm := h.ID(), h.Farm()

	h.cfg.HasJoin = true // the farm has grown, and all hosts now share a configuration with join addresses
	if h.open(); !h.IsServer() || h.ID() != id || h.Farm() != farm || h.LostCatalog() {
		t.Errorf("after restart: IsServer = %v, ID = %s, Farm = %s; want the same server in farm %s",
			h.IsServer(), h.ID(), h.Farm(), farm)
	}
	if err := h.Joined(); !strings.Contains(fmt.Sprint(err), "waiting for a token") {
		t.Errorf("Joined() with no other members = %v; want a \"waiting for a token\" error", err)
	}

	h.others = []member.Member{{ID: "other"}}
	must(t, h.Joined())
}

func TestJoinWaitsForTokenFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHost(t, token.Token{}, "10.0.0.1:5946")
		if err := h.Joined(); h.IsServer() || !strings.Contains(fmt.Sprint(err), h.cfg.TokenFile) {
			t.Errorf("without a token: Joined() = %v, IsServer() = %v; want an error that mentions %s, and false",
				err, h.IsServer(), h.cfg.TokenFile)
		}

		h.writeToken(token.NewSecret().ServerToken().Text())
		if !h.detectsNewToken() || h.open().Joined() != nil {
			t.Errorf("Joined() after writing the token file = %v; want the token detected and no error", h.Joined())
		}
	})
}

func TestTokenFileInUTF16(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHost(t, token.Token{}, "10.0.0.1:5946")
		characters := strings.Split(token.NewSecret().ServerToken().Text()+"\r\n", "")
		h.writeToken("\xff\xfe" + strings.Join(characters, "\x00") + "\x00")

		if err := h.open().Joined(); err != nil {
			t.Errorf("Joined() = %v; want nil", err)
		}
	})
}

func TestInvalidTokenFileDoesNotChangeFarm(t *testing.T) {
	_, address, secret := newFarm(t)
	for _, tok := range []token.Token{secret.ServerToken(), newAgentToken(secret)} {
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
				if inBubble.detectsNewToken() {
					t.Errorf("node with %v treated token file content %q as a new token; want it ignored", tok, text)
				}
				if tok.IsServer() && len(inBubble.Alarms()) == 0 {
					t.Errorf("running server has no alarms with token file %q; want an alarm", text)
				}
			})

			isCorrupt := text != "" && text != "missing"
			h.cfg.HasJoin = false // with this setting, a new node would bootstrap its own farm
			if h.open(); h.Farm() != tok.Farm() || h.IsServer() || h.LostCatalog() {
				t.Errorf("node with %v, restarted with token file %q: farm = %s, server = %v; want same farm, false",
					tok, text, h.Farm(), h.IsServer())
			}
			waits := strings.Contains(fmt.Sprint(h.Joined()), "its server token is missing")
			if waits != tok.IsServer() {
				t.Errorf("node with %v and token file %q: Joined() = %v; want a missing-token error on servers only",
					tok, text, h.Joined())
			}
			if wantAlarm := isCorrupt || tok.IsServer(); (len(h.Alarms()) > 0) != wantAlarm {
				t.Errorf("node with %v and token file %q has alarms %q; want alarm raised = %v",
					tok, text, h.Alarms(), wantAlarm)
			}
		}

		h.writeToken(tok.Text())
		synctest.Test(t, func(t *testing.T) {
			inBubble := *h
			inBubble.t = t
			if restarts := inBubble.detectsNewToken(); restarts != tok.IsServer() {
				t.Errorf("WatchToken() after restoring the %v = %v; want true on servers only", tok, restarts)
			}
		})

		if h.open(); h.Joined() != nil || h.IsServer() != tok.IsServer() || h.LostCatalog() {
			t.Errorf("after restoring the %v: Joined() = %v, IsServer() = %v; want nil and the original role",
				tok, h.Joined(), h.IsServer())
		}
	}
}

// A server removes its token from identity.json only if the token file also contains it.
func TestIdentityDropsRedundantServerToken(t *testing.T) {
	tok := token.NewSecret().ServerToken()
	h := newHost(t, tok)
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	clean := h.storedIdentity()
	certificate := base64.StdEncoding.EncodeToString(h.Certificate().Raw)
	old := fmt.Sprintf(`{"server_token": %q, "certificate": %q, %s`, tok.Text(), certificate, clean[1:])
	must(t, os.WriteFile(file, []byte(old), 0o600))

	h.writeToken("")
	if h.open(); !h.IsServer() || !strings.Contains(h.storedIdentity(), tok.Text()) {
		t.Error("server lost its role or stored token while the token file was empty; want both kept")
	}

	h.writeToken(tok.Text())
	if h.open(); !h.IsServer() || h.LostCatalog() || h.storedIdentity() != clean {
		t.Errorf("IsServer() = %v, identity.json = %s; want true, %s", h.IsServer(), h.storedIdentity(), clean)
	}
}

func (h *host) storedIdentity() string {
	stored, err := os.ReadFile(filepath.Join(h.cfg.Dir, "trust", "identity.json"))
	must(h.t, err)
	return string(stored)
}

// A node keeps its key within a farm. In another farm, a copy of its old data directory must be useless.
func TestIdentityChangesOnlyWithFarm(t *testing.T) {
	_, address, secret := newFarm(t)
	h := newHost(t, newAgentToken(secret), address)

	for _, step := range []struct {
		tok                      token.Token
		changedFarm, lostCatalog bool
	}{
		{newAgentToken(secret), false, false},
		{secret.ServerToken(), false, false},
		{newAgentToken(secret), false, true},
		{token.NewSecret().ServerToken(), true, true},
		{newAgentToken(secret), true, true},
	} {
		id := h.ID()
		h.writeToken(step.tok.Text())
		h.open()
		if h.Joined() != nil || h.IsServer() != step.tok.IsServer() || h.TokenID() != step.tok.ID() {
			t.Errorf("after switching to the %v: join error = %v, token ID = %q; want nil and the new token",
				step.tok, h.Joined(), h.TokenID())
		}
		if changed := h.ID() != id; changed != step.changedFarm {
			t.Errorf("after switching to the %v: ID changed = %v; want %v", step.tok, changed, step.changedFarm)
		}
		if h.ChangedFarm() != step.changedFarm || h.LostCatalog() != step.lostCatalog {
			t.Errorf("after a token change: ChangedFarm() = %v, LostCatalog() = %v; want the values in %+v",
				h.ChangedFarm(), h.LostCatalog(), step)
		}

		stored := h.storedIdentity()
		secret := step.tok.Proof()
		if step.tok.IsServer() {
			secret = `"certificate"`
		}
		if strings.Contains(stored, "pullonce-") || strings.Contains(stored, secret) {
			t.Errorf("after switching to the %v: identity.json = %s; want no token or server certificate in it",
				step.tok, stored)
		}
	}
}

// The key that a revoked agent generates in another farm must not let it back in.
func TestNewKeyLiftsNoRevocation(t *testing.T) {
	server, address, secret := newFarm(t)
	h := newHost(t, newAgentToken(secret), address)
	revoked := h.ID()
	_, err := server.RevokeNode(t.Context(), revoked)
	must(t, err)

	for _, tok := range []token.Token{token.NewSecret().ServerToken(), newAgentToken(secret)} {
		h.writeToken(tok.Text())
		h.open()
	}
	if err := h.open().Joined(); !strings.Contains(fmt.Sprint(err), revoked+" is revoked") {
		t.Errorf("Joined() after returning to the farm = %v; want an error saying that %s is revoked", err, revoked)
	}

	must(t, os.Remove(filepath.Join(h.cfg.Dir, "trust", "identity.json")))
	if err := h.open().Joined(); err != nil {
		t.Errorf("Joined() after deleting the identity, as the error advises = %v; want nil", err)
	}
}

func TestIdentityChangesWithNodeName(t *testing.T) {
	_, address, secret := newFarm(t)
	for _, h := range []*host{newHost(t, newAgentToken(secret), address), newHost(t, token.Token{})} {
		id, farm := h.ID(), h.Farm()
		h.cfg.Name = "clone"
		if h.open(); h.ID() == id || h.Farm() != farm || h.Joined() != nil || !h.LostCatalog() {
			t.Errorf("clone of %s: ID = %s, Farm = %s, Joined = %v; want a new member of farm %s",
				id, h.ID(), h.Farm(), h.Joined(), farm)
		}
	}
}

// Open must not modify the stored identity. A second p2pd process calls Open before it discovers that the data
// directory is already in use.
func TestOpenDoesNotModifyStoredIdentity(t *testing.T) {
	h := newHost(t, token.Token{})
	id := h.ID()
	second := h.cfg
	second.Name = "other"
	second.Token = token.NewSecret().ServerToken().Text()

	_, err := trust.Open(second, h.deps(), slog.New(slog.DiscardHandler))
	must(t, err)
	if h.open(); h.ID() != id || h.ChangedFarm() {
		t.Errorf("after a second Open with another name and token: ID() = %s, ChangedFarm() = %v; want %s, false",
			h.ID(), h.ChangedFarm(), id)
	}
}

func TestOpenRejectsCorruptIdentity(t *testing.T) {
	h := newHost(t, token.Token{})
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	must(t, os.WriteFile(file, []byte("{"), 0o600))

	_, err := trust.Open(h.cfg, h.deps(), slog.New(slog.DiscardHandler))
	if !errors.Is(err, trust.ErrSetup) || !strings.Contains(err.Error(), file) {
		t.Errorf("Open() with a corrupt identity file = %v; want ErrSetup mentioning %s", err, file)
	}
}

// Open must detect a corrupt gossip key. Otherwise the agent would start but never find its farm (P18).
func TestOpenRejectsCorruptGossipKey(t *testing.T) {
	_, address, secret := newFarm(t)
	h := newHost(t, newAgentToken(secret), address)

	wrong := bytes.Clone(h.GossipKey())
	wrong[0] ^= 1
	encode := base64.StdEncoding.EncodeToString
	damaged := strings.Replace(h.storedIdentity(), encode(h.GossipKey()), encode(wrong), 1)
	file := filepath.Join(h.cfg.Dir, "trust", "identity.json")
	must(t, os.WriteFile(file, []byte(damaged), 0o600))

	_, err := trust.Open(h.cfg, h.deps(), slog.New(slog.DiscardHandler))
	if !errors.Is(err, trust.ErrSetup) || !strings.Contains(err.Error(), file) {
		t.Errorf("Open() with a corrupt gossip key = %v; want ErrSetup mentioning %s", err, file)
	}
}
