package farmtest

import (
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A scenario describes an upstream fault and a pull. Each field takes one of the values listed in dimensions.
type scenario struct{ effect, where, scope, image, client, registry, farmLogin, tag, duration string }

// redirects lists the faults that redirect blob requests to a storage server that nodes may not use.
var redirects = []string{"plain-storage", "untrusted-storage", "internal-storage"}

// dimensions lists the possible values of each scenario field, in field order.
var dimensions = [...][]string{
	append([]string{
		"400", "401", "402", "403", "404", "405", "407", "408", "410", "412", "429", "451", "500", "501", "502", "503",
		"silence", "reset", "page", "bare-429", // bare-429 is a 429 without Retry-After
	}, redirects...),
	{"everywhere", "token", "manifest", "HEAD", "GET", "blob", "storage"}, // HEAD and GET refer to manifest requests
	{"everybody", "repository", "host", "anonymous"},
	// "polled" means that the tag has moved, and a client with a different Accept header resolved it before the fault.
	{"new", "cached", "polled", "pinned", "blocked", "private", "shared"},
	{"containerd", "containerd+login", "containerd+eager-login", "podman", "podman+login"},
	{"hub", "other"},
	{"anonymous-farm", "farm-login", "expired-login"},
	{"same", "moved"}, // whether the tag has moved since the farm cached it
	{"lasting", "once", "twice"},
}

func (s scenario) values() []string {
	return []string{s.effect, s.where, s.scope, s.image, s.client, s.registry, s.farmLogin, s.tag, s.duration}
}

func (s scenario) String() string { return strings.Join(s.values(), ",") }

func parseScenario(text string) scenario {
	v := strings.Split(text, ",")
	return scenario{v[0], v[1], v[2], v[3], v[4], v[5], v[6], v[7], v[8]}
}

func (s scenario) isValid() bool {
	switch {
	case slices.Contains(redirects, s.effect) && s.where != "blob":
		return false
	case s.where == "storage" && s.scope == "anonymous": // storage requests carry no user identity
		return false
	case s.hasMoved() && !isOneOf(s.image, "cached", "private", "shared"):
		return false
	case s.isTransient() && !isOneOf(s.effect, "429", "bare-429", "500", "502", "503", "reset"):
		return false
	}
	return s.image != "shared" || s.farmLogin != "anonymous-farm"
}

// randomScenario returns a random valid scenario.
func randomScenario(random *rand.Rand) scenario {
	for {
		var values []string
		for _, dimension := range dimensions {
			values = append(values, dimension[random.IntN(len(dimension))])
		}
		if s := parseScenario(strings.Join(values, ",")); s.isValid() {
			return s
		}
	}
}

// allPairs returns scenarios for pairwise testing, which cover the combinations of values of any two fields. It omits
// scenarios in which the farm is known to differ from a registry. Those that cover the most pairs come first.
func allPairs() []scenario {
	random := rand.New(rand.NewPCG(58, 0))
	var candidates []scenario
	for len(candidates) < 20_000 {
		if s := randomScenario(random); s.knownDifference() == "" {
			candidates = append(candidates, s)
		}
	}

	covered := map[[2]string]bool{}
	newPairs := func(s scenario) (pairs [][2]string) {
		values := s.values()
		for i, a := range values {
			for _, b := range values[:i] {
				if !covered[[2]string{a, b}] {
					pairs = append(pairs, [2]string{a, b})
				}
			}
		}
		return pairs
	}

	var chosen []scenario
	for wanted := len(newPairs(candidates[0])); wanted > 0; wanted-- {
		for _, s := range candidates {
			if pairs := newPairs(s); len(pairs) >= wanted {
				chosen = append(chosen, s)
				for _, pair := range pairs {
					covered[pair] = true
				}
			}
		}
	}
	return chosen
}

const subjectRepo, unrelatedRepo = "team/app", "team/unrelated"

// A stage is the test fixture for one scenario. It holds the farm, its upstream and the digests of the test image.
type stage struct {
	scenario
	*testfarm.Farm
	t        *testing.T
	upstream *hub.Hub
	name     string // the upstream's name
	// victim is the node that single-host faults affect. It owns the tag and the layers of subjectRepo.
	victim *testfarm.Node
	seed   uint64

	old, current oci.Digest // the tag's digest in the farm's cache and at the upstream, respectively
}

// newStage starts a farm for scenario s, without injecting the fault yet. The farm has two servers, one agent that
// caches the test image in advance if s requires it, and the given number of agents for the pulls under test.
func newStage(t *testing.T, s scenario, hosts int) *stage {
	users := hub.Config{Users: map[string]string{"alice": "a-pass", testfarm.FarmUser: "f-pass"}}
	f := testfarm.New(t, users)
	st := &stage{scenario: s, Farm: f, t: t, upstream: f.Hub, name: oci.DockerHub}

	configure := func(*node.Config) {}
	if s.registry == "other" {
		other := f.AddUpstream("registry.example", func(c *hub.Config) { c.Users = users.Users })
		st.upstream = other.Hub
		st.name = other.Name
		configure = other.Mirror
	}

	f.Start(testfarm.Options{Servers: 2, Agents: 1 + hosts, Change: func(_ int, c *node.Config) {
		configure(c)
		st.configureCredentials(c)
	}})

	st.victim = f.ServerOfRepository(oci.Repository{Upstream: st.name, Path: subjectRepo})
	st.push("library/hello-world", "latest")
	st.prepareImage()
	if s.hasMoved() {
		st.current = st.push(subjectRepo, "1")
	}

	if s.farmLogin == "expired-login" {
		st.upstream.SetPassword(testfarm.FarmUser, "another")
		st.upstream.RevokeTokens()
	}
	time.Sleep(2 * time.Second) // wait for tag_ttl to expire
	return st
}

func (st *stage) configureCredentials(c *node.Config) {
	u := c.Mirror.Upstreams[st.name]
	if st.farmLogin != "anonymous-farm" {
		u.Client.Username = testfarm.FarmUser
		u.Client.Password = "f-pass"
	}
	if st.image == "shared" {
		pattern, err := auth.ParsePattern(subjectRepo)
		testfarm.NoError(st.t, err)
		u.Shared = []auth.Pattern{pattern}
	}
	c.Mirror.Upstreams[st.name] = u
}

// push adds a new single-layer image to the upstream under the given tag, and returns its digest.
func (st *stage) push(repo, tag string) oci.Digest {
	var blobs []oci.Descriptor
	for _, owner := range []*testfarm.Node{st.Agents()[0], st.victim} {
		st.seed++
		data := testfarm.BytesOwnedBy(st.Farm, owner, st.seed, 3000)
		_, err := st.upstream.PutBlob(repo, data)
		testfarm.NoError(st.t, err)
		blob := oci.Descriptor{MediaType: testfarm.OctetStream, Digest: testfarm.Sum256(data), Size: 3000}
		blobs = append(blobs, blob)
	}

	doc := testfarm.ManifestOf(st.t, oci.MediaTypeOCIManifest, map[string]any{"config": blobs[0], "layers": blobs[1:]})
	_, err := st.upstream.PutManifest(repo, tag, doc.MediaType, doc.Raw)
	testfarm.NoError(st.t, err)
	return doc.Digest
}

// prepareImage pushes the test image to the upstream, and then caches, pins or blocks it as the scenario requires.
// It pulls through the first agent, which takes no part in the pulls under test.
func (st *stage) prepareImage() {
	first := st.Agents()[0]
	name := st.name + "/" + subjectRepo + ":1"
	st.current = st.push(subjectRepo, "1")
	if st.image == "new" {
		return
	}

	if st.isPrivate() {
		st.upstream.SetReaders(subjectRepo, "alice", testfarm.FarmUser)
	}
	alice := st.engineAt(first, "containerd+login")
	if got := alice.pull(st.t.Context(), subjectRepo); !got.fromMirror || got.err != nil {
		st.t.Fatalf("pull before the fault = %v, fromMirror = %t; want a successful pull from the mirror",
			got, got.fromMirror)
	}
	st.old = st.current

	switch st.image {
	case "blocked":
		testfarm.BlockImage(st.t, st.Farm, name+"@"+st.current.String())
	case "pinned":
		testfarm.RunImageCommand(st.t, st.Farm, imageapi.SetPin, name, imageapi.Request{})
		st.current = st.push(subjectRepo, "1")
	case "polled":
		st.current = st.push(subjectRepo, "1")
		time.Sleep(2 * time.Second)
		first.Request(st.t.Context(), http.MethodHead, st.name+"/"+subjectRepo+"/manifests/1",
			"Accept", oci.MediaTypeOCIManifest)
	}
}

func (s scenario) isPrivate() bool      { return s.image == "private" || s.image == "shared" }
func (s scenario) hasMoved() bool       { return s.tag == "moved" }
func (s scenario) isTransient() bool    { return s.duration != "lasting" }
func (s scenario) is429() bool          { return isOneOf(s.effect, "429", "bare-429") }
func (s scenario) hasCredentials() bool { return strings.HasSuffix(s.client, "login") }

func (st *stage) engineAt(n *testfarm.Node, client string) engine {
	return engine{
		isPodman:  strings.HasPrefix(client, "podman"),
		loggedIn:  strings.HasSuffix(client, "login"),
		eagerAuth: strings.HasSuffix(client, "eager-login"),
		client:    st.Client(n.Host),
		registry:  registry{st.name, st.upstream.URL()},
		mirror:    n.URL(),
	}
}

// injectFault activates the scenario's fault at the upstream.
func (st *stage) injectFault() {
	fault := hub.Fault{Count: map[string]int{"once": 1, "twice": 2}[st.duration]}
	switch st.effect {
	case "silence":
		fault.Do = hub.Hang
	case "reset":
		fault.Do = hub.Reset
	case "page":
		fault.Do = hub.LoginPage
	case "plain-storage", "untrusted-storage":
		fault.Do = hub.Elsewhere
		fault.URL = st.AddStorage(st.upstream, nil, st.effect == "untrusted-storage")
	case "internal-storage":
		fault.Do = hub.Elsewhere
		fault.URL = st.AddStorage(st.upstream, st.Outside, true)
	default:
		fault.Do = hub.Status
		fault.Status, _ = strconv.Atoi(strings.TrimPrefix(st.effect, "bare-"))
	}
	if st.effect == "429" {
		fault.Wait = time.Hour
	}

	switch st.scope {
	case "repository":
		fault.Repo = subjectRepo
	case "host":
		fault.From = st.victim.Host.IP().String()
	case "anonymous":
		fault.Anonymous = true
	}

	add := func(kind hub.Kind, method string) {
		fault.Kind = kind
		fault.Method = method
		st.upstream.MustFault(fault)
	}
	switch st.where {
	case "everywhere":
		add(hub.Any, "")
	case "token":
		st.upstream.RevokeTokens()
		add(hub.Token, "")
	case "manifest":
		add(hub.Manifest, "")
	case "HEAD", "GET":
		add(hub.Manifest, st.where)
	case "blob":
		add(hub.Redirect, "")
		if fault.Do != hub.Elsewhere {
			add(hub.Blob, http.MethodHead)
		}
	case "storage":
		add(hub.Blob, http.MethodGet)
	}
}
