package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A failed pull of a pinned image raises an alarm even if it is for a different platform than the node's. Such pulls
// come from clients that use --platform or that run on a host without a node.
func TestPinnedImageRaisesAlarmIfCrossPlatformPullFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Rollout.Platform = "linux/amd64" })
		platforms := stableIndex(t, f, 9120, "arm64", "amd64") // PullImage selects the first platform
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Ref:    platforms[0].Layers[0].Digest.String(),
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})

		err := testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable")
		if err == nil {
			t.Fatal("pull succeeded although the layer is missing upstream; want an error")
		}
		alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms)
		if !strings.Contains(alarms, "a pull of the pinned image") {
			t.Errorf("after pull error %v, alarms = %s; want an alarm about the pinned image", err, alarms)
		}
	})
}
