package farmtest

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestStatusReportsMountError(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.AttachP2pengine(t, f, f.Nodes[0]).Change(func(r *p2pengineapi.Report) {
			r.FastStart = true
			r.MountError = "no such device"
		})
		f.Eventually("the node to receive the engine report", func() bool {
			return f.Nodes[0].MustStatus().Engine.FastStart
		})

		got := testfarm.WarningsOf(t, f, adminapi.WarnEngine)
		if !strings.Contains(got, "fast start has no effect: no such device") {
			t.Errorf("warnings = %s; want a warning with the mount error", got)
		}
	})
}

func TestStatusWarnsIfFastStartIsMissing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.Rollout.ExpectFastStart = true
		}})
		hasWarning := func() bool {
			return strings.Contains(testfarm.WarningsOf(t, f, adminapi.WarnEngine), "as its snapshotter")
		}
		f.Eventually("a warning about the host without p2pengine", hasWarning)

		e := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		e.Change(func(r *p2pengineapi.Report) { r.FastStart = true })
		f.Eventually("the snapshotter warning to clear", func() bool { return !hasWarning() })

		e.Change(func(r *p2pengineapi.Report) { r.OtherSnapshotter = true })
		f.Eventually("a warning that containerd uses a different snapshotter", hasWarning)
	})
}

func TestOpenLayerRejectsExcludedRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			c.FastStartExclude = []string{"team/agent"}
		}})
		layer := testfarm.BuildGzipImage(t, f, testfarm.Web, 3801, 5000).Layers[0]
		testfarm.BuildGzipImage(t, f, "team/agent", 3801, 5000)

		testfarm.AwaitUnpacked(t, f, f.Nodes[0], testfarm.LayerOf(testfarm.Web, layer))
		for _, registry := range []string{"docker.io", "localhost:5000", "127.0.0.1:05000/docker.io"} {
			name := registry + "/team/agent:1"
			_, err := testfarm.OpenLayer(t, f.Nodes[0], testfarm.LayerOf(name, layer))
			if err == nil || !strings.Contains(err.Error(), "fast_start.exclude") {
				t.Errorf("OpenLayer(%s) = %v; want an error that mentions fast_start.exclude", name, err)
			}
		}
	})
}
