package trust_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// switchTo restarts h with the given token, and checks that it stays in its farm.
func (h *host) switchTo(tok token.Token) *host {
	h.t.Helper()
	id, origin := h.ID(), h.Origin()
	h.writeToken(tok.Text())
	if h.open(); h.ID() != id || h.Origin() != origin || h.LostCatalog() || h.Joined() != nil {
		h.t.Fatalf("with the %v: ID = %s, Origin = %s, LostCatalog = %v, Joined = %v; want %s, %s, false, nil",
			tok, h.ID(), h.Origin(), h.LostCatalog(), h.Joined(), id, origin)
	}
	return h
}

func (h *host) finish() {
	h.t.Helper()
	_, err := h.FinishRotation(h.t.Context(), nil)
	must(h.t, err)
}

// A node that has never rotated stores only the fields that earlier releases know, so its data needs no conversion.
func TestIdentityFormatIsUnchangedBeforeRotation(t *testing.T) {
	_, address, secret := newFarm(t)
	var stored map[string]any
	must(t, json.Unmarshal([]byte(newHost(t, newAgentToken(secret), address).storedIdentity()), &stored))

	want := []string{"ca", "certificate", "farm", "gossip_key", "gossip_key_crc", "id", "key", "name", "server"}
	if got := slices.Sorted(maps.Keys(stored)); !slices.Equal(got, want) {
		t.Errorf("fields of identity.json = %v; want %v", got, want)
	}
}

func TestRotationRetiresTokens(t *testing.T) {
	old := token.NewSecret()
	next := old.Next()
	h := newHost(t, old.ServerToken())
	if role, err := trust.StoredRole(h.cfg.Dir, next.ServerToken()); err != nil || !role.SameFarm {
		t.Errorf("StoredRole(successor token) = %+v, %v; want the same farm", role, err)
	}
	h.switchTo(next.ServerToken()).finish()

	if _, err := trust.StoredRole(h.cfg.Dir, old.ServerToken()); !errors.Is(err, trust.ErrRetiredToken) {
		t.Errorf("StoredRole(retired token) = %v; want ErrRetiredToken", err)
	}

	literal := h.cfg
	literal.Token = newAgentToken(old).Text()
	if _, err := trust.Open(literal, h.deps(), slog.New(slog.DiscardHandler)); !errors.Is(err, trust.ErrRetiredToken) {
		t.Errorf("Open() with a retired token in trust.token = %v; want ErrRetiredToken", err)
	}

	h.writeToken(old.ServerToken().Text())
	if err := h.open().Joined(); !errors.Is(err, trust.ErrRetiredToken) || h.LostCatalog() {
		t.Errorf("with a retired token in the file: Joined() = %v, LostCatalog() = %v; want ErrRetiredToken, false",
			err, h.LostCatalog())
	}

	if _, isOpen := h.switchTo(next.ServerToken()).Rotation(); isOpen {
		t.Error("the rotation is open again after a restart; want it finished")
	}
}

// A revocation survives the rotation even if the finishing server has not received it (P12).
func TestRotationLiftsNoRevocation(t *testing.T) {
	old := token.NewSecret()
	next := old.Next()
	finisher := newHost(t, old.ServerToken()).switchTo(next.ServerToken())
	other := newHost(t, old.ServerToken()).switchTo(next.ServerToken())
	address := other.serve()
	agent, revoked := newHost(t, newAgentToken(next), address), newHost(t, newAgentToken(next), address)

	_, err := other.RevokeNode(t.Context(), revoked.ID())
	must(t, err)
	must(t, agent.MergeRevocations(other.Revocations()))
	finisher.finish()
	for _, h := range []*host{other, agent} {
		must(t, h.MergeRevocations(finisher.Revocations()))
		if _, isOpen := h.Rotation(); isOpen || connect(t, revoked, h).err == nil {
			t.Errorf("server = %v: rotation open = %v, or the revoked agent connected; want neither",
				h.IsServer(), isOpen)
		}
	}

	must(t, finisher.MergeRevocations(other.Revocations()))
	if nodes, tokens := finisher.open().Revoked(); !slices.Equal(nodes, []string{revoked.ID()}) || len(tokens) > 0 {
		t.Errorf("Revoked() on the finishing server = %v, %v; want only %s", nodes, tokens, revoked.ID())
	}
}

// An agent that switched before the servers gets its new certificate before it connects to one. Otherwise, the end of
// the rotation would close the connection.
func TestRotationKeepsConnectionsOfEarlyAgent(t *testing.T) {
	server, address, old := newFarm(t)
	next := old.Next()
	early := newHost(t, newAgentToken(old), address).switchTo(newAgentToken(next))
	unswitched := newHost(t, newAgentToken(old), address)

	early.join = []string{server.switchTo(next.ServerToken()).serve()}
	kept, closed := connect(t, early, server), connect(t, unswitched, server)
	must(t, errors.Join(kept.err, closed.err))
	server.finish()

	if _, err := kept.server.Write([]byte{0}); err != nil {
		t.Errorf("Write() to the switched agent after the rotation = %v; want nil", err)
	}
	if _, err := closed.server.Write([]byte{0}); err == nil {
		t.Error("Write() to the unswitched agent after the rotation succeeded; want an error")
	}
}

// A server with the old token must never receive a successor token, because an attacker may control it (P12).
func TestSuccessorTokenIsNotSentToOldServer(t *testing.T) {
	server, address, old := newFarm(t)
	agent := newHost(t, newAgentToken(old.Next()), address)

	if err := agent.Joined(); !strings.Contains(fmt.Sprint(err), "does not have the new server token yet") {
		t.Errorf("Joined() = %v; want an error saying that the server has not switched", err)
	}
	if connect(t, agent, server).err == nil {
		t.Error("a new agent connected under the previous CA before any server had switched; want an error")
	}
}

func TestFinishRotationReportsDiskError(t *testing.T) {
	old := token.NewSecret()
	h := newHost(t, old.ServerToken()).switchTo(old.Next().ServerToken())
	must(t, os.Mkdir(filepath.Join(h.cfg.Dir, "trust", "revocations"), 0o700))

	if _, err := h.FinishRotation(t.Context(), nil); !strings.Contains(fmt.Sprint(err), "may reopen") {
		t.Errorf("FinishRotation() without a writable revocation list = %v; want an error", err)
	}
}

// An agent that obtains its new certificate after the rotation has finished must store the new CA before the list that
// this CA signs. Otherwise, a power cut leaves it trusting the previous CA with no revocation that it can verify (P12).
func TestRotationStoresNewCABeforeItsList(t *testing.T) {
	server, address, old := newFarm(t)
	next := old.Next()
	agent, revoked := newHost(t, newAgentToken(old), address), newHost(t, newAgentToken(old), address)
	_, err := server.RevokeNode(t.Context(), revoked.ID())
	must(t, err)
	must(t, agent.MergeRevocations(server.Revocations()))
	agent.switchTo(newAgentToken(next))
	server.switchTo(next.ServerToken()).finish()

	// Stop the agent's writes at the list, and then complete that write, as if the power had failed right after it.
	list := filepath.Join(agent.cfg.Dir, "trust", "revocations")
	must(t, errors.Join(os.Remove(list), os.Mkdir(list, 0o700)))
	agent.join = []string{server.serve()}
	agent.Enroll(t.Context())
	must(t, errors.Join(os.Remove(list), os.WriteFile(list, agent.Revocations(), 0o600)))

	agent.join = nil
	if _, isOpen := agent.open().Rotation(); isOpen || connect(t, revoked, agent).err == nil {
		t.Errorf("after the power cut: rotation open = %v, or the revoked agent connected; want neither", isOpen)
	}
}

// A token for the next rotation proves that the open one has finished, even if the host missed the finishing entry.
func TestNextRotationRetiresTokensOfMissedFinish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := token.NewSecret()
		second := first.Next()
		h := newHost(t, first.ServerToken()).switchTo(second.ServerToken()).switchTo(second.Next().ServerToken())

		if _, err := trust.StoredRole(h.cfg.Dir, first.ServerToken()); !errors.Is(err, trust.ErrRetiredToken) {
			t.Errorf("StoredRole(first token) = %v; want ErrRetiredToken", err)
		}
		h.writeToken(first.ServerToken().Text())
		if h.detectsNewToken() {
			t.Error("WatchToken() with the first token in the file = true; want it ignored")
		}

		h.switchTo(second.ServerToken()) // the second rotation can still be aborted
		if _, isOpen := h.Rotation(); isOpen {
			t.Error("a rotation is open after the abort; want none")
		}
	})
}

// A host that misses a finish has a list from a CA that it no longer knows. It must enforce the list until it has
// exchanged revocations with a member.
func TestMissedFinishLiftsNoRevocation(t *testing.T) {
	first := token.NewSecret()
	second := first.Next()
	server := newHost(t, first.ServerToken()).switchTo(second.ServerToken())
	address := server.serve()
	agent, revoked := newHost(t, newAgentToken(second), address), newHost(t, newAgentToken(second), address)
	_, err := server.RevokeNode(t.Context(), revoked.ID())
	must(t, err)
	must(t, agent.MergeRevocations(server.Revocations()))

	finisher := newHost(t, first.ServerToken()).switchTo(second.ServerToken())
	finisher.finish()
	must(t, revoked.MergeRevocations(finisher.Revocations()))

	third := second.Next()
	agent.join = nil
	for _, h := range []*host{server.switchTo(third.ServerToken()), agent.switchTo(newAgentToken(third))} {
		if err := connect(t, revoked, h).err; !strings.Contains(fmt.Sprint(err), "is revoked") {
			t.Errorf("server = %v: connect(revoked agent) = %v; want it rejected as revoked", h.IsServer(), err)
		}
	}
}
