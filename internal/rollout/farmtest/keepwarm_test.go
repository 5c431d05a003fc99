package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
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
