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

// Clients pull other platforms with --platform, or from hosts without a node.
func TestAFailedPullOfAnotherPlatformOfAPinnedImageRaisesAnAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Rollout.Platform = "linux/amd64" })
		platforms := stableIndex(t, f, 9120, "arm64", "amd64") // pullImage takes the first one
		f.Hub.MustFault(hub.Fault{
			Kind:   hub.Blob,
			Ref:    platforms[0].Layers[0].Digest.String(),
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})
		testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		err := testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable")
		if err == nil {
			t.Fatal("the pull has succeeded; want a failure")
		}
		if alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms); !strings.Contains(alarms,
			"a pull of the pinned image") {
			t.Errorf("after a pull that ended with %v the alarms are %s; want one that names the pin", err, alarms)
		}
	})
}
