//go:build system

package fleet

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/systemtest"
)

// compromise simulates a break-in: it kills h and returns an attacker that has stolen h's certificate. It checks that
// another host still accepts the certificate.
func (f *fleet) compromise(h *host) *attacker.Attacker {
	f.t.Helper()
	f.kill(h)
	intruder, err := attacker.Steal(h.dir+"/data", h.dir+"/token")
	f.must(err)
	if len(f.reachableRPCs(intruder, f.hosts[0])) == 0 {
		f.t.Fatal("no RPC with the stolen certificate got a response before revocation; want at least 1 response")
	}
	return intruder
}

// reachableRPCs returns the peer RPCs for which h sends the attacker any response, including an error.
func (f *fleet) reachableRPCs(intruder *attacker.Attacker, h *host) []string {
	f.t.Helper()
	target, err := intruder.Dial(h.ip + ":5947")
	f.must(err)
	defer target.Close()
	return slices.Sorted(maps.Keys(target.ProbeAll(interrupted)))
}

// checkLockedOut checks that every host accepts TCP connections on its peer port but does not respond to the attacker's
// RPCs. The TCP check distinguishes a host that rejects the attacker from a host that has crashed.
func (f *fleet) checkLockedOut(intruder *attacker.Attacker) {
	f.t.Helper()
	for _, h := range f.hosts {
		if calls := f.reachableRPCs(intruder, h); len(calls) > 0 {
			f.t.Errorf("%s responded to the attacker's RPCs %v; want no responses", h.name, calls)
		}

		conn, err := new(net.Dialer).DialContext(interrupted, "tcp", h.ip+":5947")
		f.must(err)
		f.must(conn.Close())
	}
}

// rollOutTokens installs the current tokens on all hosts and waits until a server reports that every host uses them.
func (f *fleet) rollOutTokens() {
	f.t.Helper()
	token, err := os.ReadFile(filepath.Join(f.tokens, string(agent)))
	f.must(err)
	for _, h := range f.hosts {
		f.installToken(h)
	}

	fields := strings.Split(string(token), ".")
	id, ca := fields[1], fields[2]
	for _, h := range f.hosts {
		f.await("new token to take effect on "+h.name, func(ctx context.Context) error {
			s, err := f.anyServer().status(ctx)
			for _, m := range s.Members {
				if m.Name == h.name && m.Node != nil && m.Node.Trust.CA == ca && (m.Server || m.Token == id) {
					return nil
				}
			}
			return errors.Join(err, errors.New("farm status does not show the new token for this host"))
		})
	}
}

// Revoking a compromised agent and its token, as described in docs/security.md, locks out the attacker (P12).
func TestCompromisedAgentIsLockedOut(t *testing.T) {
	systemtest.OnlyLong(t, "internal/farm/trust/farmtest also covers recovery from a compromised agent")
	f := startFleet(t, 3, "72h")
	victim := f.withRole(agent)[0]
	intruder := f.compromise(victim)
	oldToken, err := os.ReadFile(victim.dir + "/token")
	f.must(err)

	f.mustP2pctl(f.anyServer(), "node", "revoke", victim.name)
	f.checkLockedOut(intruder)

	// The attacker also has the agent token and uses it to rejoin before the token is revoked.
	rejoined := f.add(agent)
	f.awaitReady(rejoined)
	secondIntruder := f.compromise(rejoined)

	f.must(os.WriteFile(filepath.Join(f.tokens, string(agent)), []byte(f.mustP2pctl(f.anyServer(), "token", "create")),
		0o600))
	f.rollOutTokens()
	f.awaitReady(f.hosts...)

	f.mustP2pctl(f.anyServer(), "token", "revoke", "--yes", string(oldToken))
	f.checkLockedOut(intruder)
	f.checkLockedOut(secondIntruder)

	late := f.newHost(agent)
	f.write(late.name+"/token", string(oldToken))
	f.start(late)
	f.await("revoked token to be rejected", func(ctx context.Context) error {
		if err := late.ready(ctx); !strings.Contains(fmt.Sprint(err), "was removed") {
			return fmt.Errorf("GET /readyz = %w; want an error containing \"was removed\"", err)
		}
		return nil
	})
	f.kill(late)

	f.load.awaitPushes()
	f.awaitHealthy()
	f.load.checkAllPushed()
}

// Replacing the tokens, as described in docs/security.md, locks out a compromised server. Restoring the catalog then
// recovers all users, pins and pushed images (P5).
func TestCompromisedServerIsLockedOut(t *testing.T) {
	systemtest.OnlyLong(t, "internal/farm/trust/farmtest also covers recovery from a compromised server")
	f := startFleet(t, 2, "72h")
	victim := f.anyServer()
	intruder := f.compromise(victim)
	f.load.awaitPushes()
	f.load.stopHosted() // Hosted images are unavailable until the catalog is restored, but upstream pulls continue.

	f.newTokens()
	f.add(server)
	f.rollOutTokens()
	f.checkLockedOut(intruder)
	f.load.publish()

	if out := f.mustP2pctl(f.anyServer(), "catalog", "restore"); !strings.Contains(out, "alice") {
		t.Errorf("p2pctl catalog restore = %q; want it to list the user alice", out)
	}
	f.checkUserAndPin()

	f.mustP2pctl(f.anyServer(), "node", "rm", victim.name)
	f.awaitHealthy()
	f.load.checkAllPushed()
}
