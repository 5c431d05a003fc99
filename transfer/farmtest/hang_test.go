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

// The host whose disk hangs owns blobs and tags, keeps replicas, and leads the catalog (P3).
func TestAFarmWorksAroundADiskThatHangs(t *testing.T) {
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
		if r := testfarm.HostedAt(t, bad, "team/app").Do(http.MethodPost, "/blobs/uploads/",
			nil); !strings.Contains(string(r.Body), "disk") {
			t.Errorf("POST of an upload at the bad host = %d %s; want an error about its disk", r.Status, r.Body)
		}
		testfarm.HostedAt(t, f.Agents()[0], "team/app").PushImage("1", 7401, mib)

		waitForOwnClient()
		namesDisk := func() bool {
			s, err := f.Agents()[0].Admin().Status(t.Context(), 0)
			return err != nil || slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Member == bad.ID() && w.Degrades && strings.Contains(w.Text, "is unresponsive")
			})
		}
		if !namesDisk() {
			t.Error("the status does not name the host and its disk")
		}
		bad.Disk.Repair()
		f.Eventually("a status without the disk", func() bool { return !namesDisk() })
	})
}

// P3.
func TestAnOwnerWithASlowDiskIsReplaced(t *testing.T) {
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
