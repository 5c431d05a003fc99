package farmtest

import (
	"net/http"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

const dockerUserAgent = "docker/26.1.5 go/go1.24 os/linux"

// startChallengeFarm starts one node for each function in changes. All nodes have upstream credentials and share the
// repositories that match "shared/*".
func startChallengeFarm(t *testing.T, changes ...func(*node.Config)) *testfarm.Farm {
	t.Helper()
	f := testfarm.PrivateFarm(t, 0, true, nil)
	for _, change := range changes {
		f.Add(func(c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.Client.Username = testfarm.FarmUser
			u.Client.Password = "f-pass"
			c.Mirror.Upstreams[oci.DockerHub] = u
			c.Egress = node.EgressYes
			share(t, c, "shared/*")
			change(c)
		})
	}

	f.Settle()
	return f
}

// wantChallenge checks that GET /v2/ returns a Bearer challenge if want is true, and 200 otherwise.
func wantChallenge(t *testing.T, when string, n *testfarm.Node, want bool) {
	t.Helper()
	q, err := http.NewRequestWithContext(t.Context(), http.MethodGet, n.URL()+"/v2/", nil)
	if err != nil {
		t.Fatal(err)
	}
	q.Close = true
	q.Header.Set("User-Agent", dockerUserAgent)

	r, err := n.Client().Do(q)
	if err != nil {
		t.Fatal(err)
	}
	_ = r.Body.Close()

	status, challenge := http.StatusOK, ""
	if want {
		realm := n.Config.Mirror.Upstreams[oci.DockerHub].Client.AuthRealm
		status = http.StatusUnauthorized
		challenge = `Bearer realm="` + realm + `",service="registry.docker.io"`
	}
	if got := r.Header.Get("WWW-Authenticate"); r.StatusCode != status || got != challenge {
		t.Errorf("%s: GET /v2/ at %s = %d %s; want %d %s", when, n.Config.Name, r.StatusCode, got, status, challenge)
	}
}

// Pinning a private image must not make nodes ask clients to authenticate. A node sends an authentication challenge
// only if its mirror_auth setting is "bearer".
func TestChallengeNotEnabledByPinningPrivateImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startChallengeFarm(t, func(*node.Config) {}, func(c *node.Config) { c.MirrorAuth = node.MirrorAuthBearer })
		f.SettleCatalog(f.Nodes...)
		f.Hub.SetReaders("shared/app", testfarm.FarmUser)

		for i, repo := range []string{testfarm.OpenRepo, "shared/app", testfarm.SecretRepo} {
			testfarm.PutImage(t, f, uint64(2701+i), repo, "1", 2048)
			got := testfarm.RunImageCommand(t, f, imageapi.SetPin, repo+":1", imageapi.Request{}).Images[0]
			if want := repo == testfarm.SecretRepo; got.Private != want || got.Bearer {
				t.Errorf("SetPin(%s) = %+v; want Private=%t, Bearer=false", repo, got, want)
			}
		}

		wantChallenge(t, "by default", f.Nodes[0], false)
		wantChallenge(t, "with mirror_auth bearer", f.Nodes[1], true)

		slices.Reverse(f.Nodes) // RunImageCommand sends its request to the first node
		got := testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.SecretRepo+":1", imageapi.Request{}).Images[0]
		if !got.Bearer {
			t.Errorf("SetPin with mirror_auth bearer = %+v; want Bearer=true", got)
		}
	})
}

func TestChallengeOmittedIfTokenServiceIsDown(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startChallengeFarm(t,
			func(c *node.Config) { c.MirrorAuth = node.MirrorAuthBearer },
			func(c *node.Config) {
				c.MirrorAuth = node.MirrorAuthBearer
				c.Egress = node.EgressNo
			})
		n := f.Nodes[0]
		wantChallenge(t, "without egress", f.Nodes[1], false)

		for name, c := range map[string]struct {
			fault         hub.Fault
			wantChallenge bool
		}{
			"reset":    {hub.Fault{Do: hub.Down}, false},
			"timeout":  {hub.Fault{Do: hub.Hang}, false},
			"503":      {hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable}, false},
			"429":      {hub.Fault{Do: hub.Status, Status: http.StatusTooManyRequests}, false},
			"503 once": {hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable, Count: 1}, true},
			"401":      {hub.Fault{Do: hub.Status, Status: http.StatusUnauthorized}, true},
		} {
			c.fault.Kind = hub.Token
			id := f.Hub.MustFault(c.fault)
			wantChallenge(t, name, n, c.wantChallenge)
			_ = f.Hub.ClearFault(id) // a fault with a Count may already be exhausted
			wantChallenge(t, "after recovery from "+name, n, true)
		}
	})
}

// A request for a hosted image is treated as anonymous if it carries a Docker Hub token. Docker sends that token with
// every request once a node has asked it to authenticate.
func TestHostedRepoIgnoresUpstreamToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		n := f.Nodes[0]
		testfarm.SetUser(t, f, n, "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/closed/*, who: alice, allow: [read, write]}]")

		for path, want := range map[string]int{"open/app": http.StatusOK, "closed/app": http.StatusUnauthorized} {
			if got := testfarm.PushAs(t, n, "alice", "a", path); got != http.StatusCreated {
				t.Fatalf("push to %s = %d; want 201", path, got)
			}
			blob := "farm.internal/" + path + "/blobs/" + oci.FromBytes(oci.SHA256, []byte("a blob of "+path)).String()
			got := n.Request(t.Context(), http.MethodGet, blob, "Authorization", "Bearer of.the.hub").Status
			if got != want {
				t.Errorf("GET of a blob in %s with an upstream token = %d; want %d", path, got, want)
			}
		}
	})
}

// A node must not forward a Docker Hub token to other registries. Once a node has asked Podman to authenticate, Podman
// sends that token with every request, regardless of the image's registry.
func TestDockerHubTokenNotSentToOtherUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startChallengeFarm(t)

		var gotToken atomic.Bool
		quay := mirror.DefaultUpstream("quay.io")
		quay.Client.URL = f.Serve(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Authorization") != "" {
				gotToken.Store(true)
			}
			w.WriteHeader(http.StatusUnauthorized)
		})

		add := func(mode node.MirrorAuth) *testfarm.Node {
			return f.Add(func(c *node.Config) {
				c.MirrorAuth = mode
				c.Mirror.Upstreams["quay.io"] = quay
			})
		}
		bearer := add(node.MirrorAuthBearer)
		off := add(node.MirrorAuthOff)
		f.Settle()
		token := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)

		for _, c := range []struct {
			node *testfarm.Node
			path string
			want bool
		}{
			{bearer, "quay.io/team/a/manifests/1", false},
			{bearer, "quay.io/team/b/tags/list", false},
			{bearer, "quay.io/team/c/manifests/1?ns=localhost:5000", false},
			{bearer, "team/d/manifests/1?ns=quay.io", true},
			{off, "quay.io/team/e/manifests/1", true},
		} {
			r := c.node.Request(t.Context(), http.MethodGet, c.path, token...)
			if got := gotToken.Swap(false); got != c.want || r.Status != http.StatusUnauthorized {
				t.Errorf("GET %s = %d, token forwarded to quay.io = %t; want 401, %t", c.path, r.Status, got, c.want)
			}
		}

		testfarm.PutImage(t, f, 1, testfarm.SecretRepo, "1", 2048)
		for _, repo := range []string{testfarm.SecretRepo, "docker.io/" + testfarm.SecretRepo} {
			r := bearer.Request(t.Context(), http.MethodGet, repo+"/tags/list", token...)
			if r.Status != http.StatusOK {
				t.Errorf("GET %s/tags/list with the token = %d; want 200", repo, r.Status)
			}
		}
	})
}

func TestHostedRepoAcceptsPasswordInBearerMode(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startChallengeFarm(t, func(c *node.Config) { c.MirrorAuth = node.MirrorAuthBearer })
		n := f.Nodes[0]
		testfarm.SetUser(t, f, n, "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/closed/*, who: alice, allow: [read, write]}]")
		testfarm.PushAs(t, n, "alice", "a", "closed/app")

		blob := "farm.internal/closed/app/blobs/" + testfarm.Sum256([]byte("a blob of closed/app")).String()
		r := n.Request(t.Context(), http.MethodGet, blob, "Authorization", testfarm.BasicAuth("alice:a"))
		if r.Status != http.StatusOK {
			t.Errorf("GET of a hosted blob as alice = %d; want 200", r.Status)
		}
	})
}
