//go:build system

package deb

import (
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// p2pctl join switches hosts in a planned rotation without --force. In the recovery from a compromise, it tells the
// operator in which order to move the hosts.
func TestJoinReplacesTokens(t *testing.T) {
	systemtest.OnlyLong(t, "internal/farm/trust tests the checks that join performs")
	t.Parallel()
	hosts := newHosts(t, "h0", "h1", "h2")
	first, second, agent := hosts[0], hosts[1], hosts[2]
	join := "p2pctl join " + first.Addr().String() + " " + second.Addr().String()
	joinServer := func(dir string) string { return join + " --server --expect 2 --token-file " + dir + "/server.token" }
	joinAgent := func(dir string) string { return join + " --token-file " + dir + "/agent.token" }
	distribute := func(command, dir string) {
		first.run(inHome(command + " --dir " + dir))
		for _, h := range hosts[1:] {
			h.run("mkdir /root/" + dir)
			for _, file := range []string{"/server.token", "/agent.token"} {
				h.write("/root/"+dir+file, first.run("cat /root/"+dir+file))
			}
		}
	}

	runSteps(t, hosts, []step{
		{"farm starts", func(*testing.T) {
			for _, h := range hosts {
				h.run("apt-get install -y /packages/pullonce_1_*.deb")
			}
			distribute("p2pctl init", "old")
			first.mustExit(0, joinServer("old"))
			second.mustExit(0, joinServer("old"))
			agent.mustExit(0, joinAgent("old"), "3 members")
			first.until("2 voters", "p2pctl catalog || true")
		}},
		{"agent switches first", func(*testing.T) {
			distribute("p2pctl token rotate", "next")
			agent.mustExit(0, joinAgent("next"), "no seed has the new server token yet", "3 members")
		}},
		{"rotation finishes", func(*testing.T) {
			first.mustExit(0, joinServer("next"), "3 members")
			second.mustExit(0, joinServer("next"), "3 members")
			first.until("all hosts have switched", "p2pctl status || true")
			first.mustExit(0, "p2pctl token finish")
		}},
		{"old token is rejected", func(*testing.T) {
			second.mustExit(1, joinServer("old")+" --force", "the token was retired")
		}},
		{"new farm needs servers first", func(*testing.T) {
			const advice = "run join on all servers first"
			distribute("p2pctl init", "new")
			agent.mustExit(1, joinAgent("new")+" --force", "nothing has changed", advice)
			first.mustExit(3, joinServer("new")+" --force", "the other seeds belong to another farm", advice)
			second.mustExit(0, joinServer("new")+" --force")
			agent.mustExit(0, joinAgent("new")+" --force", "3 members")
		}},
	})
}
