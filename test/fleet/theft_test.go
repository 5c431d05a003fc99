//go:build system

package fleet

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/systemtest"
)

// steal switches a host off, and returns a thief with its certificate. It checks that the certificate still opens peer
// ports.
func (f *fleet) steal(h *host) *attacker.Attacker {
	f.t.Helper()
	f.kill(h)
	thief, err := attacker.Steal(h.dir+"/data", h.dir+"/token")
	f.must(err)
	if len(f.answeredCalls(thief, f.hosts[0])) == 0 {
		f.t.Fatal("the stolen certificate opens nothing, so this test proves nothing")
	}
	return thief
}

// answeredCalls returns the calls between nodes that a host answers to the thief in any way.
func (f *fleet) answeredCalls(thief *attacker.Attacker, h *host) []string {
	f.t.Helper()
	target, err := thief.Dial(h.ip + ":5947")
	f.must(err)
	defer target.Close()
	return slices.Sorted(maps.Keys(target.ProbeAll(interrupted)))
}

func (f *fleet) checkShutOut(thief *attacker.Attacker) {
	f.t.Helper()
	for _, h := range f.hosts {
		if calls := f.answeredCalls(thief, h); len(calls) > 0 {
			f.t.Errorf("%s answers the thief's calls %v", h.name, calls)
		}
	}
}

// awaitTokens gives all hosts the present tokens, and waits until a server sees that they use them.
func (f *fleet) awaitTokens() {
	f.t.Helper()
	token, err := os.ReadFile(filepath.Join(f.tokens, string(agent)))
	f.must(err)
	for _, h := range f.hosts {
		f.giveToken(h)
	}
	fields := strings.Split(string(token), ".")
	id, ca := fields[1], fields[2]
	for _, h := range f.hosts {
		f.await("the new token on "+h.name, func(ctx context.Context) error {
			s, err := f.aServer().status(ctx)
			for _, m := range s.Members {
				if m.Name == h.name && m.Node != nil && m.Node.Trust.CA == ca && (m.Server || m.Token == id) {
					return nil
				}
			}
			return errors.Join(err, errors.New("it has the old one"))
		})
	}
}

// The steps are those of docs/security.md (P12).
func TestAStolenAgentIsShutOut(t *testing.T) {
	systemtest.OnlyLong(t, "test/testfarm shuts out the thief of an agent")
	f := startFleet(t, 3, "72h")
	stolen := f.withRole(agent)[0]
	thief := f.steal(stolen)
	oldToken, err := os.ReadFile(stolen.dir + "/token")
	f.must(err)

	f.operate(f.aServer(), "node", "revoke", stolen.name)
	f.checkShutOut(thief)

	// The thief has the token too, and joins again before it is removed.
	again := f.add(agent)
	f.awaitReady(again)
	thiefAgain := f.steal(again)

	f.must(os.WriteFile(filepath.Join(f.tokens, string(agent)), []byte(f.operate(f.aServer(), "token", "create")),
		0o600))
	f.awaitTokens()
	f.awaitReady(f.hosts...)
	f.operate(f.aServer(), "token", "revoke", "--yes", string(oldToken))
	f.checkShutOut(thief)
	f.checkShutOut(thiefAgain)

	late := f.newHost(agent)
	f.write(late.name+"/token", string(oldToken))
	f.start(late)
	f.await("the refusal of the old token", func(ctx context.Context) error {
		if err := late.ready(ctx); !strings.Contains(fmt.Sprint(err), "was removed") {
			return fmt.Errorf("/readyz = %w", err)
		}
		return nil
	})
	f.kill(late)

	f.load.awaitPushes()
	f.awaitWell()
	f.load.checkAllPushed()
}

// The steps are those of docs/security.md (P5).
func TestNewTokensShutOutAStolenServer(t *testing.T) {
	systemtest.OnlyLong(t, "test/testfarm shuts out the thief of a server")
	f := startFleet(t, 2, "72h")
	stolen := f.aServer()
	thief := f.steal(stolen)
	f.load.awaitPushes()
	f.load.stopHosted() // the new farm has no hosted images until the restore, but pulls from the upstream go on

	f.newTokens()
	f.add(server)
	f.awaitTokens()
	f.checkShutOut(thief)
	f.load.publish()

	if review := f.operate(f.aServer(), "catalog", "restore"); !strings.Contains(review, "alice") {
		t.Errorf("p2pctl catalog restore = %q; want the user alice for review", review)
	}
	f.checkUserAndPin()
	f.operate(f.aServer(), "node", "rm", stolen.name)
	f.awaitWell()
	f.load.checkAllPushed()
}
