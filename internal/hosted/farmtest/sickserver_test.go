package farmtest

import (
	"bytes"
	"math"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/cache/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// P13.
func TestAPushAvoidsAServerWithoutSpace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		// The agent prefers the full server, which is in its zone.
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1, Change: func(i int, c *node.Config) {
			if i == 0 || i == 3 {
				c.Zone = "near"
			}
			if i == 0 {
				c.Store.MinFreeHosted = math.MaxInt64 / 2
			}
		}})
		h := testfarm.HostedAt(t, f.Agents()[0], "team/app")
		image := h.PushImage("1", 6000, 5000)
		h.Node.Restart() // it forgets which server has worked
		f.Settle()
		h.Want(http.StatusCreated, http.MethodPut, "/manifests/2", bytes.NewReader(append(image.Raw, ' ')),
			"Content-Type", image.MediaType)

		s, err := h.Node.Admin().Status(t.Context(), 20*time.Second)
		testfarm.NoError(t, err)
		if !strings.Contains(s.Summary, f.Nodes[0].Name()) || !strings.Contains(s.Summary, "lower hosted.min_free") {
			t.Errorf("summary = %q; want the full server and hosted.min_free", s.Summary)
		}
	})
}

// P5, P7.
func TestAClockThatMostServersContradictDeletesNothing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		all, err := auth.ParsePattern("*")
		testfarm.NoError(t, err)
		var wrong atomic.Value // the name of the server
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Hosted.Retention = []hosted.Rule{{Match: all, Tags: "*", KeepPushed: 14 * day}}
			c.Hosted.CollectEvery = 10 * time.Second
			c.Catalog.Clock = func() time.Time {
				if wrong.Load() == c.Name {
					return time.Now().Add(365 * day)
				}
				return time.Now()
			}
		}})
		leader := f.Nodes[0].Leader()
		h := testfarm.HostedAt(t, leader, "team/app")
		h.PushImage("kept", 6001, 5000)
		h.PushImage("pinned", 6002, 5000)
		unfinished := h.Blob([]byte("a layer whose manifest is yet to come"))
		testfarm.Operate(t, f, imageapi.SetPin, h.Name+":pinned", imageapi.Request{Seconds: (30 * day).Seconds()})

		wrong.Store(leader.Name())
		_, _ = leader.Admin().CollectGarbage(t.Context(), false)
		time.Sleep(65 * time.Second)
		_, _ = leader.Admin().CollectGarbage(t.Context(), false)
		h.PushImage("meanwhile", 6003, 5000)
		wrong.Store("")

		testfarm.NoError(t, h.Pull("kept"))
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+unfinished.Digest.String(), nil)
		if pins := leader.MustStatus().PinCount; pins != 1 {
			t.Errorf("%d pins are left; want 1", pins)
		}
	})
}
