package farmtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	emptypb "google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/node"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// awaitHolders waits until exactly the given number of hosts have all layers of image.
func awaitHolders(t *testing.T, f *testfarm.Farm, image string, hosts int) {
	t.Helper()
	f.Eventually(fmt.Sprint(image, " to be stored on ", hosts, " hosts"), func() bool {
		return len(testfarm.RunImageCommand(t, f, imageapi.Inspect, image, imageapi.Request{}).Images[0].Hosts) == hosts
	})
}

// Once any host has resolved a pinned tag to its new digest, no host returns the old digest (P7).
func TestPinSwitchesAllHostsAtomically(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 4, testfarm.TagTTL(time.Millisecond))
		old := testfarm.PutImage(t, f, 1400, testfarm.Web, "stable", mib)
		testfarm.WantStable(t, old, f.Nodes[3])

		next := testfarm.PutImage(t, f, 1401, testfarm.Web, "stable", 2*mib)
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
			imageapi.Request{TTLSeconds: testfarm.Hour, Hold: true})
		later := testfarm.PutImage(t, f, 1402, testfarm.Web, "stable", mib)
		awaitHolders(t, f, testfarm.Web+"@"+next.Digest.String(), 4)
		testfarm.WantStable(t, old, f.Nodes...)

		var switched, pinned atomic.Bool
		var clients sync.WaitGroup
		defer clients.Wait()
		defer pinned.Store(true)
		for _, n := range f.Nodes {
			clients.Go(func() {
				for !pinned.Load() {
					if seen, got := switched.Load(), testfarm.ResolveStableTag(t, n); got == next.Digest.String() {
						switched.Store(true)
					} else if seen || got != old.Digest.String() {
						t.Errorf("%s resolved the tag to unexpected digest %q (new digest already seen: %v)",
							n.ID(), got, seen)
						return
					}
				}
			})
		}

		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+next.Digest.String(), imageapi.Request{})
		pinned.Store(true)
		clients.Wait()
		testfarm.WantStable(t, next, f.Nodes...)

		late := f.Add(nil)
		testfarm.WantStable(t, next, late)
		awaitHolders(t, f, testfarm.WebStable, 5)
		if got := testfarm.UpstreamBytes(f, next.Layers[0].Digest); got != next.Layers[0].Size {
			t.Errorf("the upstream sent %d bytes of the layer; want %d", got, next.Layers[0].Size)
		}

		testfarm.RunImageCommand(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, later, f.Nodes...)
	})
}

// A node learns of pins that were set while it was offline, and still applies them when it later restarts without any
// other node (P7).
func TestPinReachesOfflineNodeAndSurvivesRestart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, testfarm.TagTTL(time.Hour))
		offline := f.Nodes[2]
		testfarm.WantStable(t, testfarm.PutImage(t, f, 1410, testfarm.Web, "stable", mib), f.Nodes...)
		next := testfarm.PutImage(t, f, 1411, testfarm.Web, "stable", mib)

		offline.Stop()
		pin := func() []imageapi.Host {
			return testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+next.Digest.String(),
				imageapi.Request{TTLSeconds: testfarm.Hour}).Failed
		}
		if failed := pin(); len(failed) != 1 || failed[0].ID != offline.ID() {
			t.Errorf("pin failed on hosts %v; want only %s", failed, offline.ID())
		}

		offline.Start()
		testfarm.WantStable(t, next, offline)
		awaitHolders(t, f, testfarm.WebStable, 3) // hosted.copies defaults to 3

		for _, n := range f.Nodes {
			n.Stop()
		}
		testfarm.PutImage(t, f, 1412, testfarm.Web, "stable", mib)
		offline.Start()
		testfarm.WantStable(t, next, offline)
		testfarm.PullAt(t, testfarm.Web, next.Layers[0].Digest, offline)
		if got := testfarm.UpstreamBytes(f, next.Layers[0].Digest); got != next.Layers[0].Size {
			t.Errorf("the upstream sent %d bytes of the layer; want %d", got, next.Layers[0].Size)
		}
	})
}

// After a pin expires, the tag resolves to the upstream's current digest instead of a digest cached before the pin.
func TestPinExpiryRestoresUpstreamDigest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, testfarm.TagTTL(time.Hour))
		testfarm.WantStable(t, testfarm.PutImage(t, f, 1420, testfarm.Web, "stable", 2048), f.Nodes...)
		pinned := testfarm.WebStable + "@" + testfarm.PutImage(t, f, 1421, testfarm.Web, "stable", 2048).Digest.String()
		later := testfarm.PutImage(t, f, 1422, testfarm.Web, "stable", 2048)

		testfarm.RunImageCommand(t, f, imageapi.SetPin, pinned, imageapi.Request{})
		testfarm.RunImageCommand(t, f, imageapi.SetPin, pinned, imageapi.Request{TTLSeconds: 0.1})
		f.Eventually("the tag to resolve to the upstream's current digest", func() bool {
			return testfarm.ResolveStableTag(t, f.Nodes[0]) == later.Digest.String()
		})
	})
}

func TestPinnedImageRaisesAlarmIfPullFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		i := testfarm.PutImage(t, f, 1430, testfarm.Web, "stable", mib)
		layer := i.Layers[0].Digest
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: layer.String(), Do: hub.Status, Status: http.StatusNotFound})
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})

		err := testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable")
		alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms)
		if !strings.Contains(alarms, "a pull of the pinned image "+i.Digest.String()[:19]) {
			t.Errorf("after pull error %v, alarms = %s; want an alarm about the pinned image", err, alarms)
		}
	})
}

// stableIndex pushes a multi-platform index to the upstream with the tag "stable". It returns the index's images, one
// for each architecture.
func stableIndex(t *testing.T, f *testfarm.Farm, seed uint64, architectures ...string) (platforms []*images.Image) {
	t.Helper()
	for i, architecture := range architectures {
		image, err := images.Build(t.Context(), t.TempDir(), images.Spec{
			Layers:   images.RandomLayers(seed+uint64(i), mib),
			Platform: v1.Platform{OS: "linux", Architecture: architecture},
		})
		if err != nil {
			t.Fatal(err)
		}
		platforms = append(platforms, image)
	}

	index, err := images.Index(platforms...)
	if err != nil || index.AddTo(f.Hub, testfarm.Web, "stable") != nil {
		t.Fatal("cannot create the index: ", err)
	}
	return platforms
}

func TestWarmUsesEachHostsPlatform(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		architectures := []string{"amd64", "arm64", "s390x"}
		f := testfarm.RolloutFarm(t, 2,
			func(i int, c *node.Config) { c.Rollout.Platform = "linux/" + architectures[i] })
		platforms := stableIndex(t, f, 1440, architectures...)

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		for i, n := range f.Nodes {
			testfarm.PullAt(t, testfarm.Web, platforms[i].Layers[0].Digest, n)
			f.Eventually("the layer to be reported as served from disk", func() bool {
				return n.MustStatus().Served.Disk.Bytes == platforms[i].Layers[0].Size
			})
		}
		if got := testfarm.UpstreamBytes(f, platforms[2].Layers[0].Digest); got != 0 {
			t.Errorf("upstream sent %d bytes for an unused platform; want 0", got)
		}
	})
}

// Warm layers are not evicted. A host that has no space for another warm image reports this before downloading it.
func TestWarmReservesCacheSpace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		kept := testfarm.PutImage(t, f, 1450, testfarm.Web, "stable", 3*mib).Layers[0]
		other := testfarm.PutImage(t, f, 1451, testfarm.Web, "other", 3*mib).Layers[0]
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

		f.Nodes[0].Restart()
		for seed := range uint64(4) {
			testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 1452+seed, 3*mib/2, testfarm.Web), f.Nodes...)
		}
		testfarm.PullAt(t, testfarm.Web, kept.Digest, f.Nodes...)
		if testfarm.UpstreamBytes(f, kept.Digest) != kept.Size {
			t.Errorf("the upstream sent %d bytes of the warm layer; want %d", testfarm.UpstreamBytes(f, kept.Digest),
				kept.Size)
		}

		warmOther := func() imageapi.Result {
			return testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.Web+":other",
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100})
		}
		r := warmOther()
		if r.Started ||
			!strings.Contains(r.Hosts[0].Error, "not enough space") || testfarm.UpstreamBytes(f, other.Digest) != 0 {
			t.Errorf("warm with a full cache = %+v after downloading %d bytes; want an out-of-space error and 0 bytes",
				r, testfarm.UpstreamBytes(f, other.Digest))
		}

		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, imageapi.Request{TTLSeconds: 0.1})
		f.Eventually("the first warm-up job to expire and free its space", func() bool { return warmOther().Started })
	})
}

// A manifest that overstates a blob's size must not reserve space that other images need. With hosted.on_push, any
// user who can push to one repository could warm such an image.
func TestWarmIgnoresOverstatedBlobSize(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2, func(_ int, c *node.Config) {
			c.Replicas.Copies = 1
			c.Replicas.MinCopies = 1
		})
		repo := testfarm.HostedAt(t, f.Nodes[0], "stolen")
		config := repo.Blob([]byte("{}"))
		testfarm.PullAt(t, repo.Name, config.Digest, f.Nodes...) // the host without a replica now caches the blob
		config.Size = 1 << 50
		repo.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
			map[string]any{"config": config, "layers": []any{}}),
			"false")

		f.Eventually("the warm-up job to start", func() bool {
			return testfarm.RunImageCommand(t, f, imageapi.Warm, repo.Name+":false",
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}).Started
		})
		testfarm.WarmAll(t, f, repo.Name+":false", testfarm.Hour)

		testfarm.PutImage(t, f, 1460, testfarm.Web, "stable", 5000)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
	})
}

// A manifest that understates a layer's size must not make the download fail, because clients of other repositories
// may share that download.
func TestWarmIgnoresUnderstatedBlobSize(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, func(_ int, c *node.Config) {
			c.Replicas.Copies = 1
			c.Replicas.MinCopies = 1
		})
		repo := testfarm.HostedAt(t, f.Nodes[0], "stolen")
		config := repo.Blob([]byte("{}"))
		layer := repo.Blob(make([]byte, 2<<20))
		layer.Size = 1
		repo.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
			map[string]any{"config": config, "layers": []any{layer}}),
			"false")

		testfarm.WarmAll(t, f, repo.Name+":false", testfarm.Hour)
	})
}

// Private images are warmed with the farm's credentials, but clients still need their own credentials to pull them.
func TestWarmKeepsPrivateImagesPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		f.SettleCatalog(f.Nodes...)
		i := testfarm.PutImage(t, f, 1460, testfarm.SecretRepo, "stable", mib, mib)
		testfarm.WarmAll(t, f, testfarm.SecretRepo+":stable", testfarm.Hour)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.SecretRepo+":stable", imageapi.Request{})

		for _, path := range []string{"/manifests/stable", "/blobs/" + i.Layers[0].Digest.String()} {
			anonymous := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path)
			alice := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path,
				testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
			if anonymous.Status != http.StatusUnauthorized || alice.Status != http.StatusOK {
				t.Errorf("GET %s = %d without credentials and %d with credentials; want 401 and 200",
					path, anonymous.Status, alice.Status)
			}
		}

		f.Nodes[2].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/stable")
		if testfarm.HasAlarm(f.Nodes[1], "pinned") || testfarm.HasAlarm(f.Nodes[2], "pinned") {
			t.Error("an anonymous request raised an alarm about the pinned image; want no alarm")
		}

		testfarm.PutImage(t, f, 1461, testfarm.Web, "stable", 2048)
		f.Hub.SetReaders(testfarm.Web, "alice")
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Warm,
			imageapi.Request{Images: []string{testfarm.WebStable}, TTLSeconds: testfarm.Hour})
		if err == nil || !strings.Contains(err.Error(), "upstreams.docker.io.credentials") {
			t.Errorf("warming an inaccessible image = %v; want an error that mentions the credentials setting", err)
		}
	})
}

// A private image that is already warm can be pinned while the upstream is unavailable (P15).
func TestPinOfPrivateImageSucceedsDuringOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		f.SettleCatalog(f.Nodes...)
		i := testfarm.PutImage(t, f, 1462, testfarm.SecretRepo, "stable", 2048)
		testfarm.WarmAll(t, f, testfarm.SecretRepo+":stable", testfarm.Hour)

		outage := f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		time.Sleep(10 * time.Minute) // let the cached denial of anonymous access expire

		name := testfarm.SecretRepo + ":stable@" + i.Digest.String()
		if failed := testfarm.RunImageCommand(t, f, imageapi.SetPin, name, imageapi.Request{}).Failed; len(failed) > 0 {
			t.Errorf("pin failed on hosts %+v; want no failures", failed)
		}

		r := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/stable")
		if r.Status < 400 {
			t.Errorf("GET manifest without credentials = %d; want an error status", r.Status)
		}

		testfarm.PutImage(t, f, 1463, testfarm.SecretRepo, "stable", 2048) // move the upstream tag
		if err := f.Hub.ClearFault(outage); err != nil {
			t.Fatal(err)
		}
		f.Eventually("an authorized request to succeed", func() bool {
			r = f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/stable",
				testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
			return r.Status == http.StatusOK
		})
		if got := r.Header.Get("Docker-Content-Digest"); got != i.Digest.String() {
			t.Errorf("digest after the outage = %q; want the pinned digest %s", got, i.Digest)
		}
	})
}

// Pinning succeeds even if the catalog leader's disk hangs (P13).
func TestPinToleratesHungServerDisk(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3)
		frozen := f.Nodes[0].Leader()
		healthy := f.Others(frozen)[0]
		frozen.Disk.Freeze()
		defer frozen.Disk.Repair()

		// The first pin takes longer, because the farm needs 30 seconds to detect the hung disk.
		for i, limit := range []time.Duration{55 * time.Second, 15 * time.Second} {
			image := testfarm.PutImage(t, f, uint64(1463+i), testfarm.Web, "stable", 2048)
			start := time.Now()
			result, err := healthy.Admin().RunImageCommand(t.Context(), imageapi.SetPin,
				imageapi.Request{Images: []string{testfarm.WebStable + "@" + image.Digest.String()}})
			if err != nil || time.Since(start) > limit {
				t.Errorf("pin command %d returned error %v after %v; want success within %v",
					i+1, err, time.Since(start), limit)
			}
			if len(result.Failed) != 1 || result.Failed[0].ID != frozen.ID() {
				t.Errorf("pin %d failed on hosts %+v; want only the server with the hung disk", i+1, result.Failed)
			}
		}
	})
}

// After an image is removed, the next pull downloads it again, except for layers that it shares with other images.
func TestRemoveImageKeepsSharedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, testfarm.TagTTL(time.Hour))
		i := testfarm.PutImage(t, f, 1470, testfarm.Web, "stable", mib, 2*mib)
		base, err := images.Assemble(t.TempDir(), images.Spec{}, i.Layers[:1])
		if err != nil || base.AddTo(f.Hub, "team/base", "1") != nil {
			t.Fatal("cannot create the base image: ", err)
		}

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		testfarm.WarmAll(t, f, "team/base:1", testfarm.Hour)
		got := testfarm.RunImageCommand(t, f, imageapi.Inspect, testfarm.WebStable, imageapi.Request{}).Images[0]
		if got.Bytes != i.UniqueBytes() || got.SharedBytes != i.Layers[0].Size {
			t.Errorf("inspect = %+v; want %d bytes, %d of them shared", got, i.UniqueBytes(), i.Layers[0].Size)
		}

		testfarm.WantStable(t, i, f.Nodes...)
		testfarm.RunImageCommand(t, f, imageapi.Remove, testfarm.WebStable, imageapi.Request{})
		list := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).Images
		if len(list) != 1 || list[0].Name.Tag != "1" || len(list[0].Hosts) != 3 {
			t.Errorf("list = %+v; want only the base image, stored on all hosts", list)
		}

		f.Hub.Reset()
		if err := testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "stable"); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the unshared layer to be downloaded again", func() bool {
			return testfarm.UpstreamBytes(f, i.Layers[1].Digest) == i.Layers[1].Size
		})
		heads := f.Hub.Stats().ManifestHeads
		shared := testfarm.UpstreamBytes(f, i.Layers[0].Digest)
		if heads == 0 || shared != 0 {
			t.Errorf("pull sent %d HEAD requests and fetched %d shared-layer bytes; want at least 1 HEAD and 0 bytes",
				heads, shared)
		}
	})
}

func TestOnPushWarmsHostsThenCallsWebhook(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		type event struct {
			Repository, Digest, User string
			Hosts, Ready             int
		}
		var calls atomic.Int64
		var got atomic.Pointer[event]
		f := testfarm.New(t, hub.Config{})
		hook := f.Serve(func(w http.ResponseWriter, r *http.Request) {
			if e := (event{}); calls.Add(1) > 1 && json.NewDecoder(r.Body).Decode(&e) == nil {
				got.Store(&e)
			} else {
				w.WriteHeader(http.StatusBadGateway)
			}
		})

		match, _ := auth.ParsePattern("team/*")
		f.Start(testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Replicas.Copies = 1
			c.Replicas.MinCopies = 1
			c.Rollout.OnPush = []rollout.PushRule{{Match: match, Warm: "all", Webhook: hook}}
		}})

		testfarm.HostedAt(t, f.Nodes[1], "other/app").PushSmallImage(1480, "1")
		repo := testfarm.HostedAt(t, f.Nodes[1], testfarm.Web)
		i := repo.PushImage("", 1481, mib)
		name := repo.Name
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		alice := []string{"Content-Type", i.MediaType, "Authorization", "Basic YWxpY2U6YQ=="}
		f.Eventually("the node to accept the new user's credentials", func() bool {
			return testfarm.PushAs(t, f.Nodes[1], "alice", "a", testfarm.Web) == http.StatusCreated
		})

		repo.Want(http.StatusCreated, http.MethodPut, "/manifests/stable", bytes.NewReader(i.Raw), alice...)
		f.Eventually("the webhook to be called", func() bool { return got.Load() != nil })
		if want := (event{name, i.Digest.String(), "alice", 3, 3}); *got.Load() != want {
			t.Errorf("webhook event = %+v; want %+v", *got.Load(), want)
		}

		h := testfarm.RunImageCommand(t, f, imageapi.History, name+":stable", imageapi.Request{}).History[0]
		if h.User != "alice" || h.Time.IsZero() || !h.Current {
			t.Errorf("latest history entry = %+v; want alice's push", h)
		}

		list := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{Kind: imageapi.Hosted}).Images
		if len(list) != 2 || len(list[1].Hosts) != 3 {
			t.Errorf("list = %+v; want two images, with the second stored on all hosts", list)
		}

		testfarm.RunImageCommand(t, f, imageapi.SetPin, name+":stable", imageapi.Request{})
		r := repo.Want(http.StatusForbidden, http.MethodDelete, "/manifests/stable", nil, alice...)
		if !bytes.Contains(r.Body, []byte("is pinned at")) {
			t.Errorf("DELETE pinned tag = %s; want an error that mentions the pin", r.Body)
		}
	})
}

func TestAgentCannotCallServerOnlyRPCs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		victim, agent := f.Nodes[0], f.Nodes[1]
		name := "docker.io/" + testfarm.WebStable + "@" +
			testfarm.PutImage(t, f, 1490, testfarm.Web, "stable", 2048).Digest.String()

		_, err := agent.Admin().RunImageCommand(t.Context(), imageapi.SetPin, imageapi.Request{Images: []string{name}})
		if !strings.Contains(fmt.Sprint(err), "run this on a server") {
			t.Errorf("pin on an agent = %v; want an error that suggests running it on a server", err)
		}

		for _, call := range []string{
			rolloutpb.Rollout_Change_FullMethodName, rolloutpb.Rollout_RemoveCached_FullMethodName,
		} {
			if rule, _ := peers.RuleOf(call); !rule.FromServer {
				t.Errorf("RuleOf(%s) = %+v; want a server-only rule", call, rule)
			}
		}

		for _, call := range peers.Calls() {
			if !strings.Contains(call, ".Rollout/") {
				continue
			}

			var code codes.Code
			f.Eventually("the server to respond to the RPC", func() bool {
				var q proto.Message = &emptypb.Empty{}
				if call == rolloutpb.Rollout_Change_FullMethodName {
					q = &rolloutpb.ChangeRequest{Kind: rolloutpb.ChangeRequest_KIND_PIN, Images: []string{name}}
				}
				code = grpcstatus.Code(victim.DialAs(agent.Steal()).Invoke(t.Context(), call, q, &emptypb.Empty{}))
				return code != codes.Unavailable
			})
			if rule, _ := peers.RuleOf(call); (code == codes.PermissionDenied) != rule.FromServer {
				t.Errorf("%s from an agent = %v; want PermissionDenied if and only if %+v is server-only",
					call, code, rule)
			}
		}
	})
}

// A compromised agent must not be able to add images to the output of "p2pctl image inspect", because operators deploy
// the digest that it prints.
func TestAgentCannotForgeInspectResults(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		want := testfarm.PutImage(t, a.Farm, 1491, testfarm.Web, "stable", 2048)
		resp := a.Honest[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/stable",
			testfarm.AcceptAll...)
		if resp.Status != http.StatusOK {
			t.Fatalf("GET manifest = %d; want 200", resp.Status)
		}

		var r imageapi.Result
		a.Farm.Eventually("all members to respond", func() bool {
			r = testfarm.RunImageCommand(t, a.Farm, imageapi.Inspect, testfarm.WebStable, imageapi.Request{})
			return len(r.Failed) == 0
		})
		if len(r.Images) != 1 || r.Images[0].Name.Digest.String() != want.Digest.String() {
			t.Errorf("inspect %s = %+v; want only %s", testfarm.WebStable, r.Images, want.Digest)
		}
	})
}

func TestWarmReleasesSpaceAfterFailedFetch(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		missing := testfarm.PutImage(t, f, 1462, testfarm.Web, "false", 4*mib).Layers[0].Digest.String()
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    missing,
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})

		r := testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.Web+":false",
			imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100})
		f.Eventually("the layer download to fail", func() bool {
			return testfarm.RunImageCommand(t, f, imageapi.Progress, r.Images[0].Name.String(),
				imageapi.Request{}).Hosts[0].Error != ""
		})

		testfarm.PutImage(t, f, 1461, testfarm.Web, "stable", 3*mib)
		f.Eventually("the second warm-up job to start", func() bool {
			return testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable,
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}).Started
		})
	})
}

// A push does not warm an image that has too many layers. Every host keeps each warm image's layer list in memory, and
// an attacker can cheaply push many indexes that refer to the same layers.
func TestOnPushSkipsImageWithTooManyLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		checkNotWarmed(t, 1000, "")
	})
}

// A push does not warm an image that has an oversized manifest. Hosts read the manifests of all warm images
// concurrently, and an attacker can cheaply push many indexes that refer to the same manifest.
func TestOnPushSkipsOversizedManifest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		checkNotWarmed(t, 1, strings.Repeat("x", 1<<20))
	})
}

// checkNotWarmed pushes an image with the given layer count and annotation, and checks that hosted.on_push does not
// warm it.
func checkNotWarmed(t *testing.T, layers int, annotation string) {
	t.Helper()
	called := make(chan struct{}, 10)
	f := testfarm.New(t, hub.Config{})
	hook := f.Serve(func(http.ResponseWriter, *http.Request) { called <- struct{}{} })
	all, _ := auth.ParsePattern("*")
	f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
		c.Rollout.OnPush = []rollout.PushRule{{Match: all, Warm: "all", Webhook: hook}}
	}})

	repo := testfarm.HostedAt(t, f.Nodes[0], "stolen")
	layer := repo.Blob([]byte("{}"))
	repo.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest, map[string]any{
		"config":      layer,
		"layers":      slices.Repeat([]any{layer}, layers),
		"annotations": map[string]string{"a": annotation},
	}), "huge")

	f.Eventually("the webhook to be called", func() bool { return len(called) > 0 })
	got := testfarm.RunImageCommand(t, f, imageapi.Inspect, repo.Name+":huge", imageapi.Request{}).Images[0]
	if !got.WarmUntil.IsZero() {
		t.Errorf("WarmUntil = %v; want zero (not warmed)", got.WarmUntil)
	}
}

// An agent must not be able to make the image list show one platform's digest for a multi-platform tag, because an
// operator might pin that digest for all hosts. Upstreams return such a digest if a request does not accept indexes.
func TestAgentCannotNarrowTagToOnePlatform(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		victim, agent := f.Nodes[0], f.Nodes[1]
		amd := testfarm.PutImage(t, f, 1492, testfarm.Web, "amd64", 2048)
		platform := testfarm.Document{Digest: testfarm.Sum256(amd.Raw), MediaType: amd.MediaType, Raw: amd.Raw}
		index := testfarm.ManifestOf(t, v1.MediaTypeImageIndex, map[string]any{
			"manifests": []oci.Descriptor{
				{MediaType: platform.MediaType, Digest: platform.Digest, Size: int64(len(platform.Raw))},
			},
		})

		conn := victim.DialAs(agent.Steal())
		resolve := func(response testfarm.Document, accept ...string) {
			// The mock registry ignores the Accept header, so set its response explicitly.
			if _, err := f.Hub.PutManifest(testfarm.Web, "stable", response.MediaType, response.Raw); err != nil {
				t.Fatal(err)
			}
			for _, q := range []*trackerpb.DocumentRequest{
				{Kind: trackerpb.DocumentRequest_KIND_RESOLVE_TAG, Reference: "stable", Accept: accept},
				{Kind: trackerpb.DocumentRequest_KIND_GET_MANIFEST, Reference: response.Digest.String()},
			} {
				q.Upstream = oci.DockerHub
				q.Repository = testfarm.Web
				f.Eventually("the Document RPC to succeed", func() bool {
					r, err := conn.Tracker.Document(t.Context(), q)
					return err == nil && r.GetError() == nil
				})
			}
		}

		resolve(index, oci.ManifestTypes()...)
		resolve(platform, platform.MediaType)

		for _, c := range []imageapi.Command{imageapi.List, imageapi.Inspect} {
			images := testfarm.RunImageCommand(t, f, c, testfarm.WebStable, imageapi.Request{}).Images
			if len(images) != 1 || images[0].Name.Tag != "stable" || images[0].Name.Digest != index.Digest {
				t.Errorf("%s command returned images %+v; want the tag to resolve to index %s", c, images, index.Digest)
			}
		}
	})
}

// A failed range request for a pinned image raises an alarm. Engines send range requests when they resume a download
// or read a layer in chunks.
func TestPinnedImageRaisesAlarmIfRangeRequestFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		i := testfarm.PutImage(t, f, 7720, testfarm.Web, "stable", 3*mib)
		layer := i.Layers[0].Digest.String()
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    layer,
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})

		r := f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/blobs/"+layer, "Range", "bytes=1000-")
		if r.Status < 400 {
			t.Fatalf("range request for a missing layer = %d; want an error status", r.Status)
		}
		alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms)
		if !strings.Contains(alarms, "a pull of the pinned image") {
			t.Errorf("alarms after a %d response = %s; want an alarm about the failed pull", r.Status, alarms)
		}
	})
}
