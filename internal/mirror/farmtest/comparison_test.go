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
	randomScenarios = flag.Int("scenarios", 0, "number of additional random scenarios to compare")
	onlyScenario    = flag.String("scenario", "", "compare only the scenario with this name")
)

// regressionScenarios lists scenarios in which the farm used to behave differently from the registry.
var regressionScenarios = []string{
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

// Each scenario compares a pull through the farm with a direct pull, both during and after an upstream fault
// (P6, P15, P16, P17).
func TestPullsBehaveLikeDirectPullsUnderFaults(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	scenarios := allPairs()
	scenarios = scenarios[:testsize.Pick(40, len(scenarios))]
	for _, text := range regressionScenarios {
		scenarios = append(scenarios, parseScenario(text))
	}

	random := rand.New(rand.NewPCG(rand.Uint64(), 0))
	for range *randomScenarios {
		scenarios = append(scenarios, randomScenario(random))
	}
	if *onlyScenario != "" {
		scenarios = []scenario{parseScenario(*onlyScenario)}
	}

	runScenarios(t, scenarios, 1)
}

// runScenarios runs each scenario as a subtest in which the given number of hosts pull concurrently.
func runScenarios(t *testing.T, scenarios []scenario, hosts int) {
	for _, s := range scenarios {
		t.Run(s.String(), func(t *testing.T) { testfarm.Test(t, func(t *testing.T) { runScenario(t, s, hosts) }) })
	}
}

func runScenario(t *testing.T, s scenario, hosts int) {
	st := newStage(t, s, hosts)
	unrelated := s
	unrelated.image = "new"
	unrelated.tag = "same"
	if s.scope == "repository" {
		unrelated.effect = "nothing"
	}

	st.injectFault()
	st.compare("during the fault", s, subjectRepo)
	st.push(unrelatedRepo, "1")
	st.compare("unrelated image during the fault", unrelated, unrelatedRepo)

	testfarm.NoError(t, st.upstream.ClearFault(""))
	time.Sleep(2 * time.Second)
	s.effect = "nothing"
	unrelated.effect = "nothing"
	st.compare("after the fault", s, subjectRepo)

	st.push(unrelatedRepo, "1")
	time.Sleep(2 * time.Second)
	st.compare("unrelated image after the fault", unrelated, unrelatedRepo)
}

// compare pulls repo both through the farm and directly from the upstream, and reports any unacceptable difference.
// It pulls on agents, because faults that affect a single host always target a server.
func (st *stage) compare(when string, s scenario, repo string) {
	hosts := st.Agents()[1:]
	results := make([]pullResult, len(hosts))
	requests := st.Sum(upstreamRequests)
	st.rearmTransientFault(s)

	var pulls sync.WaitGroup
	for i, n := range hosts {
		pulls.Go(func() { results[i] = st.engineAt(n, s.client).pull(st.t.Context(), repo) })
	}
	pulls.Wait()

	if layersRateLimited := s.is429() && s.affectsLayers(); !layersRateLimited {
		wantBoundedLoad(st.t, st.Farm, requests, len(hosts))
	}

	st.rearmTransientFault(s)
	direct := st.engineAt(hosts[0], s.client)
	direct.mirror = ""
	control := direct.pull(st.t.Context(), repo)

	for _, farm := range results {
		if violation := st.violatedRule(s, farm, control); violation != "" && s.knownDifference() == "" {
			st.t.Errorf("%s: rule violated: %s\nfarm pull:   %v\ndirect pull: %v", when, violation, farm, control)
			return
		}
	}
}

// rearmTransientFault resets a fault that affects a limited number of requests, so that it also affects the next pull.
func (st *stage) rearmTransientFault(s scenario) {
	if s.isTransient() && s.effect != "nothing" {
		testfarm.NoError(st.t, st.upstream.ClearFault(""))
		st.injectFault()
	}
}

const upstreamRequests = "p2pd_upstream_requests_total"

// wantBoundedLoad checks that all blob transfers stop after their clients disconnect, and that the nodes sent at most
// 50 upstream requests plus 25 per host. before is the value of the upstreamRequests metric before the pulls.
func wantBoundedLoad(t *testing.T, f *testfarm.Farm, before float64, hosts int) {
	t.Helper()
	hasSwarm := func(n *testfarm.Node) bool { return n.Transfer().Swarms > 0 }
	for left := time.Now(); slices.ContainsFunc(f.Nodes, hasSwarm); time.Sleep(time.Second) {
		if time.Since(left) > time.Minute {
			t.Error("a blob transfer is still active 1m after the last client disconnected; want none")
			break
		}
	}

	if got, limit := int(f.Sum(upstreamRequests)-before), 50+25*hosts; got > limit {
		t.Errorf("nodes sent %d upstream requests for %d hosts; want at most %d", got, hosts, limit)
	}
}

// violatedRule returns the rule that a pull through the farm violated, or "" if its result is acceptable.
func (st *stage) violatedRule(s scenario, farm, control pullResult) string {
	mayRead := s.image != "private" || s.hasCredentials()
	switch {
	case s.image == "pinned":
		return unless(farm.digest == st.old, "a pinned tag must resolve to the pinned digest")
	case s.image == "blocked":
		return unless(!farm.fromMirror, "the farm must not serve a blocked image")
	case control.err == nil && farm.digest != control.digest:
		return "the farm must return the same digest as the registry"
	case control.err == nil && s.mustUseFarm() && !farm.fromMirror:
		return "the client must not bypass the farm"
	case control.err == nil:
		return unless(farm.took <= control.took+s.maxDelay(), "the farm must not be much slower than the registry")
	case farm.err != nil:
		return unless(!s.mustSurviveOutage(), "cached images must stay available during an outage")
	case s.isForbidden():
		return "the farm must not serve an image that the upstream rejects with 412 or 451"
	case !mayRead:
		return "private content must require credentials"
	}
	return unless(s.image == "new" || slices.Contains(st.lastKnownDigests(s), farm.digest),
		"the tag must resolve to its last known digest")
}

func unless(holds bool, rule string) string {
	if holds {
		return ""
	}
	return rule
}

// lastKnownDigests returns the possible results of the farm's last successful tag lookup.
func (st *stage) lastKnownDigests(s scenario) []oci.Digest {
	if s.hidesMove() && s.scope != "host" {
		return []oci.Digest{st.old, st.current}
	}
	return []oci.Digest{st.current}
}

// hidesMove reports whether the tag has moved and the fault prevents the affected requests from seeing the new digest.
func (s scenario) hidesMove() bool {
	return s.hasMoved() && s.affectsTag() && s.isOutage() && !s.isTransient()
}

// mustUseFarm reports whether the client must get its manifest from the farm.
func (s scenario) mustUseFarm() bool {
	hasOtherSource := s.scope == "host" && s.triesOtherHost()
	sendsCredentials := s.hasCredentials() && !s.isPodman()
	return (s.effect == "nothing" || hasOtherSource) && (!s.needsCredentials() || sendsCredentials)
}

// triesOtherHost reports whether the fault causes a different farm host to resend the manifest request to the upstream.
func (s scenario) triesOtherHost() bool {
	return s.isPathFault() || s.is429() || s.isServerError() || s.effect == "403"
}

func (s scenario) needsCredentials() bool {
	return s.image == "private" || (s.image == "shared" && s.farmLogin == "expired-login")
}

func (s scenario) isServerError() bool { return s.effect == "408" || s.effect[0] == '5' }

func (s scenario) affectsLayers() bool {
	return isOneOf(s.where, "everywhere", "token", "blob", "storage") && s.effect != "nothing"
}

func (s scenario) isPodman() bool { return s.client == "podman" || s.client == "podman+login" }

// affectsTag reports whether the fault affects the request that a node uses to resolve a tag.
func (s scenario) affectsTag() bool {
	return isOneOf(s.where, "everywhere", "token", "manifest", "HEAD")
}

// isForbidden reports whether an upstream policy denies the manifest to the identity that the farm uses.
func (s scenario) isForbidden() bool {
	hitsFarm := s.scope != "anonymous" || !s.isPrivate()
	return isOneOf(s.effect, "412", "451") && isOneOf(s.where, "everywhere", "manifest", "GET") && hitsFarm
}

// isPathFault reports whether the fault could be limited to the network path between one host and the upstream.
func (s scenario) isPathFault() bool {
	return isOneOf(s.effect, "silence", "reset", "page", "407")
}

// isOutage reports whether the upstream returns no usable response.
func (s scenario) isOutage() bool {
	hubDeniesAll := (s.effect == "401" || s.effect == "403") &&
		s.registry == "hub" && s.scope == "everybody" && s.affectsTag() && s.where != "HEAD"
	return hubDeniesAll || s.isPathFault() || s.is429() || s.isServerError()
}

// mustSurviveOutage reports whether a pull through the farm must succeed even though a direct pull fails.
func (s scenario) mustSurviveOutage() bool {
	return s.isOutage() && isOneOf(s.image, "cached", "shared") && !s.hasMoved() && !s.needsCredentials()
}

// maxDelay returns how much longer a pull may take with the farm.
func (s scenario) maxDelay() time.Duration {
	if s.isPathFault() { // each request may time out on one host before it is retried on another
		return 20 * time.Second
	}
	return 5 * time.Second
}

// knownDifference returns the reason why the farm may differ from the registry in this scenario, or "" if it must not.
// docs/compatibility.md lists the same differences.
func (s scenario) knownDifference() string {
	getsStaleTag := s.hidesMove()
	lacksLayers := isOneOf(s.image, "new", "polled") || s.hasMoved()
	failsLayer := lacksLayers && s.affectsLayers() && !isOneOf(s.effect, redirects...)
	failsPodmansLayer := s.isPodman() && failsLayer

	waitsForLayer := failsLayer && s.effect == "bare-429" && !s.isTransient()
	ownerErrorIsFinal := s.is429() || !s.triesOtherHost()
	if s.scope == "host" && ownerErrorIsFinal && (failsPodmansLayer || waitsForLayer) {
		return "a 4xx response to a layer's owner applies to the whole farm, except for 403, 407 and 408"
	}

	farmShowsPublic := s.farmLogin == "farm-login" && isOneOf(s.where, "manifest", "HEAD")
	passesLimit := s.is429() && (farmShowsPublic || s.client == "containerd+eager-login")
	isAnonymousFirst := (getsStaleTag && !passesLimit) || failsPodmansLayer || waitsForLayer || s.effect == "silence"
	if s.scope == "anonymous" && s.hasCredentials() && isAnonymousFirst {
		return "nodes try anonymous access first, and engines send credentials only after a 401"
	}

	hitsBothServers := s.is429() && s.affectsTag() && s.duration == "twice"
	if hitsBothServers && s.hasMoved() && s.image == "shared" && s.needsCredentials() {
		return "a node ignores a denial of its own fallback request"
	}

	getsNoDigest := s.effect == "silence" || (getsStaleTag && isOneOf(s.effect, "reset", "407", "429", "bare-429"))
	if s.where == "HEAD" && s.isPodman() && getsNoDigest {
		return "nodes resolve tags with HEAD, whereas Podman uses GET"
	}

	farmLoginDownloads := s.scope == "anonymous" && s.farmLogin == "farm-login"
	sendsNoGET := farmLoginDownloads || (isOneOf(s.image, "cached", "private", "shared") && !s.hasMoved())
	if s.where == "GET" && s.isForbidden() && sendsNoGET {
		return "nodes check manifest access with HEAD instead of GET"
	}
	return ""
}

func isOneOf(value string, values ...string) bool { return slices.Contains(values, value) }
