package farmtest

import (
	"flag"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

var (
	randomScenarios = flag.Int("scenarios", 0, "compare so many random scenarios as well")
	onlyScenario    = flag.String("scenario", "", "compare only the scenario with this name")
)

// reported are scenarios in which the farm has once differed from the registry.
var reported = []string{
	"412,manifest,repository,cached,containerd,other,anonymous-farm,same,lasting",
	"412,manifest,repository,cached,podman,other,anonymous-farm,same,lasting",
	"412,everywhere,repository,pinned,containerd,other,anonymous-farm,same,lasting",
	"429,GET,anonymous,cached,containerd+login,hub,anonymous-farm,moved,lasting",
	"429,GET,anonymous,cached,podman,hub,anonymous-farm,moved,lasting",
	"429,manifest,anonymous,cached,podman+login,hub,farm-login,moved,lasting",
	"429,manifest,anonymous,cached,containerd+eager-login,hub,anonymous-farm,moved,lasting",
	"503,everywhere,everybody,polled,containerd,hub,anonymous-farm,same,lasting",
	"403,everywhere,host,new,podman,hub,anonymous-farm,same,lasting",
	"403,everywhere,host,cached,containerd,hub,anonymous-farm,moved,lasting",
	"plain-storage,blob,everybody,new,podman,other,anonymous-farm,same,lasting",
	"untrusted-storage,blob,everybody,new,podman,other,anonymous-farm,same,lasting",
	"401,everywhere,everybody,cached,podman,other,anonymous-farm,same,lasting",
	"501,token,everybody,cached,podman+login,other,anonymous-farm,moved,lasting",
	"429,everywhere,anonymous,shared,podman,hub,farm-login,same,lasting",
	"silence,everywhere,everybody,shared,containerd,hub,farm-login,same,lasting",
	"bare-429,manifest,everybody,cached,containerd,other,anonymous-farm,moved,twice",
	"429,manifest,host,cached,podman,hub,anonymous-farm,moved,lasting",
	"503,everywhere,host,cached,podman,other,anonymous-farm,moved,lasting",
	"503,storage,host,shared,containerd+login,hub,expired-login,moved,lasting",
	"401,everywhere,everybody,shared,containerd,hub,farm-login,same,lasting",
	"bare-429,GET,repository,new,containerd+eager-login,other,farm-login,same,lasting",
}

// Each scenario makes the same pull with the farm and without it, during a fault and after it (P6, P15, P16, P17).
func TestTheFarmAnswersAsTheRegistryWould(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	scenarios := allPairs()
	scenarios = scenarios[:testsize.Pick(40, len(scenarios))]
	for _, text := range reported {
		scenarios = append(scenarios, parseScenario(text))
	}
	random := rand.New(rand.NewPCG(rand.Uint64(), 0))
	for range *randomScenarios {
		scenarios = append(scenarios, randomScenario(random))
	}
	if *onlyScenario != "" {
		scenarios = []scenario{parseScenario(*onlyScenario)}
	}
	runAll(t, scenarios, 1)
}

// runAll runs each scenario with so many hosts that pull at once.
func runAll(t *testing.T, scenarios []scenario, hosts int) {
	for _, s := range scenarios {
		t.Run(s.String(), func(t *testing.T) { testfarm.Test(t, func(t *testing.T) { run(t, s, hosts) }) })
	}
}

func run(t *testing.T, s scenario, hosts int) {
	st, unrelated := newStage(t, s, hosts), s
	unrelated.image = "new"
	unrelated.tag = "same"
	if s.whom == "repository" {
		unrelated.does = "nothing"
	}
	st.beginFault()
	st.compare("during the fault", s, subjectRepo)
	st.push(unrelatedRepo, "1")
	st.compare("an unrelated image during the fault", unrelated, unrelatedRepo)

	testfarm.NoError(t, st.upstream.ClearFault(""))
	time.Sleep(2 * time.Second)
	s.does = "nothing"
	unrelated.does = "nothing"
	st.compare("after the fault", s, subjectRepo)
	st.push(unrelatedRepo, "1")
	time.Sleep(2 * time.Second)
	st.compare("an unrelated image after the fault", unrelated, unrelatedRepo)
}

// compare pulls through the farm and without it, at the hosts that the fault of one host spares.
func (st *stage) compare(when string, s scenario, repo string) {
	hosts := st.Agents()[1:]
	results := make([]pullResult, len(hosts))
	requests := st.Sum(upstreamRequests)
	st.renewFlicker(s)
	var pulls sync.WaitGroup
	for i, n := range hosts {
		pulls.Go(func() { results[i] = st.engineAt(n, s.client).pull(st.t.Context(), repo) })
	}
	pulls.Wait()
	if isQueue := s.is429() && s.hitsLayers(); !isQueue {
		wantPolite(st.t, st.Farm, requests, len(hosts))
	}

	st.renewFlicker(s)
	direct := st.engineAt(hosts[0], s.client)
	direct.mirror = ""
	control := direct.pull(st.t.Context(), repo)
	for _, farm := range results {
		if broken := st.judge(s, farm, control); broken != "" && s.knownDifference() == "" {
			st.t.Errorf("%s: %s\nwith the farm: %v\nwithout it:    %v", when, broken, farm, control)
			return
		}
	}
}

// renewFlicker lets a fault that hits only the first requests hit the next pull.
func (st *stage) renewFlicker(s scenario) {
	if s.flickers() && s.does != "nothing" {
		testfarm.NoError(st.t, st.upstream.ClearFault(""))
		st.beginFault()
	}
}

const upstreamRequests = "p2pd_upstream_requests_total"

// wantPolite checks that the swarms end after the clients of so many hosts have left, and that their pulls have caused
// few requests. before is the sum of upstreamRequests before the pulls.
func wantPolite(t *testing.T, f *testfarm.Farm, before float64, hosts int) {
	t.Helper()
	hasSwarm := func(n *testfarm.Node) bool { return n.Transfer().Swarms > 0 }
	for left := time.Now(); slices.ContainsFunc(f.Nodes, hasSwarm); time.Sleep(time.Second) {
		if time.Since(left) > time.Minute {
			t.Error("a swarm is alive a minute after the last client has left")
			break
		}
	}
	if got, most := int(f.Sum(upstreamRequests)-before), 50+25*hosts; got > most {
		t.Errorf("the nodes sent %d requests for %d hosts; want at most %d", got, hosts, most)
	}
}

// judge is the oracle. It returns the rule that a pull through the farm has broken, or "".
func (st *stage) judge(s scenario, farm, control pullResult) string {
	mayRead := s.image != "private" || s.hasLogin()
	switch {
	case s.image == "pinned":
		return unless(farm.digest == st.old, "a pin wins")
	case s.image == "blocked":
		return unless(!farm.fromMirror, "a block wins")
	case control.err == nil && farm.digest != control.digest:
		return "the farm gives the same digest"
	case control.err == nil && s.mustUseFarm() && !farm.fromMirror:
		return "the farm is not bypassed"
	case control.err == nil:
		return unless(farm.took <= control.took+s.maxDelay(), "the farm is not much slower")
	case farm.err != nil:
		return unless(!s.mustOutlast(), "what the farm has outlasts an outage")
	case s.isForbidden():
		return "412 and 451 are final"
	case !mayRead:
		return "private content needs a login"
	}
	return unless(s.image == "new" || slices.Contains(st.lastNamed(s), farm.digest), "the digest is the last one named")
}

func unless(holds bool, rule string) string {
	if holds {
		return ""
	}
	return rule
}

// lastNamed returns the digests that the upstream may have named last to the farm.
func (st *stage) lastNamed(s scenario) []oci.Digest {
	if s.hidesMove() && s.whom != "host" {
		return []oci.Digest{st.old, st.current}
	}
	return []oci.Digest{st.current}
}

// hidesMove reports whether the tag has moved, and the fault keeps the requests that it hits from showing that.
func (s scenario) hidesMove() bool {
	return s.hasMoved() && s.hitsTag() && s.isOutage() && !s.flickers()
}

// mustUseFarm reports whether the client must get its manifest from the farm.
func (s scenario) mustUseFarm() bool {
	hasOtherSource := s.whom == "host" && s.triesOtherHost()
	sendsLogin := s.hasLogin() && !s.isPodman()
	return (s.does == "nothing" || hasOtherSource) && (!s.needsLogin() || sendsLogin)
}

// triesOtherHost reports whether the farm repeats a request for a manifest from another host after the fault.
func (s scenario) triesOtherHost() bool {
	return s.isPathFault() || s.is429() || s.isServerError() || s.does == "403"
}

func (s scenario) needsLogin() bool {
	return s.image == "private" || (s.image == "shared" && s.farmLogin == "expired-login")
}

func (s scenario) isServerError() bool { return s.does == "408" || s.does[0] == '5' }

func (s scenario) hitsLayers() bool {
	return isOneOf(s.where, "everywhere", "token", "blob", "storage") && s.does != "nothing"
}

func (s scenario) isPodman() bool { return s.client == "podman" || s.client == "podman+login" }

// hitsTag reports whether the fault hits the request with which a node resolves a tag.
func (s scenario) hitsTag() bool {
	return isOneOf(s.where, "everywhere", "token", "manifest", "HEAD")
}

// isForbidden reports whether the upstream's policy forbids the manifest for the identity with which the farm reads it.
func (s scenario) isForbidden() bool {
	hitsFarm := s.whom != "anonymous" || !s.isPrivate()
	return isOneOf(s.does, "412", "451") && isOneOf(s.where, "everywhere", "manifest", "GET") && hitsFarm
}

// isPathFault reports whether the fault may concern only the way from one host to the upstream.
func (s scenario) isPathFault() bool {
	return isOneOf(s.does, "silence", "reset", "page", "407")
}

// isOutage reports whether the upstream gives no usable answer.
func (s scenario) isOutage() bool {
	hubRefusesAll := (s.does == "401" || s.does == "403") &&
		s.registry == "hub" && s.whom == "everybody" && s.hitsTag() && s.where != "HEAD"
	return hubRefusesAll || s.isPathFault() || s.is429() || s.isServerError()
}

// mustOutlast reports whether the pull must work although it fails without the farm.
func (s scenario) mustOutlast() bool {
	return s.isOutage() && isOneOf(s.image, "cached", "shared") && !s.hasMoved() && !s.needsLogin()
}

// maxDelay returns how much longer a pull may take with the farm.
func (s scenario) maxDelay() time.Duration {
	if s.isPathFault() { // each request may wait for one host
		return 20 * time.Second
	}
	return 5 * time.Second
}

// knownDifference says why the farm may differ from the registry in a scenario, or returns "". docs/compatibility.md
// lists the same differences.
func (s scenario) knownDifference() string {
	getsStaleTag := s.hidesMove()
	lacksLayers := isOneOf(s.image, "new", "polled") || s.hasMoved()
	failsLayer := lacksLayers && s.hitsLayers() && !isOneOf(s.does, redirects...)
	failsPodmansLayer := s.isPodman() && failsLayer

	waitsForLayer := failsLayer && s.does == "bare-429" && !s.flickers()
	ownerSpeaksForAll := s.is429() || !s.triesOtherHost()
	if s.whom == "host" && ownerSpeaksForAll && (failsPodmansLayer || waitsForLayer) {
		return "a 4xx that only a layer's owner gets counts for the farm, unless it is 403, 407 or 408"
	}

	farmShowsPublic := s.farmLogin == "farm-login" && isOneOf(s.where, "manifest", "HEAD")
	passesLimit := s.is429() && (farmShowsPublic || s.client == "containerd+eager-login")
	isAnonymousFirst := (getsStaleTag && !passesLimit) || failsPodmansLayer || waitsForLayer || s.does == "silence"
	if s.whom == "anonymous" && s.hasLogin() && isAnonymousFirst {
		return "a node asks without a login first, and engines send theirs only after a refusal"
	}

	hitsBothServers := s.is429() && s.hitsTag() && s.lasts == "twice"
	if hitsBothServers && s.hasMoved() && s.image == "shared" && s.needsLogin() {
		return "the refusal of a node's own request does not count"
	}

	getsNoDigest := s.does == "silence" || (getsStaleTag && isOneOf(s.does, "reset", "407", "429", "bare-429"))
	if s.where == "HEAD" && s.isPodman() && getsNoDigest {
		return "a node resolves a tag with HEAD, and Podman with GET"
	}
	farmLoginDownloads := s.whom == "anonymous" && s.farmLogin == "farm-login"
	sendsNoGET := farmLoginDownloads || (isOneOf(s.image, "cached", "private", "shared") && !s.hasMoved())
	if s.where == "GET" && s.isForbidden() && sendsNoGET {
		return "a node checks access to a manifest with HEAD"
	}
	return ""
}

func isOneOf(value string, values ...string) bool { return slices.Contains(values, value) }
