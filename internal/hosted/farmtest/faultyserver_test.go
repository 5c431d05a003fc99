package farmtest

import (
	"bytes"
	"math"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An agent relays pushes to another server if its preferred server has no disk space (P13).
func TestPushAvoidsFullServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		// Put the server with the full disk in the agent's zone, so that the agent prefers it.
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
		h.Node.Restart() // make the agent forget which server accepted the last push
		f.Settle()
		h.Want(http.StatusCreated, http.MethodPut, "/manifests/2", bytes.NewReader(append(image.Raw, ' ')),
			"Content-Type", image.MediaType)

		s, err := h.Node.Admin().Status(t.Context(), 20*time.Second)
		testfarm.NoError(t, err)
		if !strings.Contains(s.Summary, f.Nodes[0].Name()) || !strings.Contains(s.Summary, "lower hosted.min_free") {
			t.Errorf("status summary = %q; want it to mention the full server and hosted.min_free", s.Summary)
		}
		if !strings.Contains(s.Summary, "wait for hosted.gc_grace") {
			t.Errorf("status summary = %q; want advice for an oversized push", s.Summary)
		}
		for _, w := range s.Warnings {
			if w.Kind == adminapi.WarnCopies {
				t.Errorf("status includes replication warning %+v; want only the disk space problem reported", w)
			}
		}
	})
}

const day = 24 * time.Hour

// wantGCClockSkew checks that n refuses to collect garbage because its clock is skewed.
func wantGCClockSkew(t *testing.T, n *testfarm.Node) {
	t.Helper()
	_, err := n.Admin().CollectGarbage(t.Context(), false)
	if err == nil || !strings.Contains(err.Error(), catalog.ErrClockSkew.Error()) {
		t.Errorf("CollectGarbage() on %s = %v; want %v", n.Name(), err, catalog.ErrClockSkew)
	}
}

// startWithClocks starts three servers that retain tags for two weeks. It returns the farm and a function that sets a
// server's clock offset.
func startWithClocks(t *testing.T) (*testfarm.Farm, func(*testfarm.Node, time.Duration)) {
	all, err := auth.ParsePattern("*")
	testfarm.NoError(t, err)

	var offsets sync.Map // keyed by server name
	f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
		c.Hosted.Retention = []hosted.Rule{{Match: all, Tags: "*", KeepPushedWithin: 14 * day}}
		c.Hosted.CollectInterval = 10 * time.Second
		c.Catalog.Clock = func() time.Time {
			offset, _ := offsets.LoadOrStore(c.Name, time.Duration(0))
			return time.Now().Add(offset.(time.Duration))
		}
	}})

	return f, func(n *testfarm.Node, offset time.Duration) { offsets.Store(n.Name(), offset) }
}

// If the leader's clock is far ahead of the other servers' clocks, no tags, blobs or pins may expire (P5, P7).
func TestGCKeepsContentWithSkewedLeaderClock(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, setClock := startWithClocks(t)
		leader := f.Nodes[0].Leader()
		h := testfarm.HostedAt(t, leader, "team/app")
		h.PushImage("kept", 6001, 5000)
		h.PushImage("pinned", 6002, 5000)
		unfinished := h.Blob([]byte("a layer whose manifest is yet to come"))
		testfarm.RunImageCommand(t, f, imageapi.SetPin, h.Name+":pinned",
			imageapi.Request{TTLSeconds: (30 * day).Seconds()})

		setClock(leader, 365*day)
		wantGCClockSkew(t, leader)
		time.Sleep(65 * time.Second)
		wantGCClockSkew(t, leader)
		h.PushImage("meanwhile", 6003, 5000)
		setClock(leader, 0)

		testfarm.NoError(t, h.Pull("kept"))
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+unfinished.Digest.String(), nil)
		if pins := leader.MustStatus().PinCount; pins != 1 {
			t.Errorf("PinCount after the clock jump = %d; want 1", pins)
		}
	})
}

// A follower with a skewed clock must refuse to collect garbage, even if it has compared its clock only with the
// leader's and not with the other follower's (P5).
func TestGCFailsWithSkewedFollowerClock(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, setClock := startWithClocks(t)
		leader := f.Nodes[0].Leader()
		skewed, late := f.Others(leader)[0], f.Others(leader)[1]
		h := testfarm.HostedAt(t, leader, "team/app")
		unfinished := h.Blob([]byte("a layer whose manifest is yet to come"))

		f.Kill(late)
		setClock(skewed, 365*day)
		skewed.Restart()
		time.Sleep(30 * time.Second)
		late.Start()
		f.Settle()
		time.Sleep(5 * time.Minute)

		wantGCClockSkew(t, skewed)
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+unfinished.Digest.String(), nil)
	})
}
