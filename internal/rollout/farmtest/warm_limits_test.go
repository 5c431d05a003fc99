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

// A push starts a warm-up job with a TTL of two hours. Removing the image cancels the job.
func TestOnPushWarmupLifetime(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		match, _ := auth.ParsePattern("stolen")
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Rollout.OnPush = []rollout.PushRule{{Match: match, Warm: "all"}}
		})
		repo := testfarm.HostedAt(t, f.Nodes[0], "stolen")

		pushed := repo.PushSmallImage(1495, "1")
		var until time.Time
		f.Eventually("the push to start a warm-up job", func() bool {
			until = testfarm.RunImageCommand(t, f, imageapi.Inspect, repo.Name+":1",
				imageapi.Request{}).Images[0].WarmUntil
			return !until.IsZero()
		})
		if left := time.Until(until); left < 115*time.Minute || left > 2*time.Hour {
			t.Errorf("warm-up job expires in %v; want between 1h55m and 2h", left)
		}

		testfarm.RunImageCommand(t, f, imageapi.Remove, repo.Name+":1", imageapi.Request{})
		// Push the image again so that it can be inspected. An untagged push does not start a warm-up job.
		repo.PushSmallImage(1495, "")
		f.Eventually("the warm-up job to be removed", func() bool {
			return testfarm.RunImageCommand(t, f, imageapi.Inspect, repo.Name+"@"+pushed.Digest.String(),
				imageapi.Request{}).Images[0].WarmUntil.IsZero()
		})
	})
}

// A compromised agent can make a warm-up of all hosts fail, but cannot prevent one that selects only other hosts.
func TestWarmIgnoresUnselectedHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		testfarm.PutImage(t, a.Farm, 1496, testfarm.Web, "stable", 2048)
		q := imageapi.Request{TTLSeconds: testfarm.Hour, MinHostsPercent: 100}
		if r := testfarm.RunImageCommand(t, a.Farm, imageapi.Warm, testfarm.WebStable, q); r.Started {
			t.Fatalf("warming all hosts = %+v; want it to fail because of the compromised agent", r)
		}

		q.Hosts = a.Honest[0].ID() + "," + a.Honest[1].ID()
		a.Farm.Eventually("the warm-up job to start on the two honest hosts", func() bool {
			return testfarm.RunImageCommand(t, a.Farm, imageapi.Warm, testfarm.WebStable, q).Started
		})
	})
}

func TestOnPushLeavesCacheSpaceForManualWarmups(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		all, _ := auth.ParsePattern("*")
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: func(i int, c *node.Config) {
			c.Rollout.OnPush = []rollout.PushRule{{Match: all, Warm: "all"}}
			c.Store.MaxBytes = 5 * mib
		}})
		repo := testfarm.HostedAt(t, f.Nodes[0], "busy")

		for seed := range uint64(2) {
			repo.PushImage(fmt.Sprint(seed), 1500+seed, 2*mib)
			var name string
			f.Eventually("the push to start a warm-up job", func() bool {
				pushed := testfarm.RunImageCommand(t, f, imageapi.Inspect, fmt.Sprint(repo.Name, ":", seed),
					imageapi.Request{}).Images[0]
				name = pushed.Name.ByDigest().String()
				return !pushed.WarmUntil.IsZero()
			})

			f.Eventually("every host to be ready or report an error", func() bool {
				hosts := testfarm.RunImageCommand(t, f, imageapi.Progress, name, imageapi.Request{}).Hosts
				return !slices.ContainsFunc(hosts, func(h imageapi.Host) bool { return !h.Ready && h.Error == "" })
			})
		}

		testfarm.PutImage(t, f, 1502, testfarm.Web, "stable", 2*mib)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
	})
}
