package farmtest

import (
	"flag"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/cache/oci"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

var (
	randomScenarios = flag.Int("scenarios", 0, "compare so many random scenarios as well")
	onlyScenario    = flag.String("scenario", "", "compare only the scenario with this name")
)

// reported are scenarios in which the farm has once differed from the registry.
var reported = []string{
	"412,manifest,repository,cached,containerd,other,anonymous-farm",
	"412,manifest,repository,cached,podman,other,anonymous-farm",
	"412,everywhere,repository,pinned,containerd,other,anonymous-farm",
	"429,GET,anonymous,moved,containerd+login,hub,anonymous-farm",
	"429,GET,anonymous,moved,podman,hub,anonymous-farm",
	"429,manifest,anonymous,moved,podman+login,hub,farm-login",
	"429,manifest,anonymous,moved,containerd+eager-login,hub,anonymous-farm",
	"503,everywhere,everybody,polled,containerd,hub,anonymous-farm",
	"403,everywhere,host,new,podman,hub,anonymous-farm",
	"403,everywhere,host,moved,containerd,hub,anonymous-farm",
	"plain-storage,blob,everybody,new,podman,other,anonymous-farm",
	"untrusted-storage,blob,everybody,new,podman,other,anonymous-farm",
	"401,everywhere,everybody,cached,podman,other,anonymous-farm",
	"501,token,everybody,moved,podman+login,other,anonymous-farm",
	"429,everywhere,anonymous,shared,podman,hub,farm-login",
	"silence,everywhere,everybody,shared,containerd,hub,farm-login",
}

// Each scenario makes the same pull with the farm and without it, during a fault and after it (P6, P15, P16).
func TestTheFarmAnswersAsTheRegistryWould(t *testing.T) {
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
	for _, s := range scenarios {
		t.Run(s.String(), func(t *testing.T) { testfarm.Test(t, func(t *testing.T) { run(t, s) }) })
	}
}

func run(t *testing.T, s scenario) {
	st, unrelated := newStage(t, s), s
	unrelated.image = "new"
	if s.whom == "repository" {
		unrelated.does = "nothing"
	}
	st.beginFault()
	st.compare("during the fault", s, subjectRepo)
	st.push(unrelatedRepo, "1")
	st.compare("an unrelated image during the fault", unrelated, unrelatedRepo)

	testfarm.NoError(t, st.upstream.ClearFault(""))
	time.Sleep(2 * time.Second)
	s.does, unrelated.does = "nothing", "nothing"
	st.compare("after the fault", s, subjectRepo)
	st.push(unrelatedRepo, "1")
	time.Sleep(2 * time.Second)
	st.compare("an unrelated image after the fault", unrelated, unrelatedRepo)
}

// compare pulls through the farm and without it, at a host that the fault of one host spares.
func (st *stage) compare(when string, s scenario, repo string) {
	engine := st.engineAt(st.Agents()[1], s.client)
	farm := engine.pull(st.t.Context(), repo)
	engine.mirror = ""
	control := engine.pull(st.t.Context(), repo)
	if broken := st.judge(s, farm, control); broken != "" && s.knownDifference() == "" {
		st.t.Errorf("%s: %s\nwith the farm: %v\nwithout it:    %v", when, broken, farm, control)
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
	return unless(s.image == "new" || slices.Contains(st.lastNamed(), farm.digest), "the digest is the last one named")
}

func unless(holds bool, rule string) string {
	if holds {
		return ""
	}
	return rule
}

// lastNamed returns the digests that the upstream may have named last to the farm.
func (st *stage) lastNamed() []oci.Digest {
	if st.image == "moved" && st.hitsTag() {
		return []oci.Digest{st.old, st.current}
	}
	return []oci.Digest{st.current}
}

// mustUseFarm reports whether the client must get its manifest from the farm.
func (s scenario) mustUseFarm() bool {
	hasOtherSource := s.whom == "host" && (s.isPathFault() || s.does == "403")
	sendsLogin := s.hasLogin() && !s.isPodman()
	return (s.does == "nothing" || hasOtherSource) && (s.image != "private" || sendsLogin)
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
	return hubRefusesAll || s.isPathFault() || s.does == "408" || s.does == "429" || s.does[0] == '5'
}

// mustOutlast reports whether the pull must work although it fails without the farm.
func (s scenario) mustOutlast() bool {
	return s.isOutage() && (s.image == "cached" || s.image == "shared")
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
	getsStaleTag := s.image == "moved" && s.hitsTag() && s.isOutage()
	hitsLayers := isOneOf(s.where, "everywhere", "token", "blob", "storage") && s.does != "nothing"
	lacksLayers := isOneOf(s.image, "new", "moved", "polled")
	failsPodmansLayer := s.isPodman() && lacksLayers && hitsLayers && !isOneOf(s.does, redirects...)

	hasStatusAtOneHost := s.whom == "host" && !s.isPathFault() && s.does != "403"
	if hasStatusAtOneHost && (getsStaleTag || failsPodmansLayer) {
		return "a status that only one host gets counts for the farm, unless it is 403 or 407"
	}

	farmShowsPublic := s.farmLogin == "farm-login" && isOneOf(s.where, "manifest", "HEAD")
	passesLimit := s.does == "429" && (farmShowsPublic || s.client == "containerd+eager-login")
	isAnonymousFirst := (getsStaleTag && !passesLimit) || failsPodmansLayer || s.does == "silence"
	if s.whom == "anonymous" && s.hasLogin() && isAnonymousFirst {
		return "a node asks without a login first, and engines send theirs only after a refusal"
	}

	getsNoDigest := s.does == "silence" || (getsStaleTag && isOneOf(s.does, "reset", "407", "429"))
	if s.where == "HEAD" && s.isPodman() && getsNoDigest {
		return "a node resolves a tag with HEAD, and Podman with GET"
	}
	farmLoginDownloads := s.whom == "anonymous" && s.farmLogin == "farm-login"
	sendsNoGET := farmLoginDownloads || isOneOf(s.image, "cached", "private", "shared")
	if s.where == "GET" && s.isForbidden() && sendsNoGET {
		return "a node checks access to a manifest with HEAD"
	}
	return ""
}

func isOneOf(value string, values ...string) bool { return slices.Contains(values, value) }
