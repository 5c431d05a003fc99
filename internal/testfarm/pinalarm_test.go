package testfarm_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/imageapi"
	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/internal/images"
	"github.com/pullonce/pullonce/node"
)

// Clients pull other platforms with --platform, or from hosts without a node.
func TestAFailedPullOfAnotherPlatformOfAPinnedImageRaisesAnAlarm(t *testing.T) {
	t.Parallel()
	f := rolloutFarm(t, 1, func(_ int, c *node.Config) { c.Rollout.Platform = "linux/amd64" })
	var platforms []*images.Image
	for i, architecture := range []string{"arm64", "amd64"} { // pullImage takes the first one
		one, err := images.Build(t.Context(), t.TempDir(), images.Spec{
			Layers: images.RandomLayers(uint64(9120+i), mib), Platform: v1.Platform{OS: "linux", Architecture: architecture},
		})
		if err != nil {
			t.Fatal(err)
		}
		platforms = append(platforms, one)
	}
	index, err := images.Index(platforms...)
	if err != nil || index.AddTo(f.Hub, web, "stable") != nil {
		t.Fatal("no index: ", err)
	}
	f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Ref: platforms[0].Layers[0].Digest.String(), Do: hub.Status, Status: http.StatusNotFound})
	operate(t, f, imageapi.SetPin, webStable, imageapi.Request{})
	if err = pullImage(t.Context(), f.Nodes[0], web, "stable"); err == nil {
		t.Fatal("the pull has succeeded; want a failure")
	}
	if alarms := fmt.Sprint(f.Nodes[0].MustStatus().Alarms); !strings.Contains(alarms, "a pull of the pinned image") {
		t.Errorf("after a pull that ended with %v the alarms are %s; want one that names the pin", err, alarms)
	}
}
