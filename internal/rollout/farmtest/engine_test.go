package farmtest

import (
	"fmt"
	"io/fs"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestWarmLimitsParallelEnginePulls(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		// Use a single server, because the limit can be exceeded just after a leader election.
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		var engines []*testfarm.ScriptedP2pengine
		for _, n := range f.Nodes {
			engines = append(engines, testfarm.AttachP2pengine(t, f, n))
		}

		name := testfarm.WebImageRef(testfarm.PutImage(t, f, 2700, testfarm.Web, "stable", 2048))
		q := imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true, Parallel: "50%"}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)

		for done := range len(engines) {
			var pulling []*testfarm.ScriptedP2pengine
			f.Eventually(fmt.Sprint("the next pulls to start after ", done, " hosts finished"), func() bool {
				r := testfarm.RunImageCommand(t, f, imageapi.Progress, name.String(), q)
				pulling = slices.DeleteFunc(slices.Clone(engines), func(e *testfarm.ScriptedP2pengine) bool {
					return !e.MayPull(name)
				})
				if len(pulling) > 2 || r.Ready() > done {
					t.Fatalf("%d engines are pulling, hosts = %+v; want at most 2 pulling and %d ready",
						len(pulling), r.Hosts, done)
				}

				queued := len(slices.DeleteFunc(slices.Clone(r.Hosts), func(h imageapi.Host) bool {
					return h.Step != imageapi.Queued
				}))
				return r.Ready() == done &&
					len(pulling) == min(2, len(engines)-done) && done+len(pulling)+queued == len(engines)
			})
			pulling[0].Set(name, p2pengineapi.ImageState{Present: true})
		}
	})
}

// Moving a pin updates the tag in each container engine, and reports the hosts that could not be updated (P7).
func TestPinUpdatesEngineTags(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2)
		good := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		full := testfarm.AttachP2pengine(t, f, f.Nodes[1])
		old := testfarm.WebImageRef(testfarm.PutImage(t, f, 2710, testfarm.Web, "stable", 2048))
		next := testfarm.WebImageRef(testfarm.PutImage(t, f, 2711, testfarm.Web, "stable", 2048))
		tag := oci.Image{Repository: old.Repository, Tag: "stable"}
		for _, e := range []*testfarm.ScriptedP2pengine{good, full} {
			e.Change(func(r *p2pengineapi.Report) {
				r.Tags[tag] = old.Digest
				r.Running[old] = 1
			})
		}
		testfarm.RunImageCommand(t, f, imageapi.SetPin, tag.At(old.Digest).String(), imageapi.Request{})

		full.Set(next, p2pengineapi.ImageState{Error: "not enough space"})
		q := imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true, Parallel: "1", Hold: true}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)
		f.Eventually("the healthy host to acquire the pull slot", func() bool { return good.MayPull(next) })
		good.Set(next, p2pengineapi.ImageState{Present: true})
		f.Eventually("one host to be ready and the other to report insufficient space", func() bool {
			r := testfarm.RunImageCommand(t, f, imageapi.Progress, next.String(), q)
			return r.Ready() == 1 && strings.Contains(fmt.Sprint(r.Hosts), "not enough space")
		})

		engines := testfarm.RunImageCommand(t, f, imageapi.Inspect, testfarm.WebStable, imageapi.Request{}).Engines
		if len(engines) != 2 {
			t.Errorf("inspect returned %d engines; want 2", len(engines))
		}
		for _, e := range engines {
			if e.Tags[tag] != old.Digest || e.Running[old] != 1 {
				t.Errorf("engine before moving the pin = %+v; want the old digest to be tagged and running", e)
			}
		}

		r := testfarm.RunImageCommand(t, f, imageapi.SetPin, tag.At(next.Digest).String(), imageapi.Request{})
		if len(r.Engines) != 1 ||
			r.Engines[0].Tags[tag] != next.Digest || len(r.Failed) != 1 || r.Failed[0].ID != f.Nodes[1].ID() {
			t.Errorf("pin = %+v; want the tag to be updated on the first host and a failure on the second", r)
		}
		if got := testfarm.WarningsOf(t, f, adminapi.WarnTag); strings.Count(got, "a different digest") != 1 {
			t.Errorf("warnings = %s; want one about the engine's tag", got)
		}

		other := testfarm.WebImageRef(testfarm.PutImage(t, f, 2712, testfarm.Web, "other", 2048))
		testfarm.RunImageCommand(t, f, imageapi.Warm, other.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})
		f.Eventually("the failing host to start pulling another image", func() bool { return full.MayPull(other) })

		back := testfarm.RunImageCommand(t, f, imageapi.Previous, testfarm.WebStable, imageapi.Request{})
		if back.Images[0].Name.Digest != old.Digest || back.History[0].EngineHosts != "all" {
			t.Errorf("rollback target = %+v; want the old digest and EngineHosts = all", back)
		}
	})
}

// A hold (the temporary pin used during a deployment) does not change tags in container engines. It expires
// automatically if p2pctl and its server are killed before they release it.
func TestTemporaryPinExpiresWithoutChangingEngineTags(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		engine := testfarm.AttachP2pengine(t, f, f.Nodes[3])
		old := testfarm.PutImage(t, f, 2715, testfarm.Web, "stable", 2048)
		engine.Set(testfarm.WebImageRef(old), p2pengineapi.ImageState{Present: true})
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})

		next := testfarm.PutImage(t, f, 2716, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true, Hold: true})
		testfarm.WantStable(t, old, f.Nodes...)
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPin); got != "[]" {
			t.Errorf("pin warnings = %s; want no expiry warning for a temporary hold", got)
		}

		killed := f.Nodes[0]
		f.Kill(killed)
		f.Remove(killed)
		time.Sleep(time.Minute)
		f.Eventually("the temporary pin to expire", func() bool {
			return len(testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).Pins) == 0
		})
		testfarm.WantStable(t, next, f.Nodes...)

		err := tryCommand(t, f.Nodes[0], imageapi.History, testfarm.WebStable)
		if !strings.Contains(fmt.Sprint(err), "not found") {
			t.Errorf("tag history after the temporary pin expired = %v; want a not-found error", err)
		}
		engine.Change(func(r *p2pengineapi.Report) {
			if len(r.Tags) > 0 {
				t.Errorf("engine tags = %v; want none", r.Tags)
			}
		})
	})
}

// Warming reports hosts that do not run p2pengine, and pinning reports engines that do not use the mirror.
func TestEngineMisconfigurationIsReported(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(i int, c *node.Config) {
			if i == 2 {
				c.HostFiles = fstest.MapFS{"run/docker.sock": {}, "etc/docker/daemon.json": {Data: []byte("{}")}}
			}
		}})
		server, unconfigured := f.Nodes[0], f.Nodes[2]
		testfarm.AttachP2pengine(t, f, f.Nodes[1])
		testfarm.PutImage(t, f, 2720, testfarm.Web, "stable", 2048)

		r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true})
		if r.Started || !advisesP2pengine(r.Hosts, unconfigured) {
			t.Errorf("warm = %+v; want a failure that identifies the agent without p2pengine", r)
		}
		isServer := func(h imageapi.Host) bool { return h.ID == server.ID() }
		if len(r.Hosts) != 2 || slices.ContainsFunc(r.Hosts, isServer) {
			t.Errorf("hosts of the warm-up = %+v; want all but the server without an engine", r.Hosts)
		}

		r = testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		if !slices.ContainsFunc(r.Engines, func(e imageapi.Engine) bool {
			return e.ID == unconfigured.ID() && e.NoMirror
		}) {
			t.Errorf("pin returned engines %+v; want NoMirror to be set for the unconfigured agent", r.Engines)
		}
		if got := testfarm.WarningsOf(t, f, adminapi.WarnEngine); strings.Count(got, "so it ignores pins") != 1 {
			t.Errorf("warnings = %s; want one about the engine without the mirror", got)
		}
	})
}

func advisesP2pengine(hosts []imageapi.Host, n *testfarm.Node) bool {
	return slices.ContainsFunc(hosts, func(h imageapi.Host) bool {
		return h.ID == n.ID() && strings.Contains(h.Error, "systemctl enable --now p2pengine")
	})
}

// A server takes part in an engine warm-up unless it is known to have no engine, even if it has never served a pull.
func TestWarmSkipsOnlyServersWithoutEngine(t *testing.T) {
	for name, c := range map[string]struct {
		host           fs.FS
		inPod, skipped bool
	}{
		"no engine":          {host: fstest.MapFS{}, skipped: true},
		"server pod":         {inPod: true, skipped: true},
		"running Docker":     {host: fstest.MapFS{"run/docker.sock": {}}},
		"stopped Docker":     {host: fstest.MapFS{"usr/bin/dockerd": {}}},
		"stopped containerd": {host: fstest.MapFS{"usr/local/bin/containerd": {}}},
		"Podman":             {host: fstest.MapFS{"usr/bin/podman": {}}},
		"k3s":                {host: fstest.MapFS{"run/k3s/containerd/containerd.sock": {}}},
		"hidden host":        {},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, cfg *node.Config) {
					if i == 0 {
						cfg.HostFiles, cfg.InPod = c.host, c.inPod
					}
				}})
				testfarm.AttachP2pengine(t, f, f.Agents()[0])
				testfarm.PutImage(t, f, 2721, testfarm.Web, "stable", 2048)

				r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
					imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true})
				if r.Started != c.skipped || advisesP2pengine(r.Hosts, f.Servers()[0]) == c.skipped {
					t.Errorf("warm = %+v; want the server to be skipped: %t", r, c.skipped)
				}
				if len(r.Failed) > 0 {
					t.Errorf("warm warns about %+v; want no warning", r.Failed)
				}
			})
		})
	}
}

// No request makes a server look as if it had an engine: neither a push, nor a refused or successful pull.
func TestWarmSkipsEnginelessServerAfterRequests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			c.AnonymousWrites = false
		}})
		server, agent := f.Servers()[0], f.Agents()[0]
		testfarm.SetUser(t, f, server, "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		testfarm.AttachP2pengine(t, f, agent)
		testfarm.PutImage(t, f, 2722, testfarm.Web, "stable", 2048)

		const repo = "farm.internal/team/app"
		image := testfarm.RandomImage(t, 2723, "amd64")
		for _, n := range []*testfarm.Node{agent, server} {
			f.Eventually("the push to succeed", func() bool {
				const registry = "http://alice:a@127.0.0.1:5000"
				return images.PushWith(t.Context(), n.Client(), image, registry, repo, "1", images.Auth{}) == nil
			})
		}
		server.Request(t.Context(), http.MethodGet, repo+"/manifests/1")
		server.Request(t.Context(), http.MethodGet, repo+"/manifests/1", "Authorization", testfarm.BasicAuth("alice:a"))

		r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100, Engine: true})
		if !r.Started {
			t.Errorf("warm = %+v; want it to skip the server", r.Hosts)
		}
	})
}

// A pin with a TTL reports its expiry in a warning and a metric. A pin without a TTL causes no warning.
func TestPinWithTTLWarnsAboutExpiry(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		f.SettleCatalog(f.Nodes...)
		testfarm.WantStable(t, testfarm.PutImage(t, f, 2730, testfarm.Web, "stable", 2048), f.Nodes...)

		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{TTLSeconds: testfarm.Hour})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPin); !strings.Contains(got, "expires at") {
			t.Errorf("warnings = %s; want an expiry warning", got)
		}
		if got := f.Nodes[0].Metric("p2pd_pin_remaining_seconds"); math.IsNaN(got) || math.Abs(got-3600) > 60 {
			t.Errorf("p2pd_pin_remaining_seconds = %v; want within 60 of 3600", got)
		}

		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnPin); got != "[]" {
			t.Errorf("warnings for a permanent pin = %s; want none", got)
		}
	})
}

// A tag's history keeps the last 20 pinned digests, and commands accept abbreviations of these digests.
func TestPinHistoryIsBoundedAndResolvesShortDigests(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		var pinned []oci.Digest
		for seed := range uint64(22) {
			pinned = append(pinned,
				testfarm.WebImageRef(testfarm.PutImage(t, f, 2740+seed, testfarm.Web, "stable", 2048)).Digest)
			for range 2 {
				testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+pinned[seed].String(),
					imageapi.Request{})
			}
		}

		history := testfarm.RunImageCommand(t, f, imageapi.History, testfarm.WebStable, imageapi.Request{}).History
		if len(history) != 20 ||
			history[0].Digest != pinned[21] || !history[0].Current || history[19].Digest != pinned[2] {
			t.Errorf("history = %+v; want the last 20 digests, starting with the current digest", history)
		}

		for _, short := range []string{pinned[5].Hex()[:8], pinned[5].String()[:19], pinned[5].Hex()} {
			got := testfarm.RunImageCommand(t, f, imageapi.Inspect, testfarm.Web+"@"+short,
				imageapi.Request{}).Images[0].Name.Digest
			if got != pinned[5] {
				t.Errorf("inspect @%s = %s; want %s", short, got, pinned[5])
			}
		}

		for name, want := range map[string]string{
			testfarm.WebStable + "@00000000":           "not found",
			"team/other:stable@" + pinned[5].Hex()[:8]: "not found",
			testfarm.WebStable + "@abc":                "six hex digits",
		} {
			_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.SetPin,
				imageapi.Request{Images: []string{name}})
			if !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("pin %s = %v; want an error containing %q", name, err, want)
			}
		}
	})
}

// A new host can pull pinned and running images after they have been deleted from the upstream (P3).
func TestImagesInUseSurviveUpstreamDeletion(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		change := func(i int, c *node.Config) {
			c.Replicas.Copies = 2
			c.Replicas.MinCopies = 1
		}
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1, Change: change})
		running := testfarm.PutImage(t, f, 2770, testfarm.Web, "old", mib)
		pinned := testfarm.PutImage(t, f, 2771, testfarm.Web, "stable", mib)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.AttachP2pengine(t, f,
			f.Nodes[3]).Change(func(r *p2pengineapi.Report) { r.Running[testfarm.WebImageRef(running)] = 2 })

		for _, i := range []*images.Image{running, pinned} {
			f.Eventually("two servers to store the image", func() bool {
				r, _ := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Inspect,
					imageapi.Request{Images: []string{testfarm.WebImageRef(i).String()}})
				return len(r.Images) > 0 && len(slices.DeleteFunc(r.Images[0].Hosts, func(id string) bool {
					return id == f.Nodes[3].ID()
				})) >= 2
			})
		}

		for _, kind := range []hub.Kind{hub.Manifest, hub.Blob} {
			f.Hub.MustFault(hub.Fault{Kind: kind, Do: hub.Status, Status: http.StatusNotFound})
		}
		late := f.AddAgent(func(c *node.Config) { change(4, c) })
		for _, reference := range []string{"stable", running.Digest.String()} {
			f.Eventually("a successful pull of "+reference, func() bool {
				return testfarm.PullImage(t.Context(), late, testfarm.Web, reference) == nil
			})
		}
	})
}

// A host cannot make the farm download a private image by reporting that it runs the image (P12).
func TestPrivateImageNotFetchedWhenReportedAsRunning(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, true, nil)
		secret := testfarm.PutImage(t, f, 2775, testfarm.SecretRepo, "stable", 2048)
		name := testfarm.WebImageRef(secret)
		name.Repository.Path = testfarm.SecretRepo
		testfarm.AttachP2pengine(t, f, f.Nodes[0]).Change(func(r *p2pengineapi.Report) { r.Running[name] = 1 })

		time.Sleep(5 * time.Minute)
		f.Eventually("the upstream to send 4 authentication challenges", func() bool {
			if testfarm.UpstreamBytes(f, secret.Layers[0].Digest) > 0 {
				t.Fatal("private layer was downloaded from the upstream; want no download")
			}
			return f.Hub.Stats().Challenges >= 4
		})
	})
}

func TestPinWarnsWhenImageExceedsHostedLimit(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Store.MaxHosted = 3 * mib })
		testfarm.PutImage(t, f, 2780, testfarm.Web, "stable", 2*mib)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		awaitHolders(t, f, testfarm.WebStable, 1)

		second := testfarm.PutImage(t, f, 2781, testfarm.Web, "other", 2*mib)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.Web+":other", imageapi.Request{})
		f.Eventually("a warning that the pinned image exceeds hosted.max_size", func() bool {
			got := testfarm.WarningsOf(t, f, adminapi.WarnImageSpace)
			return strings.Contains(got,
				second.Digest.String()[:19]+" (docker.io/"+testfarm.Web+":other): ") &&
				strings.Contains(got, "cannot keep a copy of the pinned image") &&
				strings.Contains(got, "hosted.max_size")
		})
		if got := testfarm.UpstreamBytes(f, second.Layers[0].Digest); got != 0 {
			t.Errorf("the upstream sent %d bytes of the image that does not fit; want none", got)
		}
	})
}

// Before a warm-up job starts, the node checks that each layer exists and looks up its actual size.
func TestWarmValidatesManifestLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		var large, missing []oci.Descriptor
		for seed := range uint64(4) {
			large = append(large, oci.Descriptor{
				MediaType: "a/b",
				Digest:    testfarm.PutBlob(t, f, 2790+seed, 2*mib, testfarm.Web),
				Size:      1,
			})
		}
		for i := range 5000 {
			missing = append(missing,
				oci.Descriptor{MediaType: "a/b", Digest: testfarm.Sum256(fmt.Append(nil, i)), Size: 1})
		}

		for want, layers := range map[string][]oci.Descriptor{"not enough space": large, "not found": missing} {
			m := testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
				map[string]any{"config": layers[0], "layers": layers[1:]})
			if _, err := f.Hub.PutManifest(testfarm.Web, "stable", m.MediaType, m.Raw); err != nil {
				t.Fatal(err)
			}
			r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100})
			if r.Started || !strings.Contains(r.Hosts[0].Error, want) {
				t.Errorf("warm = %+v; want an error containing %q", r.Hosts, want)
			}
		}

		if s := f.Hub.Stats(); s.BlobBytes > 0 || len(s.Blobs) > len(large)+1 {
			t.Errorf("upstream sent %d bytes and received requests for %d blobs; want 0 bytes and at most %d blobs",
				s.BlobBytes, len(s.Blobs), len(large)+1)
		}
	})
}

// The token that lets an engine pull a warmed image is valid only for that image's repository (P6). The token can leak,
// because Docker also sends it to any URLs that a manifest lists.
func TestEngineGrantIsScopedToRepository(t *testing.T) {
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) {
		engine := testfarm.AttachP2pengine(m.T, m.Farm, m.Agent)
		warm := imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true}
		public := testfarm.PutImage(m.T, m.Farm, 4800, testfarm.Web, "1", 2048)
		secret := testfarm.PutImage(m.T, m.Farm, 4801, testfarm.SecretRepo, "1", 2048)

		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Warm, testfarm.Web+":1", warm)
		m.Eventually("the engine's pull to be scheduled",
			func() bool { return engine.MayPull(testfarm.WebImageRef(public)) })
		header := append([]string{"User-Agent", p2pengineapi.UserAgent(engine.Grant())}, testfarm.AcceptAll...)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Warm, testfarm.SecretRepo+":1", warm)

		own := testfarm.StatusOf(m.T, m.Agent, http.MethodGet, testfarm.Web+"/manifests/"+public.Digest.String(),
			header...)
		other := testfarm.StatusOf(m.T, m.Agent, http.MethodGet,
			testfarm.SecretRepo+"/manifests/"+secret.Digest.String(), header...)
		if own != http.StatusOK || other != http.StatusForbidden {
			m.T.Errorf("GET manifest = %d in the granted repository and %d in another; want 200 and 403", own, other)
		}
	}, testfarm.MirrorCredentials)
}

// A certificate that is added after setup has no effect, because hosts.toml does not list it.
func TestStatusWarnsAboutUnlistedCertificate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const dir = "etc/containerd/certs.d/ghcr.io/"
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.HostFiles = fstest.MapFS{
				dir + "hosts.toml": {Data: []byte(`[host."http://` + c.Registry.Listen[0] + `"]`)},
				dir + "ca.crt":     {},
			}
		})

		if got := testfarm.WarningsOf(t, f, adminapi.WarnEngine); !strings.Contains(got, "ca.crt") {
			t.Errorf("warnings = %s; want one about ca.crt", got)
		}
	})
}

// p2pengine needs a moment to reconnect to a node that has restarted, which must not fail a deployment.
func TestWarmWaitsForP2pengineAfterRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 4)
		image := testfarm.WebImageRef(testfarm.PutImage(t, f, 2840, testfarm.Web, "stable", 2048))
		node := f.Nodes[3]
		node.Restart()

		reported := make(chan error)
		go func() {
			time.Sleep(2 * time.Second)
			_, err := node.Admin().EngineOrders(t.Context(), p2pengineapi.Report{Engine: "docker"})
			reported <- err
		}()
		time.Sleep(time.Second)

		r := testfarm.RunImageCommand(t, f, imageapi.Warm, image.String(),
			imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true, Hosts: node.Name(), MinHostsPercent: 100})
		if err := <-reported; err != nil || !r.Started {
			t.Errorf("report = %v, started = %t, hosts = %+v; want the job to start", err, r.Started, r.Hosts)
		}
	})
}
