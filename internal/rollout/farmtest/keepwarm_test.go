package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// awaitKept waits until want is the only image that the farm keeps warm and every host has stored it.
func awaitKept(t *testing.T, f *testfarm.Farm, want *images.Image) {
	t.Helper()
	time.Sleep(time.Minute) // wait for the leader to poll the upstream
	f.Eventually("all hosts to store "+want.Digest.String(), func() bool {
		kept := keptImages(t, f)
		return len(kept) == 1 && kept[0].Name.Digest == testfarm.WebImageRef(want).Digest &&
			len(kept[0].Hosts) == len(f.Nodes)
	})
}

func keptImages(t *testing.T, f *testfarm.Farm) (kept []imageapi.Image) {
	t.Helper()
	for _, i := range testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).Images {
		if i.Kept {
			kept = append(kept, i)
		}
	}
	return kept
}

// A keep rule preloads its tag's current image on all hosts, including hosts that join later. It respects pins and
// blocks.
func TestKeepWarmFollowsTagAndRespectsPinsAndBlocks(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		v1 := testfarm.PutImage(t, f, 3700, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetKeep, testfarm.WebStable, imageapi.Request{})
		f.AddAgent(nil)
		awaitKept(t, f, v1)
		if got := keptImages(t, f)[0].WarmUntil; !got.IsZero() {
			t.Errorf("WarmUntil = %v; want zero (no expiry)", got)
		}

		v2 := testfarm.PutImage(t, f, 3701, testfarm.Web, "stable", 2048)
		awaitKept(t, f, v2)
		testfarm.WantCopies(t, f, v2, 1)

		before := f.Hub.Stats()
		time.Sleep(2 * time.Minute)
		if s := f.Hub.Stats(); s.ManifestHeads+s.ManifestGets-before.ManifestHeads-before.ManifestGets > 2 {
			t.Errorf("upstream stats changed from %+v to %+v in 2 minutes; want at most 2 manifest requests", before, s)
		}

		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+v1.Digest.String(), imageapi.Request{})
		awaitKept(t, f, v1)

		testfarm.RunImageCommand(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.BlockImage(t, f, v2.Digest.String())
		testfarm.BlockImage(t, f, v1.Digest.String())
		time.Sleep(time.Minute)
		f.Eventually("a keep-warm alarm", func() bool { return testfarm.HasAlarm(f.Nodes[0], "should be kept warm") })
		keeps := testfarm.RunImageCommand(t, f, imageapi.List, "", imageapi.Request{}).KeepRules
		if len(keeps) != 1 || !keeps[0].Digest.IsZero() || !strings.Contains(keeps[0].Error, testfarm.BlockReason) {
			t.Errorf("keep rules = %+v; want one rule with no digest and an error containing the block reason", keeps)
		}

		awaitKept(t, f, testfarm.PutImage(t, f, 3702, testfarm.Web, "stable", 2048))

		testfarm.RunImageCommand(t, f, imageapi.Unkeep, testfarm.WebStable, imageapi.Request{})
		if kept := keptImages(t, f); len(kept) > 0 {
			t.Errorf("kept images after unkeep = %+v; want none", kept)
		}
	})
}

// A pin fetches one build for each platform, and protects the other builds that hosts have pulled. rollouts.md advises
// a keep rule on the servers for the remaining variants. That rule must follow a new pin. All these builds must survive
// cache pressure and an upstream outage.
func TestKeepWarmProtectsListedVariants(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			c.Rollout.Platform = "linux/amd64"
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		}})
		deploy := func(seed uint64) (builds []*images.Image) {
			for i, variant := range []string{"", "v2", "v3", "v4"} {
				build, err := images.Build(t.Context(), t.TempDir(), images.Spec{
					Layers:   images.RandomLayers(seed+uint64(i), 300<<10),
					Platform: ocispec.Platform{OS: "linux", Architecture: "amd64", Variant: variant},
				})
				testfarm.NoError(t, err)
				builds = append(builds, build)
			}
			index, err := images.Index(builds...)
			testfarm.NoError(t, err)
			testfarm.NoError(t, index.AddTo(f.Hub, testfarm.Web, "stable"))

			name := testfarm.WebStable + "@" + index.Digest.String()
			testfarm.WarmAll(t, f, name, 60)
			testfarm.RunImageCommand(t, f, imageapi.SetPin, name, imageapi.Request{})
			return builds
		}

		deploy(3740)
		testfarm.RunImageCommand(t, f, imageapi.SetKeep, testfarm.WebStable,
			imageapi.Request{Hosts: "role=server", Platforms: []string{"linux/amd64", "linux/amd64/v3"}})
		builds := deploy(3750)
		pull := func(variant int) error {
			return testfarm.PullImage(t.Context(), f.Agents()[0], testfarm.Web, builds[variant].Digest.String())
		}
		testfarm.NoError(t, pull(1))

		time.Sleep(15 * time.Minute) // the warm-up jobs expire, and no layer counts as recently used
		for seed := range uint64(6) {
			testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 3760+seed, 3*mib/2, testfarm.Web), f.Nodes...)
		}
		f.Hub.MustFault(hub.Fault{Do: hub.Down})

		for i, want := range []bool{true, true, true, false} {
			if err := pull(i); (err == nil) != want {
				t.Errorf("pull of %+v during the outage = %v; want success: %t", builds[i].Platform, err, want)
			}
		}
	})
}

// A keep rule from the configuration survives the replacement of all servers (P13). It can be removed only by changing
// the configuration.
func TestKeepWarmConfigSurvivesServerLoss(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		change := func(c *node.Config) {
			c.Rollout.Keep = []string{testfarm.WebStable}
			c.Catalog.Expect = 1
		}
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			change(c)
		}})
		awaitKept(t, f, testfarm.PutImage(t, f, 3710, testfarm.Web, "stable", 2048))

		err := tryCommand(t, f.Nodes[0], imageapi.Unkeep, testfarm.WebStable)
		if !strings.Contains(fmt.Sprint(err), "warm.keep") {
			t.Errorf("unkeep = %v; want an error that mentions warm.keep", err)
		}

		old := f.Nodes[0]
		f.Kill(old)
		server := f.Replace(old, old.Host, change)
		f.Nodes = append([]*testfarm.Node{server}, f.Agents()...)
		awaitKept(t, f, testfarm.PutImage(t, f, 3711, testfarm.Web, "stable", 2048))
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated) // the farm must not treat the catalog as lost

		server.Config.Rollout.Keep = nil
		server.Restart()
		time.Sleep(time.Minute)
		f.Eventually("the keep rule to be removed", func() bool { return len(keptImages(t, f)) == 0 })
	})
}
