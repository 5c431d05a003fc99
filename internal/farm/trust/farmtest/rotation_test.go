package farmtest

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A rotatingFarm has a pin, a block and a hosted image, and clients that use them.
type rotatingFarm struct {
	*testfarm.Farm
	t                   *testing.T
	pinned, hosted      *images.Image
	oldServer, oldAgent token.Token
	restarts            map[*testfarm.Node]*atomic.Int64 // odd while the node restarts
}

func startRotatingFarm(t *testing.T, servers, agents int) *rotatingFarm {
	t.Helper()
	f := &rotatingFarm{t: t, restarts: map[*testfarm.Node]*atomic.Int64{}}
	f.Farm = testfarm.Start(t, testfarm.Options{Servers: servers, Agents: agents, Change: func(i int, c *node.Config) {
		if i == 0 {
			testfarm.WithRegistryTLS(c)
		}
	}})
	for _, n := range f.Nodes {
		f.restarts[n] = &atomic.Int64{}
	}

	f.pinned = testfarm.PutImage(t, f.Farm, 9600, testfarm.Web, "stable", 4000)
	testfarm.RunImageCommand(t, f.Farm, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
	testfarm.PutImage(t, f.Farm, 9601, testfarm.Web, "stable", 4000)
	blocked := testfarm.PutImage(t, f.Farm, 9602, testfarm.Web, "bad", 4000)
	testfarm.BlockImage(t, f.Farm, testfarm.Web+":bad@"+blocked.Digest.String())
	f.hosted = testfarm.HostedAt(t, f.Nodes[0], "team/app").PushImage("1", 9603, 4000)
	time.Sleep(10 * time.Second)
	f.nextTokens()
	return f
}

// nextTokens creates successor tokens, as p2pctl token rotate does.
func (f *rotatingFarm) nextTokens() {
	f.t.Helper()
	next, err := f.Servers()[0].Admin().RotateTokens(f.t.Context())
	testfarm.NoError(f.t, err)

	f.oldServer, f.oldAgent = f.ServerToken, f.AgentToken
	f.ServerToken, err = token.Parse(next.ServerToken)
	testfarm.NoError(f.t, err)
	f.AgentToken, err = token.Parse(next.AgentToken)
	testfarm.NoError(f.t, err)
}

// use pulls and pushes through n once, without retries.
func (f *rotatingFarm) use(n *testfarm.Node, tag string) (problems []string) {
	ctx := f.t.Context()
	get := func(path string, status int, want *images.Image) {
		r := n.Request(ctx, http.MethodGet, path, testfarm.AcceptAll...)
		if r.Status != status || (want != nil && r.Header.Get("Docker-Content-Digest") != want.Digest.String()) {
			problems = append(problems, fmt.Sprintf("GET %s on %s: %d %v", path, n.Name(), r.Status, r.Err))
		}
	}
	get(testfarm.Web+"/manifests/stable", http.StatusOK, f.pinned)
	get(testfarm.Web+"/manifests/bad", http.StatusForbidden, nil)
	get("farm.internal/team/app/manifests/1", http.StatusOK, f.hosted)
	get("farm.internal/team/app/blobs/"+f.hosted.Layers[0].Digest.String(), http.StatusOK, nil)
	if err := n.Push(ctx, f.hosted, "farm.internal/team/app", tag, images.Auth{}); err != nil {
		problems = append(problems, fmt.Sprintf("push on %s: %.200v", n.Name(), err))
	}
	return problems
}

func (f *rotatingFarm) wantUsable(nodes ...*testfarm.Node) {
	f.t.Helper()
	for _, n := range nodes {
		if problems := f.use(n, "check"); problems != nil {
			f.t.Errorf("problems = %q; want none", problems)
		}
	}
}

// underLoad runs steps while clients use the initial nodes. It ignores the clients of a node that is restarting.
func (f *rotatingFarm) underLoad(steps func()) (problems []string) {
	var done atomic.Bool
	var mu sync.Mutex
	var clients sync.WaitGroup
	for n, restarts := range f.restarts {
		clients.Go(func() {
			for i := 0; !done.Load(); i++ {
				before := restarts.Load()
				found := f.use(n, fmt.Sprint(n.Name(), "-", i))
				if before%2 == 0 && before == restarts.Load() {
					mu.Lock()
					problems = append(problems, found...)
					mu.Unlock()
				}
				time.Sleep(700 * time.Millisecond)
			}
		})
	}

	func() {
		defer clients.Wait()
		defer done.Store(true)
		steps()
	}()
	return problems
}

func (f *rotatingFarm) change(n *testfarm.Node, server, agent token.Token) {
	if restarts := f.restarts[n]; restarts != nil {
		restarts.Add(1)
		defer restarts.Add(1)
	}
	if n.IsServer() {
		agent = server
	}
	n.ChangeToken(agent)
}

func (f *rotatingFarm) switchHosts(nodes ...*testfarm.Node) {
	for _, n := range nodes {
		f.change(n, f.ServerToken, f.AgentToken)
		f.AwaitReady(n)
	}
}

func finish(t *testing.T, n *testfarm.Node, force bool) error {
	_, err := n.Admin().FinishRotation(t.Context(), force)
	return err
}

func (f *rotatingFarm) finish() {
	f.t.Helper()
	f.Eventually("the rotation to finish", func() bool { return finish(f.t, f.Servers()[0], false) == nil })
}

func (f *rotatingFarm) trustedCAs(n *testfarm.Node) string {
	ca, err := n.Admin().FarmCA(f.t.Context(), time.Second)
	testfarm.NoError(f.t, err)
	return ca.PEM
}

func (f *rotatingFarm) wantCAs(want int, nodes ...*testfarm.Node) {
	f.t.Helper()
	for _, n := range nodes {
		if got := strings.Count(f.trustedCAs(n), "BEGIN"); got != want {
			f.t.Errorf("%s trusts %d CAs; want %d", n.Name(), got, want)
		}
	}
}

// addWith starts a new node with the given token.
func (f *rotatingFarm) addWith(tok token.Token) *testfarm.Node {
	return f.AddAgent(func(c *node.Config) {
		testfarm.NoError(f.t, os.WriteFile(c.Trust.TokenFile, []byte(tok.Text()), 0o600))
	})
}

func (f *rotatingFarm) wantNoProblems(problems []string) {
	f.t.Helper()
	if len(problems) > 0 {
		f.t.Errorf("%d requests failed; the first are %q", len(problems), problems[:min(4, len(problems))])
	}
}

func (f *rotatingFarm) awaitFinished(nodes ...*testfarm.Node) {
	f.t.Helper()
	for _, n := range nodes {
		f.Eventually(n.Name()+" to finish the rotation", func() bool { return n.MustStatus().Trust.Rotation == nil })
	}
}

// wantPending checks that the rotation cannot finish, and that both the error and the status list exactly host.
func (f *rotatingFarm) wantPending(server, host *testfarm.Node) {
	f.t.Helper()
	if err := finish(f.t, server, false); !strings.HasSuffix(fmt.Sprint(err), "lock them out: "+host.Name()) {
		f.t.Fatalf("FinishRotation() = %v; want an error that lists only %s", err, host.Name())
	}

	s, err := server.Admin().Status(f.t.Context(), time.Second)
	testfarm.NoError(f.t, err)
	if r := s.Trust.Rotation; r == nil || !slices.Equal(r.Unswitched, []string{host.Name()}) {
		f.t.Errorf("rotation in the status = %+v; want it to list only %s", r, host.Name())
	}
}

// wantOldTokensRejected starts hosts with the old tokens, and checks that neither they nor any other host enter the
// ring of the members.
func (f *rotatingFarm) wantOldTokensRejected(members ...*testfarm.Node) {
	f.t.Helper()
	agent := f.addWith(f.oldAgent)
	server := f.addWith(f.oldServer)
	for range 10 {
		time.Sleep(time.Second)
		for _, n := range members {
			list, err := n.Admin().Hosts(f.t.Context(), time.Second)
			testfarm.NoError(f.t, err)
			for _, m := range list.Hosts {
				if m.ID == agent.ID() || m.ID == server.ID() {
					f.t.Fatalf("%s lists %s, which has an old token; want it rejected", n.Name(), m.Name)
				}
			}
		}
	}

	intruder := server.Steal()
	for _, n := range members {
		checkLockedOut(f.t, n.DialAs(intruder))
	}
}

func onlyLong(t *testing.T, reason string) {
	t.Helper()
	if !testsize.Long() {
		t.Skip("runs only in make test-long; " + reason)
	}
}

// No pull or push fails, and no pin or block lapses, in whichever order the hosts switch (P3, P7).
func TestRotationFailsNoRequest(t *testing.T) {
	orders := map[string][]int{"agents first": {3, 2, 1, 0}}
	if testsize.Long() {
		orders["servers first"] = []int{0, 1, 2, 3}
	}

	for name, order := range orders {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startRotatingFarm(t, 3, 1)
				ring, _ := f.Nodes[0].Ring()
				f.wantNoProblems(f.underLoad(func() {
					for _, i := range order {
						if finish(t, f.Nodes[0], false) == nil {
							t.Fatal("the rotation finished before all hosts had the new tokens")
						}
						f.switchHosts(f.Nodes[i])
						time.Sleep(time.Second)
					}
					f.wantCAs(2, f.Nodes...)
					f.finish()
					f.wantCAs(1, f.Nodes...)
					time.Sleep(3 * time.Second)
				}))

				time.Sleep(testsize.Pick(10*time.Second, 3*time.Minute))
				f.wantUsable(f.Nodes...)
				for _, n := range f.Nodes {
					got, _ := n.Ring()
					if alarms := n.MustStatus().Alarms; got != ring || len(alarms) > 0 {
						t.Errorf("%s has ring %x and alarms %q; want %x and none", n.Name(), got, alarms, ring)
					}
				}
			})
		})
	}
}

// A farm with one server rotates twice in a row. Its registry certificate changes only when a rotation finishes.
func TestRotationTwiceWithSingleServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 1)
		server := f.Nodes[0]
		reachable := func(pem string) bool {
			client := clientTrusting(t, f.Outside, pem)
			defer client.CloseIdleConnections()
			r, err := client.Get("https://" + testfarm.RegistryOverTLS(server) + "/v2/")
			return err == nil && r.Body.Close() == nil
		}

		rotate := func() {
			old := f.trustedCAs(server)
			f.switchHosts(server) // any restart of the only server interrupts pushes
			time.Sleep(5 * time.Second)
			f.wantNoProblems(f.underLoad(func() {
				f.switchHosts(f.Agents()...)
				both := f.trustedCAs(server)
				if !reachable(old) || !reachable(both) {
					t.Error("the registry's certificate changed before the rotation finished")
				}
				f.finish()
				if reachable(old) || !reachable(both) {
					t.Error("the registry does not use the new CA after the rotation")
				}
				time.Sleep(2 * time.Second)
			}))
		}

		rotate()
		f.nextTokens()
		rotate()
		f.wantOldTokensRejected(slices.Clone(f.Nodes)...)
	})
}

// Kubernetes updates the token files of all pods at about the same time.
func TestRotationOf64HostsAtOnce(t *testing.T) {
	onlyLong(t, "the other tests rotate smaller farms")
	testfarm.TestLarge(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 61)
		f.switchHosts(f.Servers()...)
		for _, n := range f.Nodes[8:] { // limit the load to eight hosts
			delete(f.restarts, n)
		}

		f.wantNoProblems(f.underLoad(func() {
			var hosts sync.WaitGroup
			for _, n := range f.Agents() {
				hosts.Go(func() { f.switchHosts(n) })
			}
			hosts.Wait()
			f.finish()
			f.wantCAs(1, f.Nodes...)
			time.Sleep(10 * time.Second)
		}))
		f.Settle()
		f.wantUsable(f.Nodes...)
	})
}

// New hosts can join with either generation of tokens until the rotation finishes. The old gossip key then stops
// working immediately, because any grace period would let the old tokens into the ring.
func TestRotationAdmitsHostsUntilFinished(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 0)
		f.switchHosts(f.Nodes[0])
		late := f.addWith(f.oldAgent)
		f.AddAgent(nil)
		f.Add(nil)
		f.Settle()
		f.SettleCatalog(f.Servers()...)
		f.wantUsable(f.Nodes...)

		f.wantPending(f.Nodes[0], late)
		f.switchHosts(late)
		f.finish()
		members := slices.Clone(f.Nodes)
		f.wantOldTokensRejected(members...)

		for _, n := range f.Others(members...) {
			n.Stop()
			f.Remove(n)
		}
		f.AddAgent(nil)
		f.Settle()
		f.wantCAs(1, f.Nodes...)
		f.wantUsable(f.Nodes...)
	})
}

// An agent that switches first finds only servers with the old token. Neither side may report that as a problem.
func TestRotationRaisesNoAlarmWhileOpen(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 2)
		server, agent := f.Nodes[0], f.Nodes[1]
		check, err := trust.CheckSeeds(t.Context(), f.Outside, f.AgentToken, []string{server.GossipAddress()})
		if err != nil || !check.Accepted || !check.Unswitched || check.Rejection != nil {
			t.Errorf("CheckSeeds(successor token) = %+v, %v; want an unswitched seed that accepts it", check, err)
		}

		f.switchHosts(agent)
		time.Sleep(30 * time.Second)
		s, err := server.Admin().Status(t.Context(), time.Second)
		if err != nil || s.Degraded || s.Trust.Rotation == nil {
			t.Errorf("Status() has warnings %+v and error %v; want an open rotation that is only a notice",
				s.Warnings, err)
		}
		for _, reason := range []string{"unknown_ca", "other", "disconnected"} {
			if got := f.Sum(`p2pd_trust_refused_total{reason="` + reason + `"}`); got != 0 {
				t.Errorf("the nodes rejected %v connections with reason %s; want 0", got, reason)
			}
		}

		if _, err := server.Admin().RotateTokens(t.Context()); !strings.Contains(fmt.Sprint(err), "already open") {
			t.Errorf("RotateTokens() during a rotation = %v; want an error", err)
		}
	})
}

// The rotation waits for a host that is restarting, and for a host that only the catalog remembers.
func TestRotationWaitsForAbsentHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 1)
		server, agent := f.Nodes[0], f.Nodes[1]
		f.switchHosts(server)
		time.Sleep(5 * time.Second)
		agent.Stop()
		time.Sleep(time.Second)
		f.wantPending(server, agent)

		f.CutPower(server)
		server.Start()
		f.AwaitReady(server)
		f.wantPending(server, agent)
	})
}

// After a forced finish, hosts that were offline catch up, and a host that never switched is locked out until it does.
// Revocations survive.
func TestRotationFinishesWithOfflineHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 3)
		server, agent, unswitched, revoked := f.Nodes[2], f.Nodes[3], f.Nodes[4], f.Nodes[5]
		f.CutPower(unswitched)
		f.switchHosts(f.Others(unswitched)...)
		_, err := f.Nodes[0].Admin().RevokeNode(t.Context(), revoked.ID(), false)
		testfarm.NoError(t, err)
		revoked.Stop()
		f.Remove(revoked)
		f.CutPower(server, agent)

		result, err := f.Nodes[0].Admin().FinishRotation(t.Context(), true)
		if err != nil || len(result.Unswitched) != 3 {
			t.Fatalf("FinishRotation(force) = %+v, %v; want the 3 offline hosts listed", result, err)
		}
		time.Sleep(testsize.Pick(time.Second, 3*time.Minute))

		for _, n := range []*testfarm.Node{server, agent, unswitched} {
			n.Start()
		}
		start := time.Now()
		f.awaitFinished(server, agent)
		testfarm.WantWithin(t, "finishing after a restart", time.Since(start), 10*time.Second)

		testfarm.WantStable(t, f.pinned, unswitched)
		for _, n := range f.Others(unswitched) {
			checkLockedOut(t, n.DialAs(unswitched.Steal()))
		}

		f.switchHosts(unswitched)
		f.awaitFinished(unswitched)
		f.Settle()
		f.wantUsable(f.Nodes...)
		for _, n := range f.Nodes {
			if got := n.MustStatus().Trust.Revoked; !slices.Equal(got, []string{revoked.ID()}) {
				t.Errorf("revoked nodes on %s = %q; want %s", n.Name(), got, revoked.ID())
			}
		}
	})
}

// All hosts lose power after each step of a rotation, and between the two writes that finish it (P5).
func TestRotationSurvivesPowerCuts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, testsize.Pick(1, 3), 2)
		server, early, late := f.Nodes[0], f.Agents()[0], f.Agents()[1]
		cutPower := func(whileOff func()) {
			t.Helper()
			f.CutPower(f.Nodes...)
			whileOff()
			for _, n := range f.Nodes {
				n.Start()
			}
			f.Settle()
			f.SettleCatalog(f.Nodes...)
			f.wantUsable(f.Nodes...)
		}

		for _, n := range append([]*testfarm.Node{early}, f.Servers()...) {
			f.switchHosts(n)
			cutPower(func() {})
		}
		cutPower(func() { // the host has its new token, but has not loaded it
			testfarm.NoError(t, os.WriteFile(late.Config.Trust.TokenFile, []byte(f.AgentToken.Text()), 0o600))
		})
		f.Eventually("the agents to enroll", func() bool { return strings.Count(f.trustedCAs(late), "BEGIN") == 2 })

		// The server and one agent have saved only the finishing entry, and the other agent has saved nothing.
		restore := saveFiles(t, trustFile(server, "identity.json"), trustFile(early, "identity.json"),
			trustFile(late, "identity.json"), trustFile(late, "revocations"))
		f.finish()
		cutPower(restore)
		f.wantCAs(1, f.Nodes...)

		cutPower(func() {})
		f.wantOldTokensRejected(slices.Clone(f.Nodes)...)
	})
}

func trustFile(n *testfarm.Node, name string) string {
	return filepath.Join(n.Config.DataDir, "trust", name)
}

// saveFiles returns a function that restores the files' current content.
func saveFiles(t *testing.T, paths ...string) (restore func()) {
	t.Helper()
	saved := map[string][]byte{}
	for _, path := range paths {
		content, err := os.ReadFile(path)
		testfarm.NoError(t, err)
		saved[path] = content
	}

	return func() {
		for path, content := range saved {
			testfarm.NoError(t, os.WriteFile(path, content, 0o600))
		}
	}
}

// Giving the hosts their old tokens aborts the rotation. The abandoned tokens then obtain nothing.
func TestRotationCanBeAborted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 1)
		f.switchHosts(f.Nodes...)
		f.wantNoProblems(f.underLoad(func() {
			for _, n := range f.Nodes {
				f.change(n, f.oldServer, f.oldAgent)
				f.AwaitReady(n)
			}
			time.Sleep(2 * time.Second)
		}))
		f.wantCAs(1, f.Nodes...)

		if err := finish(t, f.Nodes[0], true); err == nil {
			t.Error("FinishRotation(force) after the abort succeeded; want an error")
		}
		if _, err := attacker.Join(t.Context(), f.Outside, f.Nodes[0].GossipAddress(), f.AgentToken); err == nil {
			t.Error("Join(abandoned token) succeeded; want an error")
		}
		f.nextTokens()
	})
}

// Someone with the old server token can create their own successor, but cannot make any other host trust it, finish the
// farm's rotation, or outlive it (P12).
func TestRotationIgnoresOtherSuccessors(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 2)
		members := slices.Clone(f.Nodes)
		server, agent, unswitched := members[0], members[1], members[2]
		rival := f.addWith(f.oldServer)
		f.Settle()
		rival.ChangeToken(f.oldServer.Secret().Next().ServerToken())
		f.switchHosts(server, agent)
		time.Sleep(5 * time.Second)

		testfarm.NoError(t, finish(t, rival, true))
		time.Sleep(10 * time.Second)
		f.wantCAs(2, server, agent)
		for n, want := range map[*testfarm.Node]token.Token{server: f.ServerToken, unswitched: f.oldServer} {
			if got := n.MustStatus().Trust.CA; got != want.Farm() {
				t.Errorf("CA of %s = %s; want %s", n.Name(), got, want.Farm())
			}
		}

		f.switchHosts(unswitched)
		time.Sleep(time.Second)
		testfarm.NoError(t, finish(t, server, true))
		f.wantCAs(1, members...)
		for _, n := range members {
			checkLockedOut(t, n.DialAs(rival.Steal()))
		}
	})
}

// A host that the finishing server cannot reach learns the result from the other members.
func TestRotationFinishesBehindPartition(t *testing.T) {
	onlyLong(t, "TestRotationFinishesWithOfflineHosts covers hosts that miss the notification")
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 2)
		f.switchHosts(f.Nodes...)
		time.Sleep(2 * time.Minute) // let the polling slow down
		server, agent := f.Nodes[0], f.Nodes[4]
		f.Network.Partition(server.Host, agent.Host)

		var finishing sync.WaitGroup
		finishing.Go(func() { _ = finish(t, server, true) })
		defer finishing.Wait()

		f.awaitFinished(server)
		start := time.Now()
		f.awaitFinished(agent)
		testfarm.WantWithin(t, "finishing through other members", time.Since(start), 3*time.Second)
		f.Network.Heal()
	})
}

// An agent whose successor token is rejected has no certificate with which to ask about the rotation. It must still
// stop trusting the old tokens when the rotation has finished, and rejoin once it has a valid token (P12).
func TestRotationFinishesOnRejectedAgent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 1)
		server, agent := f.Nodes[0], f.Nodes[1]
		id := agent.ID()
		oldServer := f.addWith(f.oldServer)
		intruder := oldServer.Steal()
		oldServer.Stop()
		f.Remove(oldServer)

		f.switchHosts(server)
		agent.ChangeToken(f.ServerToken.Secret().NewAgentToken(time.Now().Add(-time.Hour)))
		time.Sleep(10 * time.Second)
		connectAll(t, intruder, []*testfarm.Node{agent}) // a rejection alone does not finish the rotation

		testfarm.NoError(t, finish(t, server, true))
		time.Sleep(10 * time.Second)
		if _, err := trust.StoredRole(agent.Config.DataDir, f.oldAgent); !errors.Is(err, trust.ErrRetiredToken) {
			t.Fatalf("StoredRole(old token) after the rotation = %v; want ErrRetiredToken", err)
		}

		agent.AwaitRestart()
		time.Sleep(time.Minute)
		checkLockedOut(t, agent.DialAs(intruder))
		if waiting := agent.MustStatus().Trust.Waiting; !strings.Contains(waiting, "expired") {
			t.Errorf("the agent is waiting because %q; want the expired token as the reason", waiting)
		}

		f.switchHosts(agent)
		f.wantCAs(1, agent)
		if agent.ID() != id {
			t.Errorf("ID after rejoining = %s; want %s", agent.ID(), id)
		}
	})
}
