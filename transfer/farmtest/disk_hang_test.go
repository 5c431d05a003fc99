package farmtest

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// The farm keeps working when one host's disk hangs, even though that host is the catalog leader, stores replicas and
// owns some of the blobs and tags (P3).
func TestHungDiskDoesNotBlockFarm(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		bad := f.Nodes[0].Leader()
		first := testfarm.PutBlob(t, f, 7299, mib, "library/app")
		bad.Disk.Freeze()

		waitForOwnClient := testfarm.StartPulls(t, testfarm.BlobPull(t, first), bad)
		for seed, owned := uint64(7300), 0; owned < 2; seed++ {
			app := testfarm.PutImage(t, f, seed, "library/app", "1", 2*mib)
			layer, err := oci.ParseDigest(app.Layers[0].Digest.String())
			if err != nil {
				t.Fatal(err)
			}
			if f.Owner(layer) == bad {
				owned++
			}

			for _, n := range f.Others(bad) {
				if err := testfarm.PullImageOnce(t.Context(), n, "library/app", app.Digest.String()); err != nil {
					t.Fatal(err)
				}
			}
		}

		testfarm.PullAt(t, "library/app", testfarm.PutBlob(t, f, 7400, 3*mib, "library/app"), bad)
		r := testfarm.HostedAt(t, bad, "team/app").Do(http.MethodPost, "/blobs/uploads/", nil)
		if !strings.Contains(string(r.Body), "disk") {
			t.Errorf("POST upload on the host with the hung disk = %d %s; want a disk error", r.Status, r.Body)
		}
		testfarm.HostedAt(t, f.Agents()[0], "team/app").PushImage("1", 7401, mib)

		waitForOwnClient()

		hasDiskWarning := func() (bool, error) {
			s, err := f.Agents()[0].Admin().Status(t.Context(), 0)
			if err != nil {
				return false, err
			}
			return slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Member == bad.ID() && w.Degrades && strings.Contains(w.Text, "is unresponsive")
			}), nil
		}
		if warned, err := hasDiskWarning(); !warned {
			t.Errorf("Status() has no warning about the unresponsive disk (error: %v); want one", err)
		}

		bad.Disk.Repair()
		f.Eventually("the disk warning to clear", func() bool {
			warned, err := hasDiskWarning()
			return err == nil && !warned
		})
	})
}

// If the node responsible for downloading a blob has a slow disk, pulls on other hosts are delayed only briefly (P3).
func TestTakeoverWhenOwnerHasSlowDisk(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 4})
		const size = 32 * mib
		d := testfarm.PutBlob(t, f, 7500, size, "library/app")
		bad := f.Owner(d)
		bad.Disk.Limit(mib / 2)

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Others(bad)...)()
		testfarm.WantWithin(t, "the pull", took, maxBadHostDelay)
	})
}
