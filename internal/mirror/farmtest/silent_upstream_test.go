package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// The tags have different owners, of which only one has waited for the upstream itself (P3).
func TestCachedTagsAnswerQuicklyWhileTheUpstreamIsSilent(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		agent, old := f.Agents()[0], map[string]string{}
		resolve := func(n *testfarm.Node, tag string) (digest string, took time.Duration) {
			r := n.Request(t.Context(), http.MethodHead, "library/app/manifests/"+tag, testfarm.AcceptAll...)
			return r.Header.Get("Docker-Content-Digest"), r.Took
		}
		for i := range uint64(6) {
			tag := fmt.Sprint(i)
			testfarm.PutImage(t, f, 8300+i, "library/app", tag, 3000)
			old[tag], _ = resolve(agent, tag)
		}
		time.Sleep(testfarm.MirrorTagTTL)
		fault := f.Hub.MustFault(hub.Fault{Do: hub.Hang})
		resolve(agent, "0")
		time.Sleep(time.Second) // the server's wait began after the agent's
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, "docker.io") {
			t.Errorf("warnings after one pull = %s; want the upstream's name", got)
		}
		time.Sleep(15 * time.Second) // the probes fail
		for _, n := range f.Nodes {
			for tag, want := range old {
				if got, took := resolve(n, tag); got != want || took > 4*time.Second {
					t.Errorf("HEAD of %s at %s = %q after %v; want %s within 4 s", tag, n.Name(), got, took, want)
				}
			}
		}
		warm := imageapi.Request{Images: []string{"library/app:0"}, TTLSeconds: testfarm.Hour}
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Warm, warm)
		if err == nil || !strings.Contains(err.Error(), "resolve") {
			t.Errorf("warm of a cached tag = %v; want that it cannot resolve the tag", err)
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		time.Sleep(time.Minute) // the last request times out
		for tag := range old {
			resolve(agent, tag)
		}
		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 3 * time.Second})
		moved := testfarm.PutImage(t, f, 8310, "library/app", "0", 3000)
		time.Sleep(testfarm.MirrorTagTTL)
		if got, _ := resolve(agent, "0"); got != moved.Digest.String() {
			t.Errorf("HEAD at an upstream that is back, but slow = %s; want the new digest %s", got, moved.Digest)
		}
		time.Sleep(3 * time.Minute) // a server that has sent no further request keeps its warning for five
		f.Eventually("a status without the upstream", func() bool {
			return testfarm.WarningsOf(t, f, adminapi.WarnUpstream) == "[]"
		})
	})
}

func TestTheStatusNamesAnUpstreamWhoseBlobsFail(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.PutImage(t, f, 8320, "library/app", "1", 2*mib)
		testfarm.PutImage(t, f, 8321, "library/app", "2", 3000)
		fault := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway})
		if err := testfarm.PullImageOnce(t.Context(), f.Nodes[0], "library/app", "1"); err == nil {
			t.Fatal("the pull has succeeded")
		}
		time.Sleep(time.Minute)
		if got := testfarm.StatusOf(t, f.Nodes[0], http.MethodHead, "library/app/manifests/2",
			testfarm.AcceptAll...); got != http.StatusOK {
			t.Fatalf("HEAD of another tag = %d; want 200", got)
		}
		const want = "docker.io fails on 1 of 1 members: requests for blobs"
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, want) {
			t.Errorf("warnings = %s; want %q", got, want)
		}
		testfarm.NoError(t, f.Hub.ClearFault(fault))
		f.Eventually("a pull", func() bool {
			return testfarm.PullImage(t.Context(), f.Nodes[0], "library/app", "1") == nil
		})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); got != "[]" {
			t.Errorf("warnings after a good pull = %s; want none", got)
		}
	})
}

func TestTheStatusNamesAnUpstreamThatSomeHostsLack(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			names := []string{"ghcr.io", "eu.gcr.io"} // the other host has them built in
			if i == 1 {
				names = []string{"registry.example.com"}
			}
			for _, name := range names {
				c.Mirror.Upstreams[name] = mirror.DefaultUpstream(name)
			}
		}})
		const want = "the `upstreams` setting differs between members: " +
			"registry.example.com is missing on 1 of 2 members, " +
			"such as node-0;"
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); !s.Degraded ||
			len(s.Warnings) != 1 || !strings.Contains(s.Summary, want) {
			t.Errorf("status = %q, degraded %v; want it degraded, with only %q", s.Summary, s.Degraded, want)
		}
	})
}

func TestAnotherBuiltinListDoesNotDegradeTheFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			if i == 1 { // as in an earlier release
				delete(c.Mirror.Upstreams, "ghcr.io")
			}
		}})
		s, _ := testfarm.StatusAt(t, f.Nodes[0], "")
		if s.Degraded || len(s.Warnings) != 1 || !strings.Contains(s.Warnings[0].Text, "ghcr.io is missing on 1 of 2") {
			t.Errorf("status is degraded: %v, with %v; want only a notice about ghcr.io", s.Degraded, s.Warnings)
		}
	})
}
