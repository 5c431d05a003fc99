package farmtest

import (
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

// wantSummary checks that the farm status on n has exactly one warning and a summary that matches pattern. degraded
// is the expected Degraded flag, which determines the exit code of p2pctl status.
func wantSummary(t *testing.T, n *testfarm.Node, degraded bool, pattern string) {
	t.Helper()
	s, _ := testfarm.StatusAt(t, n, "")
	if !regexp.MustCompile(pattern).MatchString(s.Summary) || s.Degraded != degraded || len(s.Warnings) != 1 {
		t.Errorf("summary = %q, degraded = %v, warnings = %v; want a match for %q, degraded = %v and one warning",
			s.Summary, s.Degraded, s.Warnings, pattern, degraded)
	}
}

func TestStatusReportsInvalidJoinToken(t *testing.T) {
	foreign := token.NewSecret().NewAgentToken(time.Time{}).Text()
	for _, tc := range []struct{ name, token, want string }{
		{"token from another farm", foreign, "belongs to another farm"},
		{"truncated token", foreign[:len(foreign)-9], "its token file is unusable"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				agent := f.AddAgent(func(c *node.Config) {
					testfarm.NoError(t, os.WriteFile(c.Trust.TokenFile, []byte(tc.token), 0o600))
				})

				time.Sleep(2 * time.Minute)
				wantSummary(t, agent, true,
					"^The farm needs attention: on \\S+, this node has not joined its farm: .*"+tc.want)
			})
		})
	}
}

func TestStatusReportsRevokedJoinToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		_, err := f.Nodes[0].Admin().RevokeToken(t.Context(), f.AgentToken.ID())
		testfarm.NoError(t, err)
		time.Sleep(3 * time.Minute)

		s, err := f.Nodes[1].Admin().Status(t.Context(), time.Second)
		testfarm.NoError(t, err)
		if !strings.Contains(s.Summary, "this node is locked out") || !strings.Contains(s.Summary, "was removed") {
			t.Errorf("summary = %q; want it to report that the node is locked out because its join token was removed",
				s.Summary)
		}
	})
}

// An anonymous request for a pinned private image causes a warning but does not degrade the farm.
func TestStatusWarnsWhenPrivateImagesBypassFarm(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		testfarm.PutImage(m.T, m.Farm, 4900, testfarm.SecretRepo, "1", 2048)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.SetPin, testfarm.SecretRepo+":1", imageapi.Request{})

		testfarm.StatusOf(m.T, m.Server, http.MethodGet, testfarm.SecretRepo+"/manifests/1", testfarm.AcceptAll...)
		time.Sleep(time.Minute)
		wantSummary(m.T, m.Server, false,
			"^The farm works, but private images bypass the farm: .*"+testfarm.SecretRepo)
	}, testfarm.MirrorCredentials)
}

func TestStatusReportsFullDiskOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		full := f.Nodes[2]
		full.Disk.Fill()

		testfarm.HostedAt(t, f.Nodes[0], "team/app").PushSmallImage(4901, "1")
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "secret") // avoids the warning that the farm has no users
		testfarm.PutImage(t, f, 4902, testfarm.Web, "stable", 3*mib)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), full, testfarm.Web, "stable"))

		time.Sleep(3 * time.Minute)
		wantSummary(t, f.Nodes[0], true, "^The farm needs attention: on "+full.Name()+", the disk is full")

		full.Disk.Repair()
		time.Sleep(10 * time.Minute)
		if s, _ := testfarm.StatusAt(t, full, ""); s.Degraded {
			t.Errorf("summary after repairing the disk = %q; want a healthy farm", s.Summary)
		}
	})
}

// The farm is reported as degraded as long as any container engine still runs a blocked image or has a tag for it.
func TestStatusReportsBlockedImageStillInUse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		running := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		tagged := testfarm.AttachP2pengine(t, f, f.Nodes[1])
		bad := testfarm.WebImageRef(testfarm.PutImage(t, f, 4903, testfarm.Web, "stable", 2048))
		tag := oci.Image{Repository: bad.Repository, Tag: "stable"}
		testfarm.BlockImage(t, f, tag.At(bad.Digest).String())

		running.Change(func(r *p2pengineapi.Report) {
			r.Running[bad] = 1
			r.Tags[tag] = bad.Digest
		})
		tagged.Change(func(r *p2pengineapi.Report) { r.Tags[tag] = bad.Digest })

		time.Sleep(time.Minute)
		wantSummary(t, f.Nodes[0], true,
			"the blocked image sha256:\\w+ runs on "+f.Nodes[0].Name()+", and is still tagged on 2 hosts")
		followInspectAdvice(t, f, bad.Digest)
		tagged.Change(func(*p2pengineapi.Report) {
			if !slices.Contains(tagged.Orders.Pins, tag.At(bad.Digest)) {
				t.Errorf("pins sent to the container engine = %v; want them to include the blocked image's tag",
					tagged.Orders.Pins)
			}
		})

		for _, e := range []*testfarm.ScriptedP2pengine{running, tagged} {
			e.Change(func(r *p2pengineapi.Report) { r.Running, r.Tags = nil, nil })
		}
		f.Eventually("the blocked image warning to clear", func() bool {
			return testfarm.WarningsOf(t, f, adminapi.WarnBlocked) == "[]"
		})
	})
}

// Containers that still run a previously pinned digest cause a warning but do not degrade the farm.
func TestStatusReportsOutdatedContainers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		var versions []oci.Image
		for seed := range uint64(2) {
			versions = append(versions,
				testfarm.WebImageRef(testfarm.PutImage(t, f, 4904+seed, testfarm.Web, "stable", 2048)))
			testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+versions[seed].Digest.String(),
				imageapi.Request{})
		}

		f.Nodes[1].Restart()
		otherTag := testfarm.WebImageRef(testfarm.PutImage(t, f, 4906, testfarm.Web, "other", 2048))
		for i, running := range []oci.Image{versions[1], versions[0], otherTag} {
			testfarm.AttachP2pengine(t, f, f.Nodes[i]).Change(func(r *p2pengineapi.Report) { r.Running[running] = 1 })
		}

		time.Sleep(time.Minute)
		wantSummary(t, f.Nodes[0], false,
			"^The farm works, but 1 of 2 hosts are running an older version .*"+testfarm.WebStable)
		wantSummary(t, f.Nodes[0], false, "`p2pctl image inspect [a-z./]*"+testfarm.WebStable+"`")
		followInspectAdvice(t, f, versions[1].Digest)
	})
}

// followInspectAdvice runs the p2pctl image inspect command in the first warning's advice. The result must describe the
// given digest and report the hosts that run the image.
func followInspectAdvice(t *testing.T, f *testfarm.Farm, want oci.Digest) {
	t.Helper()
	s, err := f.Nodes[0].Admin().Status(t.Context(), 0)
	testfarm.NoError(t, err)
	_, target, _ := strings.Cut(s.Warnings[0].Advice, "`p2pctl image inspect ")
	target, _, _ = strings.Cut(target, "`")

	r := testfarm.RunImageCommand(t, f, imageapi.Inspect, target, imageapi.Request{})
	if !strings.Contains(fmt.Sprint(r.Images, r.Blocks), want.String()) || len(r.Engines)+len(r.RunsOn) == 0 {
		t.Errorf("image inspect %s = %+v; want digest %s and its hosts", target, r, want)
	}
}

func TestStatusDegradesOnSecondUpstreamError(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		f.Hub.MustFault(hub.Fault{Ref: "broken", Do: hub.Status, Status: http.StatusInternalServerError})
		for _, degraded := range []bool{false, true} {
			testfarm.StatusOf(t, f.Nodes[0], http.MethodHead, testfarm.Web+"/manifests/broken", testfarm.AcceptAll...)
			wantSummary(t, f.Nodes[0], degraded, "docker.io fails on 1 of 1 members")
			time.Sleep(time.Minute)
		}
	})
}

func TestWarmCommandResolvesTagToPinnedDigest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		good := testfarm.WebImageRef(testfarm.PutImage(t, f, 4907, testfarm.Web, "stable", 2048))
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.BlockImage(t, f,
			testfarm.WebImageRef(testfarm.PutImage(t, f, 4908, testfarm.Web, "stable", 2048)).String())

		r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, FollowPins: true})
		if r.Images[0].Name.Digest != good.Digest {
			t.Errorf("warmed image = %s; want the pinned image %s", r.Images[0].Name, good)
		}
	})
}

// A new host skips the images of superseded and failed deployments, and unpacks pinned images before other images.
func TestNewHostUnpacksPinnedImagesFirst(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		testfarm.AttachP2pengine(t, f, f.Nodes[0])
		deploy := func(seed uint64, end imageapi.Command) oci.Image {
			i := testfarm.WebImageRef(testfarm.PutImage(t, f, seed, testfarm.Web, "stable", 2048))
			testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
				imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true, Hold: true})
			testfarm.RunImageCommand(t, f, end, testfarm.WebStable+"@"+i.Digest.String(), imageapi.Request{})
			return i
		}

		deploy(4909, imageapi.SetPin) // the next deployment supersedes this one
		wanted := deploy(4910, imageapi.SetPin)
		deploy(4911, imageapi.ReleaseHolds) // simulates a failed deployment
		testfarm.PutImage(t, f, 4912, "a/first", "1", 2048)
		testfarm.RunImageCommand(t, f, imageapi.Warm, "a/first:1",
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})

		engine := testfarm.AttachP2pengine(t, f, f.AddAgent(nil))
		time.Sleep(time.Minute)
		engine.Change(func(*p2pengineapi.Report) {
			got := engine.Orders.Images
			if len(got) != 2 || got[0].Image != wanted || got[1].Image.Repository.Path != "a/first" {
				t.Errorf("Orders.Images = %+v; want %s followed by a/first", got, wanted)
			}
		})
	})
}

func TestShutdownDoesNotWaitForLongPoll(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		client := f.Nodes[0].Admin()
		orders, err := client.EngineOrders(t.Context(), p2pengineapi.Report{})
		testfarm.NoError(t, err)

		var poll sync.WaitGroup
		defer poll.Wait()
		returned := make(chan error, 1)
		poll.Go(func() {
			_, err := client.EngineOrders(t.Context(), p2pengineapi.Report{Version: orders.Version})
			returned <- err
		})
		time.Sleep(time.Second)
		if len(returned) > 0 {
			t.Fatalf("EngineOrders() returned before Stop() with error %v; want it to be pending", <-returned)
		}

		start := time.Now()
		f.Nodes[0].Stop()
		if took := time.Since(start); took > 2*time.Second {
			t.Errorf("Stop() took %v; want at most 2s", took)
		}
	})
}

func TestProbeTimesOutWhenPartitioned(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		f.Network.Partition(f.Nodes[1].Host, f.Nodes[0].Host)
		f.Network.Partition(f.Nodes[1].Host, f.HubHost)

		start := time.Now()
		probes, err := f.Nodes[1].Admin().Probe(t.Context())
		testfarm.NoError(t, err)
		testfarm.WantWithin(t, "Probe()", time.Since(start), 10*time.Second)
		if len(probes.Members) != 1 || probes.Members[0].Error == "" || probes.Upstreams[oci.DockerHub] == "" {
			t.Errorf("probes = %+v; want errors for the server and the upstream", probes)
		}
	})
}
