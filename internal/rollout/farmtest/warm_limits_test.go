package farmtest

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestAPushedImageIsWarmForTwoHoursOrUntilItIsRemoved(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		stolen, _ := auth.ParsePattern("stolen")
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Rollout.OnPush = []rollout.PushRule{{Match: stolen, Warm: "all"}}
		})
		repo := testfarm.HostedAt(t, f.Nodes[0], "stolen")
		pushed := repo.Small(1495, "1")
		var until time.Time
		f.Eventually("the warm-up job of the push", func() bool {
			until = testfarm.Operate(t, f, imageapi.Inspect, repo.Name+":1", imageapi.Request{}).Images[0].WarmUntil
			return !until.IsZero()
		})
		if left := time.Until(until); left > 2*time.Hour {
			t.Errorf("the image is warm for %v; want two hours at most", left)
		}
		testfarm.Operate(t, f, imageapi.Remove, repo.Name+":1", imageapi.Request{})
		repo.Small(1495, "") // only an existing image can be inspected, and a push without a tag warms nothing
		f.Eventually("the end of the warm-up job", func() bool {
			return testfarm.Operate(t, f, imageapi.Inspect, repo.Name+"@"+pushed.Digest.String(),
				imageapi.Request{}).Images[0].WarmUntil.IsZero()
		})
	})
}

// The member refuses to check the image.
func TestAWarmOfChosenHostsDoesNotDependOnAMember(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		testfarm.PutImage(t, a.Farm, 1496, testfarm.Web, "stable", 2048)
		q := imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}
		if r := testfarm.Operate(t, a.Farm, imageapi.Warm, testfarm.WebStable, q); r.Started {
			t.Fatalf("warm of all hosts = %+v; want that the member blocks it", r)
		}
		q.Hosts = a.Honest[0].ID() + "," + a.Honest[1].ID()
		a.Farm.Eventually("the warm-up job of two honest hosts", func() bool {
			return testfarm.Operate(t, a.Farm, imageapi.Warm, testfarm.WebStable, q).Started
		})
	})
}

func TestPushesLeaveRoomInTheCacheForTheOperator(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		all, _ := auth.ParsePattern("*")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			c.Rollout.OnPush, c.Store.MaxBytes = []rollout.PushRule{{Match: all, Warm: "all"}}, 5*mib
		}})
		repo := testfarm.HostedAt(t, f.Nodes[0], "busy")
		for seed := range uint64(2) {
			repo.PushImage(fmt.Sprint(seed), 1500+seed, 2*mib)
			var name string
			f.Eventually("the warm-up job of the push", func() bool {
				pushed := testfarm.Operate(t, f, imageapi.Inspect, fmt.Sprint(repo.Name, ":", seed),
					imageapi.Request{}).Images[0]
				name = pushed.Name.ByDigest().String()
				return !pushed.WarmUntil.IsZero()
			})
			f.Eventually("hosts that are ready or have refused", func() bool {
				hosts := testfarm.Operate(t, f, imageapi.Progress, name, imageapi.Request{}).Hosts
				return !slices.ContainsFunc(hosts, func(h imageapi.Host) bool { return !h.Ready && h.Error == "" })
			})
		}
		testfarm.PutImage(t, f, 1502, testfarm.Web, "stable", 2*mib)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
	})
}
