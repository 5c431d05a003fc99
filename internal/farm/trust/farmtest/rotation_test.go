package farmtest

import (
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

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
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

func (f *rotatingFarm) nextTokens() {
	f.oldServer, f.oldAgent = f.ServerToken, f.AgentToken
	next := f.ServerToken.Secret().Next()
	f.ServerToken, f.AgentToken = next.ServerToken(), next.NewAgentToken(time.Time{})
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
	rounds := 0
	for n, restarts := range f.restarts {
		clients.Go(func() {
			for i := 0; !done.Load(); i++ {
				before := restarts.Load()
				found := f.use(n, fmt.Sprint(n.Name(), "-", i))
				if before%2 == 0 && before == restarts.Load() {
					mu.Lock()
					problems, rounds = append(problems, found...), rounds+1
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
	f.t.Logf("%d rounds, %d failed requests", rounds, len(problems))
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

func TestRotationFailsNoRequest(t *testing.T) {
	for name, order := range map[string][]int{"servers first": {0, 1, 2, 3, 4}, "agents first": {4, 3, 2, 1, 0}} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startRotatingFarm(t, 3, 2)
				ring, _ := f.Nodes[0].Ring()
				f.wantNoProblems(f.underLoad(func() {
					for _, i := range order {
						if finish(t, f.Nodes[0], false) == nil {
							t.Fatal("the rotation finished before all hosts had the new tokens")
						}
						f.switchHosts(f.Nodes[i])
						time.Sleep(2 * time.Second)
					}
					f.wantCAs(2, f.Nodes...)
					f.finish()
					f.wantCAs(1, f.Nodes...)
					time.Sleep(10 * time.Second)
				}))

				time.Sleep(3 * time.Minute)
				f.wantUsable(f.Nodes...)
				for _, n := range f.Nodes {
					if got, _ := n.Ring(); got != ring || len(n.MustStatus().Alarms) > 0 {
						t.Errorf("%s has ring %x and alarms %q; want %x and none", n.Name(), got, n.MustStatus().Alarms, ring)
					}
				}
			})
		})
	}
}

func TestRotationOfSingleServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 2)
		server := f.Nodes[0]
		reachable := func(pem string) bool {
			client := clientTrusting(t, f.Outside, pem)
			defer client.CloseIdleConnections()
			r, err := client.Get("https://" + testfarm.RegistryOverTLS(server) + "/v2/")
			return err == nil && r.Body.Close() == nil
		}

		for range 2 {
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
				time.Sleep(5 * time.Second)
			}))
			f.nextTokens()
		}
	})
}

// Kubernetes updates the token files of all pods at about the same time.
func TestRotationOfAllHostsAtOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 2)
		f.wantNoProblems(f.underLoad(func() {
			var hosts sync.WaitGroup
			for _, n := range f.Nodes {
				hosts.Go(func() { f.switchHosts(n) })
			}
			hosts.Wait()
			f.finish()
			time.Sleep(10 * time.Second)
		}))
	})
}

func TestHostsJoinDuringRotation(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 2, 1)
		f.switchHosts(f.Servers()...)
		late := f.addWith(f.oldAgent)
		f.AddAgent(nil)
		f.Add(nil)
		f.Settle()
		f.SettleCatalog(f.Servers()...)
		f.wantUsable(f.Nodes...)

		f.switchHosts(f.Nodes[2])
		time.Sleep(5 * time.Second)
		err := finish(t, f.Nodes[0], false)
		if !strings.HasSuffix(fmt.Sprint(err), ": "+late.Name()) {
			t.Fatalf("FinishRotation() = %v; want it to name only %s", err, late.Name())
		}
		f.switchHosts(late)
		f.finish()

		f.Add(nil)
		f.AddAgent(nil)
		f.Settle()
		f.wantCAs(1, f.Nodes...)
		f.wantUsable(f.Nodes...)

		members := slices.Clone(f.Nodes)
		f.addWith(f.oldAgent)
		f.addWith(f.oldServer)
		time.Sleep(time.Minute)
		for _, n := range members {
			if _, size := n.Ring(); size != len(members) {
				t.Errorf("%s has %d members after hosts started with the old tokens; want %d", n.Name(), size, len(members))
			}
		}
	})
}

func TestOfflineHostsFinishRotation(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 3)
		server, agent, unswitched, revoked := f.Nodes[2], f.Nodes[3], f.Nodes[4], f.Nodes[5]
		f.CutPower(unswitched)
		f.switchHosts(f.Others(unswitched)...)
		time.Sleep(5 * time.Second)
		_, err := f.Nodes[0].Admin().RevokeNode(t.Context(), revoked.ID(), false)
		testfarm.NoError(t, err)
		revoked.Stop()
		f.Remove(revoked)
		f.CutPower(server, agent)
		time.Sleep(30 * time.Second)
		if err := finish(t, f.Nodes[0], false); err == nil {
			t.Error("FinishRotation() with offline hosts succeeded; want an error")
		}
		testfarm.NoError(t, finish(t, f.Nodes[0], true))
		time.Sleep(3 * time.Minute)

		start := time.Now()
		for _, n := range []*testfarm.Node{server, agent, unswitched} {
			n.Start()
		}
		for _, n := range []*testfarm.Node{server, agent} {
			f.Eventually("the host to finish", func() bool { return strings.Count(f.trustedCAs(n), "BEGIN") == 1 })
		}
		t.Logf("returning hosts finished after %v", time.Since(start))

		time.Sleep(time.Minute)
		testfarm.WantStable(t, f.pinned, unswitched)
		f.switchHosts(unswitched)
		f.Eventually("the host to finish", func() bool { return strings.Count(f.trustedCAs(unswitched), "BEGIN") == 1 })
		time.Sleep(30 * time.Second)
		f.wantUsable(f.Nodes...)
		for _, n := range f.Nodes {
			if got := n.MustStatus().Trust.Revoked; !slices.Equal(got, []string{revoked.ID()}) {
				t.Errorf("revoked nodes on %s = %q; want %s", n.Name(), got, revoked.ID())
			}
		}
	})
}

func TestFinishedRotationIsPermanent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 1, 1)
		f.switchHosts(f.Nodes...)
		time.Sleep(5 * time.Second)
		saved := map[string][]byte{}
		for _, n := range f.Nodes {
			path := filepath.Join(n.Config.DataDir, "trust", "identity.json")
			saved[path], _ = os.ReadFile(path)
		}
		f.finish()

		f.CutPower(f.Nodes...)
		for path, content := range saved { // as if the power had failed between the two writes
			testfarm.NoError(t, os.WriteFile(path, content, 0o600))
		}
		for _, n := range f.Nodes {
			n.Start()
			f.wantCAs(1, n)
		}

		server := f.Nodes[0]
		testfarm.NoError(t, os.WriteFile(server.Config.Trust.TokenFile, []byte(f.oldServer.Text()), 0o600))
		time.Sleep(30 * time.Second)
		if !testfarm.HasAlarm(server, "was retired") {
			t.Errorf("alarms = %q; want one about the old token", server.MustStatus().Alarms)
		}
		f.wantUsable(f.Nodes...)
	})
}

func TestRotationCanBeAborted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 1)
		f.wantNoProblems(f.underLoad(func() {
			f.switchHosts(f.Nodes...)
			for _, n := range f.Nodes {
				f.change(n, f.oldServer, f.oldAgent)
				f.AwaitReady(n)
			}
			time.Sleep(5 * time.Second)
		}))
		f.wantCAs(1, f.Nodes...)
	})
}

// A server that has other new tokens cannot finish the rotation for the farm.
func TestRotationIgnoresOtherNewTokens(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 2)
		other, unswitched := f.Nodes[2], f.Nodes[4]
		other.ChangeToken(f.oldServer.Secret().Next().ServerToken())
		rest := f.Others(other)
		f.switchHosts(f.Others(other, unswitched)...)
		time.Sleep(10 * time.Second)

		testfarm.NoError(t, finish(t, other, true))
		time.Sleep(2 * time.Minute)
		f.wantCAs(2, f.Others(other, unswitched)...)
		f.wantUsable(rest...)

		f.switchHosts(unswitched)
		time.Sleep(5 * time.Second)
		testfarm.NoError(t, finish(t, f.Nodes[0], true))
		f.wantCAs(1, rest...)
		f.wantUsable(rest...)
	})
}

func TestRotationFinishesBehindPartition(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startRotatingFarm(t, 3, 2)
		f.switchHosts(f.Nodes...)
		time.Sleep(2 * time.Minute) // let the polling slow down
		server, agent := f.Nodes[0], f.Nodes[4]
		f.Network.Partition(server.Host, agent.Host)

		var finishing sync.WaitGroup
		finishing.Go(func() { _ = finish(t, server, true) })
		defer finishing.Wait()
		isFinished := func(n *testfarm.Node) func() bool {
			return func() bool { return strings.Count(f.trustedCAs(n), "BEGIN") == 1 }
		}
		f.Eventually("the server to finish", isFinished(server))
		start := time.Now()
		f.Eventually("the agent to finish", isFinished(agent))
		testfarm.WantWithin(t, "finishing through other members", time.Since(start), 3*time.Second)
		t.Log(time.Since(start))
		f.Network.Heal()
	})
}
