package farmtest

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The leader fails while another server is rebooting after a drain. That server returns with a new address.
func TestPushResumesWhenDrainedServerReturns(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		leader := f.Nodes[0].Leader()
		drained := f.Others(leader)[0]
		h := testfarm.HostedAt(t, f.Others(leader)[1], "absence/app")
		h.PushSmallImage(12800, "before")

		if _, err := drained.Admin().DrainNode(t.Context(), drained.ID(), false); err != nil {
			t.Fatal(err)
		}
		f.Eventually("the server to finish draining", func() bool {
			d, err := drained.Admin().DrainProgress(t.Context(), drained.ID(), adminapi.DefaultQueryTimeout)
			return err == nil && d.Drained
		})
		drained.Stop()
		time.Sleep(20 * time.Second)

		f.Kill(leader)
		drained.Host = f.AddHost()
		drained.Start()
		time.Sleep(time.Minute)

		h.PushSmallImage(12801, "after")
		for _, tag := range []string{"before", "after"} {
			if err := h.At(drained).Pull(tag); err != nil {
				t.Error(err)
			}
		}
	})
}

// A removed server keeps its vote, but pushes no longer require a replica on it.
func TestPushIgnoresRemovedServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: func(_ int, c *node.Config) {
			c.Replicas.Copies = 3
			c.Replicas.MinCopies = 3
		}})
		removed := f.Nodes[2]
		f.Kill(removed)
		f.Eventually("RemoveNode to succeed", func() bool {
			_, err := f.Nodes[0].Admin().RemoveNode(t.Context(), removed.ID())
			return err == nil
		})
		time.Sleep(20 * time.Second)

		for i, n := range f.Others(removed) {
			testfarm.HostedAt(t, n, "absence/app").PushSmallImage(12802+uint64(i), "1")

			s, err := n.Catalog()
			want := "add servers, or lower catalog.expect"
			if len(s.Voters) != 2 || !strings.Contains(s.Problem, want) {
				t.Errorf("catalog status on %s = %+v, %v; want 2 voters and the advice %q", n.Name(), s, err, want)
			}
			if got := n.Metric("p2pd_catalog_voters"); got != 3 {
				t.Errorf("p2pd_catalog_voters on %s = %v; want 3", n.Name(), got)
			}
		}
	})
}
