package farmtest

import (
	"os"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// startFarmWithFloor starts three nodes with the default free-space limits and the given cache.floor setting.
func startFarmWithFloor(t *testing.T, floor string) *testfarm.Farm {
	t.Helper()
	loaded, err := config.Load(config.Sources{
		File:      os.DevNull,
		Environ:   []string{"P2PD_CACHE_FLOOR=" + floor},
		Root:      true,
		DiskBytes: baddisk.Size,
	})
	testfarm.NoError(t, err)

	s := loaded.Node.Store
	return testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(_ int, c *node.Config) {
		c.Store.MinFreeBytes = s.MinFreeBytes
		c.Store.Floor = s.Floor
		c.Store.MinFreeFloor = s.MinFreeFloor
	}})
}

// wantOneCopyOnFullDisks fills all disks to 85%, pulls a new image on each host in turn, and checks that its layer is
// downloaded only once.
func wantOneCopyOnFullDisks(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	for _, n := range f.Nodes {
		n.Disk.SetFree(baddisk.Size / 100 * 15)
	}

	layer := testfarm.RandomBytes(2, 100*kB)
	r := putRelease(t, f, "team/app", layer)
	for _, n := range f.Nodes {
		time.Sleep(time.Minute)
		pullAll(t, r, n)
	}

	if got := testfarm.UpstreamBytes(f, testfarm.Sum256(layer)); got != 100*kB {
		t.Errorf("upstream sent %d bytes of the layer; want 100000", got)
	}
}

// With the Helm chart's cache.floor setting, nodes still cache layers when their disks are 85% full (P1). Such disks
// are common, because the kubelet does not delete unused images below that level.
func TestCacheFloorInHelmChartAllowsCachingOnFullDisk(t *testing.T) {
	raw, err := os.ReadFile("../../../packaging/helm/pullonce/values.yaml")
	testfarm.NoError(t, err)

	var values struct {
		Config struct{ Cache map[string]string } `yaml:"config"`
	}
	testfarm.NoError(t, yaml.Unmarshal(raw, &values))

	testfarm.Test(t, func(t *testing.T) {
		wantOneCopyOnFullDisks(t, startFarmWithFloor(t, values.Config.Cache["floor"]))
	})
}

// Nodes with nearly full disks still cache new layers when warmed images already exceed cache.floor (P1).
func TestCacheFloorExcludesWarmedImages(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := startFarmWithFloor(t, "2MiB")
		testfarm.PutImage(t, f, 1, "team/warm", "1", 3*mib)
		testfarm.WarmAll(t, f, "team/warm:1", time.Hour.Seconds())
		wantOneCopyOnFullDisks(t, f)
	})
}
