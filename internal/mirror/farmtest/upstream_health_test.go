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

// Once one lookup has timed out at the upstream, all nodes serve cached tags quickly, including the nodes that have not
// seen a timeout themselves (P3).
func TestStaleTagServedQuicklyIfUpstreamHangs(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		agent := f.Agents()[0]
		old := map[string]string{}
		resolve := func(n *testfarm.Node, tag string) (digest string, took time.Duration) {
			r := n.Request(t.Context(), http.MethodHead, "library/app/manifests/"+tag, testfarm.AcceptAll...)
			return r.Header.Get("Docker-Content-Digest"), r.Took
		}

		for i := range uint64(6) {
			tag := fmt.Sprint(i)
			old[tag] = testfarm.PutImage(t, f, 8300+i, "library/app", tag, 3000).Digest.String()
			if got, _ := resolve(agent, tag); got != old[tag] {
				t.Fatalf("HEAD of tag %s before the outage = %q; want %s", tag, got, old[tag])
			}
		}

		time.Sleep(testfarm.MirrorTagTTL)
		fault := f.Hub.MustFault(hub.Fault{Do: hub.Hang})
		resolve(agent, "0")
		time.Sleep(time.Second) // the server's timeout expires slightly after the agent's
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, "docker.io") {
			t.Errorf("warnings after one pull = %s; want a warning about docker.io", got)
		}

		time.Sleep(15 * time.Second) // wait for the probes to fail
		for _, n := range f.Nodes {
			for tag, want := range old {
				if got, took := resolve(n, tag); got != want || took > 4*time.Second {
					t.Errorf("HEAD of tag %s at %s = %q after %v; want %s within 4s", tag, n.Name(), got, took, want)
				}
			}
		}

		warm := imageapi.Request{Images: []string{"library/app:0"}, TTLSeconds: testfarm.Hour}
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Warm, warm)
		if err == nil || !strings.Contains(err.Error(), "resolve") {
			t.Errorf("Warm of a cached tag = %v; want a tag resolution error", err)
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		time.Sleep(time.Minute) // let the last pending request time out
		for tag := range old {
			resolve(agent, tag)
		}

		f.Hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 3 * time.Second})
		moved := testfarm.PutImage(t, f, 8310, "library/app", "0", 3000)
		time.Sleep(testfarm.MirrorTagTTL)
		if got, _ := resolve(agent, "0"); got != moved.Digest.String() {
			t.Errorf("HEAD with a recovered but slow upstream = %s; want the new digest %s", got, moved.Digest)
		}

		time.Sleep(3 * time.Minute) // an idle server keeps its warning for five minutes
		f.Eventually("the upstream warning to clear", func() bool {
			return testfarm.WarningsOf(t, f, adminapi.WarnUpstream) == "[]"
		})
	})
}

func TestStatusReportsUpstreamBlobErrors(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.PutImage(t, f, 8320, "library/app", "1", 2*mib)
		testfarm.PutImage(t, f, 8321, "library/app", "2", 3000)

		fault := f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway})
		if err := testfarm.PullImageOnce(t.Context(), f.Nodes[0], "library/app", "1"); err == nil {
			t.Fatal("pull succeeded while blob requests return 502; want an error")
		}

		time.Sleep(time.Minute)
		got := testfarm.StatusOf(t, f.Nodes[0], http.MethodHead, "library/app/manifests/2", testfarm.AcceptAll...)
		if got != http.StatusOK {
			t.Fatalf("HEAD of another tag = %d; want 200", got)
		}

		const want = "docker.io fails on 1 of 1 members: requests for blobs"
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); !strings.Contains(got, want) {
			t.Errorf("warnings = %s; want %q", got, want)
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		f.Eventually("a pull to succeed", func() bool {
			return testfarm.PullImage(t.Context(), f.Nodes[0], "library/app", "1") == nil
		})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnUpstream); got != "[]" {
			t.Errorf("warnings after a successful pull = %s; want none", got)
		}
	})
}

func TestStatusReportsUpstreamConfigMismatch(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			names := []string{"ghcr.io", "eu.gcr.io"} // these upstreams are built in, so they cause no mismatch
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
		s, _ := testfarm.StatusAt(t, f.Nodes[0], "")
		if !s.Degraded || len(s.Warnings) != 1 || !strings.Contains(s.Summary, want) {
			t.Errorf("status = %q, degraded = %v; want a degraded status with the single warning %q",
				s.Summary, s.Degraded, want)
		}
	})
}

func TestStatusNotDegradedIfBuiltinUpstreamsDiffer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			if i == 1 { // simulate an older release with fewer built-in upstreams
				delete(c.Mirror.Upstreams, "ghcr.io")
			}
		}})

		s, _ := testfarm.StatusAt(t, f.Nodes[0], "")
		if s.Degraded || len(s.Warnings) != 1 || !strings.Contains(s.Warnings[0].Text, "ghcr.io is missing on 1 of 2") {
			t.Errorf("degraded = %v, warnings = %v; want false and one notice about ghcr.io", s.Degraded, s.Warnings)
		}
	})
}
