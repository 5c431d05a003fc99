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

// awaitHolders waits until so many hosts have all layers of an image.
func awaitHolders(t *testing.T, f *testfarm.Farm, image string, hosts int) {
	t.Helper()
	f.Eventually(fmt.Sprint(image, " on ", hosts, " hosts"), func() bool {
		return len(testfarm.Operate(t, f, imageapi.Inspect, image, imageapi.Request{}).Images[0].Hosts) == hosts
	})
}

// P7.
func TestAllHostsSwitchAtTheSameMoment(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 4, testfarm.TagTTL(time.Millisecond))
		old := testfarm.PutImage(t, f, 1400, testfarm.Web, "stable", mib)
		testfarm.WantStable(t, old, f.Nodes[3])
		next := testfarm.PutImage(t, f, 1401, testfarm.Web, "stable", 2*mib)
		testfarm.Operate(t, f, imageapi.Warm, testfarm.WebStable,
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
					if seen, got := switched.Load(), testfarm.StableAt(t, n); got == next.Digest.String() {
						switched.Store(true)
					} else if seen || got != old.Digest.String() {
						t.Errorf("%s resolves the tag to %q; another host had switched before: %v", n.ID(), got, seen)
						return
					}
				}
			})
		}
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable+"@"+next.Digest.String(), imageapi.Request{})
		pinned.Store(true)
		clients.Wait()
		testfarm.WantStable(t, next, f.Nodes...)

		late := f.Add(nil)
		testfarm.WantStable(t, next, late)
		awaitHolders(t, f, testfarm.WebStable, 5)
		if got := testfarm.UpstreamBytes(f, next.Layers[0].Digest); got != next.Layers[0].Size {
			t.Errorf("the upstream sent %d bytes of the layer; want %d", got, next.Layers[0].Size)
		}
		testfarm.Operate(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.WantStable(t, later, f.Nodes...)
	})
}

// P7.
func TestAMemberGetsThePinsThatItMissedAndKeepsThemAlone(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, testfarm.TagTTL(time.Hour))
		away := f.Nodes[2]
		testfarm.WantStable(t, testfarm.PutImage(t, f, 1410, testfarm.Web, "stable", mib), f.Nodes...)
		next := testfarm.PutImage(t, f, 1411, testfarm.Web, "stable", mib)
		away.Stop()
		pin := func() []imageapi.Host {
			return testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable+"@"+next.Digest.String(),
				imageapi.Request{TTLSeconds: testfarm.Hour}).Failed
		}
		if failed := pin(); len(failed) != 1 || failed[0].ID != away.ID() {
			t.Errorf("pin has not reached %v; want %s", failed, away.ID())
		}
		away.Start()
		testfarm.WantStable(t, next, away)
		awaitHolders(t, f, testfarm.WebStable, 3) // hosted.copies
		for _, n := range f.Nodes {
			n.Stop()
		}
		testfarm.PutImage(t, f, 1412, testfarm.Web, "stable", mib)
		away.Start()
		testfarm.WantStable(t, next, away)
		testfarm.PullAt(t, testfarm.Web, next.Layers[0].Digest, away)
		if got := testfarm.UpstreamBytes(f, next.Layers[0].Digest); got != next.Layers[0].Size {
			t.Errorf("the upstream sent %d bytes of the layer; want %d", got, next.Layers[0].Size)
		}
	})
}

func TestAPinEndsByItselfAndNoOlderDigestComesBack(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, testfarm.TagTTL(time.Hour))
		testfarm.WantStable(t, testfarm.PutImage(t, f, 1420, testfarm.Web, "stable", 2048), f.Nodes...)
		pinned := testfarm.WebStable + "@" + testfarm.PutImage(t, f, 1421, testfarm.Web, "stable", 2048).Digest.String()
		later := testfarm.PutImage(t, f, 1422, testfarm.Web, "stable", 2048)
		testfarm.Operate(t, f, imageapi.SetPin, pinned, imageapi.Request{})
		testfarm.Operate(t, f, imageapi.SetPin, pinned, imageapi.Request{TTLSeconds: 0.1})
		f.Eventually("the upstream's digest", func() bool {
			return testfarm.StableAt(t, f.Nodes[0]) == later.Digest.String()
		})
	})
}

func TestAFailedPullOfAPinnedImageRaisesAnAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		i := testfarm.PutImage(t, f, 1430, testfarm.Web, "stable", mib)
		layer := i.Layers[0].Digest
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: layer.String(), Do: hub.Status, Status: http.StatusNotFound})
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		err := testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable")
		if alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms); !strings.Contains(alarms,
			"a pull of the pinned image "+i.Digest.String()[:19]) {
			t.Errorf("after a pull that ended with %v the alarms are %s; want one that names the pin", err, alarms)
		}
	})
}

// stableIndex tags an index at the upstream as stable. It returns the images of the index, one for each architecture.
func stableIndex(t *testing.T, f *testfarm.Farm, seed uint64, architectures ...string) (platforms []*images.Image) {
	t.Helper()
	for i, architecture := range architectures {
		one, err := images.Build(t.Context(), t.TempDir(), images.Spec{
			Layers:   images.RandomLayers(seed+uint64(i), mib),
			Platform: v1.Platform{OS: "linux", Architecture: architecture},
		})
		if err != nil {
			t.Fatal(err)
		}
		platforms = append(platforms, one)
	}
	index, err := images.Index(platforms...)
	if err != nil || index.AddTo(f.Hub, testfarm.Web, "stable") != nil {
		t.Fatal("no index: ", err)
	}
	return platforms
}

func TestEachHostIsWarmedForItsOwnPlatform(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		architectures := []string{"amd64", "arm64", "s390x"}
		f := testfarm.RolloutFarm(t, 2,
			func(i int, c *node.Config) { c.Rollout.Platform = "linux/" + architectures[i] })
		platforms := stableIndex(t, f, 1440, architectures...)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		for i, n := range f.Nodes {
			testfarm.PullAt(t, testfarm.Web, platforms[i].Layers[0].Digest, n)
			f.Eventually("the layer was served from disk", func() bool {
				return n.MustStatus().Served.Disk.Bytes == platforms[i].Layers[0].Size
			})
		}
		if got := testfarm.UpstreamBytes(f, platforms[2].Layers[0].Digest); got != 0 {
			t.Errorf("the upstream sent %d bytes for a platform that no host has; want none", got)
		}
	})
}

func TestWarmLayersStayAndAHostWithoutSpaceSaysSoFirst(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		kept, other := testfarm.PutImage(t, f, 1450, testfarm.Web, "stable", 3*mib).Layers[0],
			testfarm.PutImage(t, f, 1451, testfarm.Web, "other", 3*mib).Layers[0]
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		f.Nodes[0].Restart()
		for seed := range uint64(4) {
			testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 1452+seed, 3*mib/2, testfarm.Web), f.Nodes...)
		}
		if testfarm.PullAt(t, testfarm.Web, kept.Digest, f.Nodes...); testfarm.UpstreamBytes(f,
			kept.Digest) != kept.Size {
			t.Errorf("the upstream sent %d bytes of the warm layer; want %d", testfarm.UpstreamBytes(f, kept.Digest),
				kept.Size)
		}
		warmOther := func() imageapi.Result {
			return testfarm.Operate(t, f, imageapi.Warm, testfarm.Web+":other",
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100})
		}
		if r := warmOther(); r.Started ||
			!strings.Contains(r.Hosts[0].Error, "not enough space") || testfarm.UpstreamBytes(f, other.Digest) != 0 {
			t.Errorf("warm without space = %+v, and the upstream sent %d bytes; want a refusal before any byte",
				r, testfarm.UpstreamBytes(f, other.Digest))
		}
		testfarm.Operate(t, f, imageapi.Warm, testfarm.WebStable, imageapi.Request{TTLSeconds: 0.1})
		f.Eventually("space after the end of the first warm-up job", func() bool { return warmOther().Started })
	})
}

// With hosted.on_push, the right to push to one repository is enough to warm such an image.
func TestAFalseSizeInAWarmImageTakesNoSpaceFromOthers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 2, func(_ int, c *node.Config) { c.Replicas.Copies, c.Replicas.MinCopies = 1, 1 })
		stolen := testfarm.HostedAt(t, f.Nodes[0], "stolen")
		config := stolen.Blob([]byte("{}"))
		testfarm.PullAt(t, stolen.Name, config.Digest, f.Nodes...) // one host has it in its cache now
		config.Size = 1 << 50
		stolen.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
			map[string]any{"config": config, "layers": []any{}}),
			"false")
		f.Eventually("the start of the warm-up job", func() bool {
			return testfarm.Operate(t, f, imageapi.Warm, stolen.Name+":false",
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}).Started
		})
		testfarm.WarmAll(t, f, stolen.Name+":false", testfarm.Hour)
		testfarm.PutImage(t, f, 1460, testfarm.Web, "stable", 5000)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
	})
}

// Clients of other repositories share the swarm of the layer, and would fail with it.
func TestAFalseSizeInAWarmImageFailsNoFetch(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, func(_ int, c *node.Config) { c.Replicas.Copies, c.Replicas.MinCopies = 1, 1 })
		stolen := testfarm.HostedAt(t, f.Nodes[0], "stolen")
		config, layer := stolen.Blob([]byte("{}")), stolen.Blob(make([]byte, 2<<20))
		layer.Size = 1
		stolen.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest,
			map[string]any{"config": config, "layers": []any{layer}}),
			"false")
		testfarm.WarmAll(t, f, stolen.Name+":false", testfarm.Hour)
	})
}

func TestPrivateImagesAreWarmedWithTheFarmsCredentialAndStayPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		f.SettleCatalog(f.Nodes...)
		i := testfarm.PutImage(t, f, 1460, testfarm.SecretRepo, "stable", mib, mib)
		testfarm.WarmAll(t, f, testfarm.SecretRepo+":stable", testfarm.Hour)
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.SecretRepo+":stable", imageapi.Request{})
		for _, path := range []string{"/manifests/stable", "/blobs/" + i.Layers[0].Digest.String()} {
			anonymous := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path)
			alice := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path,
				testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
			if anonymous.Status != http.StatusUnauthorized || alice.Status != http.StatusOK {
				t.Errorf("GET %s = %d without a login and %d with one; want 401 and 200",
					path, anonymous.Status, alice.Status)
			}
		}
		f.Nodes[2].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/stable")
		if testfarm.HasAlarm(f.Nodes[1], "pinned") || testfarm.HasAlarm(f.Nodes[2], "pinned") {
			t.Error("a client without a login has raised an alarm")
		}
		testfarm.PutImage(t, f, 1461, testfarm.Web, "stable", 2048)
		f.Hub.SetReaders(testfarm.Web, "alice")
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Warm,
			imageapi.Request{Images: []string{testfarm.WebStable}, TTLSeconds: testfarm.Hour})
		if err == nil || !strings.Contains(err.Error(), "upstreams.docker.io.credentials") {
			t.Errorf("warm of an image that the farm may not read = %v; want an error that names the key", err)
		}
	})
}

// P15.
func TestAWarmedPrivateImageCanBePinnedInAnOutage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 3, true, nil)
		f.SettleCatalog(f.Nodes...)
		i := testfarm.PutImage(t, f, 1462, testfarm.SecretRepo, "stable", 2048)
		testfarm.WarmAll(t, f, testfarm.SecretRepo+":stable", testfarm.Hour)
		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		time.Sleep(10 * time.Minute) // the upstream's refusal of anonymous clients expires

		name := testfarm.SecretRepo + ":stable@" + i.Digest.String()
		if failed := testfarm.Operate(t, f, imageapi.SetPin, name, imageapi.Request{}).Failed; len(failed) > 0 {
			t.Errorf("the pin has failed on %+v", failed)
		}
		if r := f.Nodes[1].Request(t.Context(), http.MethodGet,
			testfarm.SecretRepo+"/manifests/stable"); r.Status < 400 {
			t.Errorf("GET without a login = %d; want an error", r.Status)
		}
	})
}

// P13.
func TestAPinDoesNotWaitForAServerWhoseDiskHangs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3)
		sick := f.Nodes[0].Leader()
		healthy := f.Others(sick)[0]
		sick.Disk.Freeze()
		defer sick.Disk.Repair()
		// The farm needs 30 s to notice the disk.
		for i, limit := range []time.Duration{55 * time.Second, 15 * time.Second} {
			image := testfarm.PutImage(t, f, uint64(1463+i), testfarm.Web, "stable", 2048)
			start := time.Now()
			result, err := healthy.Admin().RunImageCommand(t.Context(), imageapi.SetPin,
				imageapi.Request{Images: []string{testfarm.WebStable + "@" + image.Digest.String()}})
			if err != nil || time.Since(start) > limit {
				t.Errorf("pin %d = %v after %v; want success within %v", i+1, err, time.Since(start), limit)
			}
			if len(result.Failed) != 1 || result.Failed[0].ID != sick.ID() {
				t.Errorf("pin %d has failed on %+v; want the sick server", i+1, result.Failed)
			}
		}
	})
}

func TestARemovedImageComesFromTheUpstreamAgainWithoutItsSharedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 3, testfarm.TagTTL(time.Hour))
		i := testfarm.PutImage(t, f, 1470, testfarm.Web, "stable", mib, 2*mib)
		base, err := images.Assemble(t.TempDir(), images.Spec{}, i.Layers[:1])
		if err != nil || base.AddTo(f.Hub, "team/base", "1") != nil {
			t.Fatal("no base image: ", err)
		}
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		testfarm.WarmAll(t, f, "team/base:1", testfarm.Hour)
		if got := testfarm.Operate(t, f, imageapi.Inspect, testfarm.WebStable,
			imageapi.Request{}).Images[0]; got.Bytes != i.UniqueBytes() || got.SharedBytes != i.Layers[0].Size {
			t.Errorf("inspect = %+v; want %d bytes, %d of them shared", got, i.UniqueBytes(), i.Layers[0].Size)
		}
		testfarm.WantStable(t, i, f.Nodes...)
		testfarm.Operate(t, f, imageapi.Remove, testfarm.WebStable, imageapi.Request{})
		if got := testfarm.Operate(t, f, imageapi.List, "", imageapi.Request{}).Images; len(got) != 1 ||
			got[0].Name.Tag != "1" || len(got[0].Hosts) != 3 {
			t.Errorf("list = %+v; want the base image on all hosts", got)
		}
		f.Hub.Reset()
		if err := testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "stable"); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the upstream has sent the own layer", func() bool {
			return testfarm.UpstreamBytes(f, i.Layers[1].Digest) == i.Layers[1].Size
		})
		if heads, shared := f.Hub.Stats().ManifestHeads, testfarm.UpstreamBytes(f, i.Layers[0].Digest); heads == 0 ||
			shared != 0 {
			t.Errorf("the next pull cost %d HEADs and %d bytes of the shared layer; want a HEAD and no byte",
				heads, shared)
		}
	})
}

func TestAPushWarmsAllHostsAndThenCallsTheWebhook(t *testing.T) {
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
		testfarm.HostedAt(t, f.Nodes[1], "other/app").Small(1480, "1")
		repo := testfarm.HostedAt(t, f.Nodes[1], testfarm.Web)
		i, name := repo.PushImage("", 1481, mib), repo.Name
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		alice := []string{"Content-Type", i.MediaType, "Authorization", "Basic YWxpY2U6YQ=="}
		f.Eventually("the user on the node", func() bool {
			return testfarm.PushAs(t, f.Nodes[1], "alice", "a", testfarm.Web) == http.StatusCreated
		})
		repo.Want(http.StatusCreated, http.MethodPut, "/manifests/stable", bytes.NewReader(i.Raw), alice...)
		f.Eventually("the webhook", func() bool { return got.Load() != nil })
		if want := (event{name, i.Digest.String(), "alice", 3, 3}); *got.Load() != want {
			t.Errorf("the webhook got %+v; want %+v", *got.Load(), want)
		}
		if h := testfarm.Operate(t, f, imageapi.History, name+":stable",
			imageapi.Request{}).History[0]; h.User != "alice" ||
			h.Time.IsZero() || !h.Current {
			t.Errorf("the history begins with %+v; want the push of alice", h)
		}
		if got := testfarm.Operate(t, f, imageapi.List, "",
			imageapi.Request{Kind: imageapi.Hosted}).Images; len(got) != 2 ||
			len(got[1].Hosts) != 3 {
			t.Errorf("list = %+v; want two images, the second one on all hosts", got)
		}
		testfarm.Operate(t, f, imageapi.SetPin, name+":stable", imageapi.Request{})
		if r := repo.Want(http.StatusForbidden, http.MethodDelete, "/manifests/stable", nil,
			alice...); !bytes.Contains(r.Body, []byte("is pinned at")) {
			t.Errorf("DELETE of a pinned tag = %s; want an error that names the pin", r.Body)
		}
	})
}

func TestAnAgentNeitherPinsNorWarmsNorRemovesImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		victim, stolen := f.Nodes[0], f.Nodes[1]
		name := "docker.io/" + testfarm.WebStable + "@" +
			testfarm.PutImage(t, f, 1490, testfarm.Web, "stable", 2048).Digest.String()
		if _, err := stolen.Admin().RunImageCommand(t.Context(), imageapi.SetPin,
			imageapi.Request{Images: []string{name}}); !strings.Contains(fmt.Sprint(err), "run this on a server") {
			t.Errorf("pin on an agent = %v; want the advice to run it on a server", err)
		}
		for _, call := range peers.Calls() {
			if !strings.Contains(call, ".Rollout/") {
				continue
			}
			var code codes.Code
			f.Eventually("an answer", func() bool {
				var q proto.Message = &emptypb.Empty{}
				if call == rolloutpb.Rollout_Change_FullMethodName {
					q = &rolloutpb.ChangeRequest{Kind: rolloutpb.ChangeRequest_KIND_PIN, Images: []string{name}}
				}
				code = grpcstatus.Code(victim.DialAs(stolen.Steal()).Invoke(t.Context(), call, q, &emptypb.Empty{}))
				return code != codes.Unavailable
			})
			if rule, _ := peers.RuleOf(call); (code == codes.PermissionDenied) != rule.FromServer {
				t.Errorf("%s by an agent ends with %v; its rule is %+v", call, code, rule)
			}
		}
	})
}

// An operator deploys the name by digest that p2pctl image inspect prints for a tag.
func TestAnAgentAddsNoImageToTheInspectionOfAnother(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		want := testfarm.PutImage(t, a.Farm, 1491, testfarm.Web, "stable", 2048)
		if r := a.Honest[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/stable",
			testfarm.AcceptAll...); r.Status != http.StatusOK {
			t.Fatalf("GET of the manifest = %d; want 200", r.Status)
		}
		var r imageapi.Result
		a.Farm.Eventually("all members answer", func() bool {
			r = testfarm.Operate(t, a.Farm, imageapi.Inspect, testfarm.WebStable, imageapi.Request{})
			return len(r.Failed) == 0
		})
		if len(r.Images) != 1 || r.Images[0].Name.Digest.String() != want.Digest.String() {
			t.Errorf("inspect %s = %+v; want only %s", testfarm.WebStable, r.Images, want.Digest)
		}
	})
}

func TestAWarmImageWhoseLayerCannotBeFetchedTakesNoSpaceFromOthers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Store.MaxBytes, c.Store.Floor = 5*mib, 0 })
		missing := testfarm.PutImage(t, f, 1462, testfarm.Web, "false", 4*mib).Layers[0].Digest.String()
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Method: http.MethodGet,
			Ref:    missing,
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})
		r := testfarm.Operate(t, f, imageapi.Warm, testfarm.Web+":false",
			imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100})
		f.Eventually("the failure of the fetch", func() bool {
			return testfarm.Operate(t, f, imageapi.Progress, r.Images[0].Name.String(),
				imageapi.Request{}).Hosts[0].Error != ""
		})
		testfarm.PutImage(t, f, 1461, testfarm.Web, "stable", 3*mib)
		f.Eventually("space for another image", func() bool {
			return testfarm.Operate(t, f, imageapi.Warm, testfarm.WebStable,
				imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}).Started
		})
	})
}

// Each host keeps the list of layers of each warm image in memory, and a member needs few bytes for another index of
// them.
func TestAPushedImageWithVeryManyLayersIsNotWarmed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		checkNotWarmed(t, 1000, "")
	})
}

// A host reads the manifests of all warm images at once, and a member needs few bytes for another index of the same
// manifest.
func TestAPushedImageWithAHugeManifestIsNotWarmed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		checkNotWarmed(t, 1, strings.Repeat("x", 1<<20))
	})
}

// checkNotWarmed pushes an image with that many layers and an annotation. It reports an error if hosted.on_push warms
// the image.
func checkNotWarmed(t *testing.T, layers int, annotation string) {
	t.Helper()
	called := make(chan struct{}, 10)
	f := testfarm.New(t, hub.Config{})
	hook := f.Serve(func(http.ResponseWriter, *http.Request) { called <- struct{}{} })
	all, _ := auth.ParsePattern("*")
	f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
		c.Rollout.OnPush = []rollout.PushRule{{Match: all, Warm: "all", Webhook: hook}}
	}})
	stolen := testfarm.HostedAt(t, f.Nodes[0], "stolen")
	layer := stolen.Blob([]byte("{}"))
	stolen.Put(testfarm.ManifestOf(t, v1.MediaTypeImageManifest, map[string]any{
		"config":      layer,
		"layers":      slices.Repeat([]any{layer}, layers),
		"annotations": map[string]string{"a": annotation},
	}), "huge")
	f.Eventually("the webhook", func() bool { return len(called) > 0 })
	if got := testfarm.Operate(t, f, imageapi.Inspect, stolen.Name+":huge",
		imageapi.Request{}).Images[0]; !got.WarmUntil.IsZero() {
		t.Errorf("the image is warm until %v; want it not warmed", got.WarmUntil)
	}
}

// Upstreams answer a request that accepts no index with one platform. An operator who pins that digest gives it to all
// hosts.
func TestAnAgentCannotMakeOnePlatformTheListedDigestOfATag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		victim, stolen := f.Nodes[0], f.Nodes[1]
		one := testfarm.PutImage(t, f, 1492, testfarm.Web, "amd64", 2048)
		platform := testfarm.Document{Digest: testfarm.Sum256(one.Raw), MediaType: one.MediaType, Raw: one.Raw}
		index := testfarm.ManifestOf(t, v1.MediaTypeImageIndex, map[string]any{
			"manifests": []oci.Descriptor{
				{MediaType: platform.MediaType, Digest: platform.Digest, Size: int64(len(platform.Raw))},
			},
		})
		attacked := victim.DialAs(stolen.Steal())
		ask := func(answer testfarm.Document, accept ...string) {
			// The hub ignores Accept.
			if _, err := f.Hub.PutManifest(testfarm.Web, "stable", answer.MediaType, answer.Raw); err != nil {
				t.Fatal(err)
			}
			for _, q := range []*trackerpb.DocumentRequest{
				{Kind: trackerpb.DocumentRequest_KIND_RESOLVE_TAG, Reference: "stable", Accept: accept},
				{Kind: trackerpb.DocumentRequest_KIND_GET_MANIFEST, Reference: answer.Digest.String()},
			} {
				q.Upstream = oci.DockerHub
				q.Repository = testfarm.Web
				f.Eventually("the answer", func() bool {
					r, err := attacked.Tracker.Document(t.Context(), q)
					return err == nil && r.GetError() == nil
				})
			}
		}
		ask(index, oci.ManifestTypes()...)
		ask(platform, platform.MediaType)
		for _, c := range []imageapi.Command{imageapi.List, imageapi.Inspect} {
			images := testfarm.Operate(t, f, c, testfarm.WebStable, imageapi.Request{}).Images
			if len(images) != 1 || images[0].Name.Tag != "stable" || images[0].Name.Digest != index.Digest {
				t.Errorf("%s = %+v; want the tag at the index %s", c, images, index.Digest)
			}
		}
	})
}

// Engines request a layer with Range when they resume an earlier download, or read it in chunks.
func TestAFailedRangeOfAPinnedImageRaisesAnAlarm(t *testing.T) {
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
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		r := f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/blobs/"+layer, "Range", "bytes=1000-")
		if r.Status < 400 {
			t.Fatalf("GET of the range = %d; want a failure", r.Status)
		}
		if alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms); !strings.Contains(alarms,
			"a pull of the pinned image") {
			t.Errorf("after status %d the alarms are %s; want one about the failed pull", r.Status, alarms)
		}
	})
}
