package farmtest

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A step is a request for a path in SecretRepo. An authenticated step includes alice's token and the ns parameter.
type step struct {
	method, path  string
	authenticated bool
}

// pullSteps returns the requests that Docker and containerd send to resolve the tag "1" and pull the image by digest.
func pullSteps(i *images.Image, authenticated bool) []step {
	steps := []step{
		{http.MethodHead, "/manifests/1", authenticated},
		{http.MethodGet, "/manifests/" + i.Digest.String(), authenticated},
	}
	for _, b := range i.Blobs() {
		steps = append(steps, step{http.MethodGet, "/blobs/" + b.Digest.String(), authenticated})
	}
	return steps
}

// sendSteps sends the requests one second apart, and then waits until the node considers the pull complete.
func sendSteps(t *testing.T, f *testfarm.Farm, n *testfarm.Node, steps ...step) {
	t.Helper()
	for _, s := range steps {
		header := slices.Concat(testfarm.AcceptAll, []string{"User-Agent", "docker/26.1.5 go/go1.24 os/linux"})
		path := testfarm.SecretRepo + s.path
		if s.authenticated {
			header = append(header, testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
			path += "?ns=docker.io"
		}

		got := n.Request(t.Context(), s.method, path, header...).Status
		if (got == http.StatusUnauthorized) == s.authenticated {
			t.Fatalf("request %+v = %d; want 401 if and only if it is unauthenticated", s, got)
		}
		time.Sleep(time.Second)
	}
	time.Sleep(time.Minute)
}

func pullsAt(t *testing.T, n *testfarm.Node) []pulls.Pull {
	t.Helper()
	list, err := n.Admin().Pulls(t.Context(), "", pulls.Query{}, time.Minute)
	testfarm.NoError(t, err)
	return list.Pulls
}

func TestStatusCountsDeniedPrivatePulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, false, nil)
		server := f.Nodes[0]
		agent := f.AddAgent(nil)
		f.Settle()
		secret := testfarm.PutImage(t, f, 4401, testfarm.SecretRepo, "1", 2048)

		classic := []step{{http.MethodHead, "/manifests/1", false}, {http.MethodGet, "/manifests/1", false}}
		sendSteps(t, f, agent, classic...)
		sendSteps(t, f, agent, pullSteps(secret, false)...) // the containerd store tries the mirror for each request

		want := "The farm works, but private images bypass the farm: 2 pulls on " + agent.Config.Name +
			" had no valid credentials (docker.io/team/secret); " +
			"for Docker, run `p2pctl setup docker --proxy` and log in"
		if s, _ := testfarm.StatusAt(t, server, ""); s.Degraded || !strings.HasPrefix(s.Summary, want) {
			t.Errorf("status = %q, degraded = %t; want a healthy status starting with %q", s.Summary, s.Degraded, want)
		}

		sendSteps(t, f, server, classic...)
		sendSteps(t, f, agent, pullSteps(secret, true)...)
		want = "1 pull on " + server.Config.Name + " had"
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPrivate); !strings.Contains(got, want) {
			t.Errorf("warnings after an authenticated pull on the agent = %s; want %q", got, want)
		}

		// The status must not reveal the server's repository names to an agent or to a local user.
		atAgent, _ := testfarm.StatusAt(t, agent, "")
		r, err := server.Client().Get("http://" + server.Config.AdminListen + "/v1/status")
		testfarm.NoError(t, err)
		defer func() { _ = r.Body.Close() }()
		var overHTTP adminapi.FarmStatus
		testfarm.NoError(t, json.NewDecoder(r.Body).Decode(&overHTTP))
		for _, s := range []adminapi.FarmStatus{atAgent, overHTTP} {
			raw, err := json.Marshal(s)
			testfarm.NoError(t, err)
			if !strings.Contains(s.Summary, want) || strings.Contains(string(raw), testfarm.SecretRepo) {
				t.Errorf("status = %s; want %q without the repository name", raw, want)
			}
		}
	})
}

// A pull that is denied and then retried with credentials is recorded as a single successful pull.
func TestAuthenticatedRetryCountsAsOnePull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, true, nil)
		n := f.Nodes[0]
		secret := testfarm.PutImage(t, f, 4402, testfarm.SecretRepo, "1", 2048)

		// Pin the tag, so that a pull that is recorded as denied raises an alarm.
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.SecretRepo+":1", imageapi.Request{})

		head := step{http.MethodHead, "/manifests/1", false}
		get := step{http.MethodGet, "/manifests/1", false}
		withToken := pullSteps(secret, true)
		var eachTwice []step
		for _, s := range withToken {
			eachTwice = append(eachTwice, step{s.method, s.path, false}, s)
		}

		for engine, steps := range map[string][]step{
			"containerd":                         slices.Concat([]step{head}, withToken),
			"Docker proxy with classic store":    slices.Concat([]step{head, get}, withToken),
			"Docker proxy with containerd store": eachTwice,
		} {
			before := len(pullsAt(t, n))
			sendSteps(t, f, n, steps...)

			list := pullsAt(t, n)
			var got []string
			for _, p := range list[:len(list)-before] {
				got = append(got, fmt.Sprint(p.Image, " ", p.Result, " ", p.Bytes.Total()))
			}
			want := fmt.Sprint("docker.io/team/secret:1 ok ", secret.UniqueBytes()-secret.Size)
			if !slices.Equal(got, []string{want}) {
				t.Errorf("%s: pulls = %q; want only %q", engine, got, want)
			}

			if s, _ := testfarm.StatusAt(t, n, ""); len(s.Warnings) > 0 {
				t.Errorf("%s: status = %q; want no warning", engine, s.Summary)
			}
		}

		sendSteps(t, f, n, head, withToken[0]) // the engine has the image already
		sendSteps(t, f, n, step{head.method, "/manifests/typo", false}, step{head.method, "/manifests/typo", true})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPrivate); got != "[]" {
			t.Errorf("warnings after authenticated HEAD requests = %s; want none", got)
		}
	})
}

// A blocked pull did not bypass the farm if the engine authenticated. Otherwise, the engine falls back to the registry.
func TestBlockClearsOnlyAuthenticatedDenial(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, false, nil)
		n := f.Nodes[0]
		secret := testfarm.PutImage(t, f, 4403, testfarm.SecretRepo, "1", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetBlock, secret.Digest.String(),
			imageapi.Request{Reason: testfarm.BlockReason})

		request := func(ref string, want int, header ...string) {
			t.Helper()
			path := testfarm.SecretRepo + "/manifests/" + ref + "?ns=docker.io"
			got := n.Request(t.Context(), http.MethodHead, path, slices.Concat(testfarm.AcceptAll, header)...).Status
			if got != want {
				t.Fatalf("HEAD %s = %d; want %d", path, got, want)
			}
		}

		request("1", http.StatusUnauthorized)
		request("1", http.StatusForbidden, testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
		time.Sleep(time.Minute)
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPrivate); got != "[]" {
			t.Errorf("warnings after an authenticated pull = %s; want none", got)
		}

		// Without the proxy, Docker resolves the tag at the registry, and then tries the mirror for the digest.
		request("1", http.StatusUnauthorized)
		request(secret.Digest.String(), http.StatusForbidden)
		time.Sleep(time.Minute)
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPrivate); !strings.Contains(got, "1 pull on") {
			t.Errorf("warnings after an anonymous pull = %s; want a notice about 1 pull", got)
		}
	})
}

// An engine that does not answer the challenge for a pinned tag pulls from the upstream, which ignores the pin (P7).
func TestStatusWarnsAboutBypassedPin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, true, nil)
		n := f.Nodes[0]
		testfarm.PutImage(t, f, 4403, testfarm.SecretRepo, "1", 2048)
		testfarm.PutImage(t, f, 4404, testfarm.SecretRepo, "2", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.SecretRepo+":1", imageapi.Request{})

		request := func(agent, tag, user string) {
			header := slices.Concat(testfarm.AcceptAll, []string{"User-Agent", agent})
			if user != "" {
				header = append(header, testfarm.BearerOf(t, f, user, testfarm.SecretRepo)...)
			}
			n.Request(t.Context(), http.MethodHead, testfarm.SecretRepo+"/manifests/"+tag+"?ns=docker.io", header...)
		}
		check := func(after time.Duration, what string, want bool) {
			t.Helper()
			time.Sleep(after)
			s, _ := testfarm.StatusAt(t, n, "")
			if s.Degraded != want || strings.Contains(s.Summary, "pinned private image") != want {
				t.Errorf("status %v after %s = %q; want a warning about the pin: %t", after, what, s.Summary, want)
			}
		}

		const engine = "containerd/v2.4.4"
		request(engine, "2", "")
		request("curl/8.14.1", "1", "")
		check(time.Minute, "an unpinned tag and another client", false)

		request(engine, "1", "")
		check(5*time.Second, "the challenge", false)
		check(time.Minute, "no answer", true)
		request(engine, "2", "alice")
		request(engine, "1", "bob")
		check(time.Second, "another tag and a rejected token", true)
		request(engine, "1", "alice")
		check(time.Second, "a successful pull", false)

		request(engine, "1", "")
		check(4*time.Minute, "a second challenge", true)
		check(time.Minute, "the warning", false)

		request(engine, "1", "")
		testfarm.RunImageCommand(t, f, imageapi.Unpin, testfarm.SecretRepo+":1", imageapi.Request{})
		check(time.Minute, "unpin", false)
	})
}
