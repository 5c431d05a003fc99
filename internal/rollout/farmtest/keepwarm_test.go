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

// awaitKept waits until the image is the only one that the farm keeps warm, and all hosts have it.
func awaitKept(t *testing.T, f *testfarm.Farm, want *images.Image) {
	t.Helper()
	time.Sleep(time.Minute) // the leader polls
	f.Eventually("all hosts keep "+want.Digest.String(), func() bool {
		kept := keptImages(t, f)
		return len(kept) == 1 && kept[0].Name.Digest == testfarm.WebAt(want).Digest &&
			len(kept[0].Hosts) == len(f.Nodes)
	})
}

func keptImages(t *testing.T, f *testfarm.Farm) (kept []imageapi.Image) {
	t.Helper()
	for _, i := range testfarm.Operate(t, f, imageapi.List, "", imageapi.Request{}).Images {
		if i.Kept {
			kept = append(kept, i)
		}
	}
	return kept
}

func TestAKeptImageReachesLaterHostsAndFollowsItsTagItsPinAndBlocks(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		v1 := testfarm.PutImage(t, f, 3700, testfarm.Web, "stable", 2048)
		testfarm.Operate(t, f, imageapi.SetKeep, testfarm.WebStable, imageapi.Request{})
		f.AddAgent(nil)
		awaitKept(t, f, v1)
		if got := keptImages(t, f)[0].WarmUntil; !got.IsZero() {
			t.Errorf("the image is warm until %v; want no end", got)
		}

		v2 := testfarm.PutImage(t, f, 3701, testfarm.Web, "stable", 2048)
		awaitKept(t, f, v2)
		testfarm.WantCopies(t, f, v2, 1)
		before := f.Hub.Stats()
		time.Sleep(2 * time.Minute)
		if s := f.Hub.Stats(); s.ManifestHeads+s.ManifestGets-before.ManifestHeads-before.ManifestGets > 2 {
			t.Errorf("the upstream's counts went from %+v to %+v in two minutes; want one request a minute", before, s)
		}

		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable+"@"+v1.Digest.String(), imageapi.Request{})
		awaitKept(t, f, v1)
		testfarm.Operate(t, f, imageapi.Unpin, testfarm.WebStable, imageapi.Request{})
		testfarm.BlockImage(t, f, v2.Digest.String())
		testfarm.BlockImage(t, f, v1.Digest.String())
		time.Sleep(time.Minute)
		f.Eventually("the alarm", func() bool { return testfarm.HasAlarm(f.Nodes[0], "should be kept warm") })
		keeps := testfarm.Operate(t, f, imageapi.List, "", imageapi.Request{}).KeepRules
		if len(keeps) != 1 || !keeps[0].Digest.IsZero() || !strings.Contains(keeps[0].Error, testfarm.BlockReason) {
			t.Errorf("the keep rules are %+v; want one without a digest, and the reason of the block", keeps)
		}
		awaitKept(t, f, testfarm.PutImage(t, f, 3702, testfarm.Web, "stable", 2048))

		testfarm.Operate(t, f, imageapi.Unkeep, testfarm.WebStable, imageapi.Request{})
		if kept := keptImages(t, f); len(kept) > 0 {
			t.Errorf("after unkeep, %+v is kept; want nothing", kept)
		}
	})
}

// P13.
func TestAConfiguredListOutlivesItsServersAndEndsWithItsEntry(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		change := func(c *node.Config) { c.Rollout.Keep, c.Catalog.Expect = []string{testfarm.WebStable}, 1 }
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(_ int, c *node.Config) {
			change(c)
		}})
		awaitKept(t, f, testfarm.PutImage(t, f, 3710, testfarm.Web, "stable", 2048))
		if err := tryCommand(t, f.Nodes[0], imageapi.Unkeep, testfarm.WebStable); !strings.Contains(fmt.Sprint(err),
			"warm.keep") {
			t.Errorf("unkeep = %v; want a refusal that names the key", err)
		}

		old := f.Nodes[0]
		f.Kill(old)
		server := f.Replace(old, old.Host, change)
		f.Nodes = append([]*testfarm.Node{server}, f.Agents()...)
		awaitKept(t, f, testfarm.PutImage(t, f, 3711, testfarm.Web, "stable", 2048))
		testfarm.WantAnonymousPushes(t, f, http.StatusCreated) // the catalog does not count as lost

		server.Config.Rollout.Keep = nil
		server.Restart()
		time.Sleep(time.Minute)
		f.Eventually("the end of the keep rule", func() bool { return len(keptImages(t, f)) == 0 })
	})
}
