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

// farmWithFloor starts three nodes with the default limits of free space, and this value of cache.floor.
func farmWithFloor(t *testing.T, floor string) *testfarm.Farm {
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

// wantOneCopyOnFullDisks fills all disks to 85%, and pulls a new image at one host after the other.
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
		t.Errorf("the upstream sent %d bytes of a layer of 100 kB; want it once", got)
	}
}

// A kubelet deletes unused images only when the disk is 85% full (P1).
func TestTheChartsFloorLeavesACacheOnFullDisks(t *testing.T) {
	raw, err := os.ReadFile("../../../packaging/helm/pullonce/values.yaml")
	testfarm.NoError(t, err)
	var values struct {
		Config struct{ Cache map[string]string } `yaml:"config"`
	}
	testfarm.NoError(t, yaml.Unmarshal(raw, &values))
	testfarm.Test(t, func(t *testing.T) {
		wantOneCopyOnFullDisks(t, farmWithFloor(t, values.Config.Cache["floor"]))
	})
}

// P1.
func TestWarmImagesAboveTheFloorLeaveACacheOnFullDisks(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := farmWithFloor(t, "2MiB")
		testfarm.PutImage(t, f, 1, "team/warm", "1", 3*mib)
		testfarm.WarmAll(t, f, "team/warm:1", time.Hour.Seconds())
		wantOneCopyOnFullDisks(t, f)
	})
}
