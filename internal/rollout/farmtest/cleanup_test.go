package farmtest

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/timing"
	hostedpkg "github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// cleanupFarm starts one server with a short grace period. Its retention rule keeps two tags and two digests of each.
func cleanupFarm(t *testing.T) *testfarm.Farm {
	t.Helper()
	return testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
		all, err := auth.ParsePattern("*")
		testfarm.NoError(t, err)
		c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*", KeepTags: 2, KeepDigests: 2}}
		c.Hosted.Grace = time.Minute
		c.Replicas.Grace = time.Minute
		c.Hosted.UndoPeriod = time.Minute
	})
}

// prune applies the retention rules of a cleanupFarm and deletes the unused blobs.
func prune(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	for range 2 { // the grace period of a blob starts when its last manifest is removed
		time.Sleep(2 * time.Minute)
		testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.GarbageReport, error) {
			return f.Nodes[0].Admin().CollectGarbage(ctx, false)
		})
	}
}

func pinAt(t *testing.T, f *testfarm.Farm, tag string, d fmt.Stringer) {
	t.Helper()
	testfarm.RunImageCommand(t, f, imageapi.SetPin, tag+"@"+d.String(), imageapi.Request{})
}

// wantRollback checks that a rollback of the tag would choose want, and that want can be pulled.
func wantRollback(t *testing.T, f *testfarm.Farm, app testfarm.HostedRepository, tag string, want fmt.Stringer) {
	t.Helper()
	r := testfarm.RunImageCommand(t, f, imageapi.Previous, app.Name+":"+tag, imageapi.Request{})
	if got := r.Images[0].Name.Digest; got.String() != want.String() {
		t.Errorf("rollback target of %s = %s; want %s", tag, got, want)
	}
	testfarm.NoError(t, app.Pull(want.String()))
}

// restoreBackup backs up old and restores it on f, as docs/offline.md describes.
func restoreBackup(t *testing.T, old, f *testfarm.Farm) {
	t.Helper()
	var backup bytes.Buffer
	_, err := old.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
	testfarm.NoError(t, err)
	archive, warnings := testfarm.ExportFrom(t, old, imageapi.Export{Hosted: true, Imported: true})
	if len(warnings) > 0 {
		t.Errorf("export warnings = %q; want none", warnings)
	}

	testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})
	testfarm.ImportInto(t, f, archive, imageapi.Import{Replace: true})
}

func TestRestoreKeepsHostedPins(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, old.Nodes[0], "team/app")
		good := app.PushSmallImage(13500, "latest")
		faulty := app.PushSmallImage(13501, "latest")
		pinAt(t, old, app.Name+":latest", good.Digest)
		released := app.PushSmallImage(13502, "stable")
		promoted := app.PushSmallImage(13503, "build-2")
		pinAt(t, old, app.Name+":stable", promoted.Digest)
		pinAt(t, old, app.Name+":never-pushed", good.Digest)

		f := testfarm.RolloutFarm(t, 1)
		restoreBackup(t, old, f)

		app = app.At(f.Nodes[0])
		for tag, want := range map[string]testfarm.Document{"latest": good, "stable": promoted, "never-pushed": good} {
			if got := app.Resolved(tag); got != want.Digest.String() {
				t.Errorf("restored tag %s resolves to %s; want its pinned digest %s", tag, got, want.Digest)
			}
		}
		wantRollback(t, f, app, "latest", faulty.Digest)
		wantRollback(t, f, app, "stable", released.Digest)
	})
}

func TestRestoreKeepsUpstreamPinOfImportedTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		imported := testfarm.RandomImage(t, 13510, "amd64")
		testfarm.ImportInto(t, old, testfarm.LayoutOf(t, imported, testfarm.WebStable).Tar(t), imageapi.Import{})
		newer := testfarm.PutImage(t, old, 13511, testfarm.Web, "2", 2048)
		pinAt(t, old, testfarm.WebStable, newer.Digest)

		f := testfarm.RolloutFarm(t, 1)
		testfarm.NoError(t, newer.AddTo(f.Hub, testfarm.Web, "2"))
		restoreBackup(t, old, f)

		testfarm.WantStable(t, newer, f.Nodes...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, imported.Digest.String()))
	})
}

func TestPruneKeepsRollbackTarget(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := cleanupFarm(t)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		var builds []testfarm.Document
		for i := range 7 {
			builds = append(builds, app.PushSmallImage(13520+uint64(i), fmt.Sprint("build-", i)))
		}
		for _, i := range []int{0, 1, 4, 2, 3, 4} {
			pinAt(t, f, app.Name+":stable", builds[i].Digest)
		}
		testfarm.BlockImage(t, f, app.Name+"@"+builds[3].Digest.String())
		testfarm.RunImageCommand(t, f, imageapi.Remove, app.Name+"@"+builds[2].Digest.String(), imageapi.Request{})

		prune(t, f)

		wantRollback(t, f, app, "stable", builds[1].Digest)
		if got := app.Resolved(builds[0].Digest.String()); got != "" {
			t.Errorf("the third usable digest in the pin history resolves to %s; want it to be removed", got)
		}
	})
}

func TestPruneDoesNotCountBlockedVersions(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := cleanupFarm(t)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		old := app.PushSmallImage(13530, "latest")
		good := app.PushSmallImage(13531, "latest")
		testfarm.BlockImage(t, f, app.Name+"@"+app.PushSmallImage(13532, "latest").Digest.String())

		// A blocked platform also makes its index unusable for a rollback.
		arm := testfarm.RandomImage(t, 13533, "arm64")
		index, err := images.Index(testfarm.RandomImage(t, 13534, "amd64"), arm)
		testfarm.NoError(t, err)
		testfarm.NoError(t, app.Node.Push(t.Context(), index, app.Name, "latest", images.Auth{}))
		testfarm.BlockImage(t, f, app.Name+"@"+arm.Digest.String())
		app.PushSmallImage(13535, "latest")

		prune(t, f)

		wantRollback(t, f, app, "latest", good.Digest)
		if got := app.Resolved(old.Digest.String()); got != "" {
			t.Errorf("the third usable version resolves to %s; want it to be removed", got)
		}
	})
}

// wantPullInOutage checks that a new agent can pull WebStable while the upstream is down.
func wantPullInOutage(t *testing.T, f *testfarm.Farm) {
	t.Helper()
	f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
	agent := f.AddAgent(nil)
	f.Settle()
	testfarm.NoError(t, testfarm.PullImage(t.Context(), agent, testfarm.Web, "stable"))
}

func TestPruneKeepsLayerOfPinnedBase(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := cleanupFarm(t)
		base := testfarm.PutImage(t, f, 13540, testfarm.Web, "stable", 2048)
		pinAt(t, f, testfarm.WebStable, base.Digest)
		testfarm.AwaitBlobs(f, f.Nodes[0], base)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		if built := app.PushImage("1", 13540, 2048, 4096); built.Layers[0].Digest != base.Layers[0].Digest {
			t.Fatal("the pushed image does not share a layer with the base")
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
		testfarm.RunImageCommand(t, f, imageapi.Remove, app.Name+":1", imageapi.Request{})
		prune(t, f)

		if got := testfarm.HostedOf(t, f.Nodes[0]).Blobs; got != 0 {
			t.Errorf("the server has %d hosted blobs; want 0", got)
		}
		wantPullInOutage(t, f)
	})
}

func TestPruneOfImportKeepsPinnedUpstreamImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := cleanupFarm(t)
		imported := testfarm.PutImage(t, f, 13550, "team/other", "1", 2048, 4096)
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, imported, testfarm.Web+":1").Tar(t), imageapi.Import{})
		pinned := testfarm.PutImage(t, f, 13550, testfarm.Web, "stable", 2048, 4096, 8192)
		pinAt(t, f, testfarm.WebStable, pinned.Digest)
		testfarm.AwaitBlobs(f, f.Nodes[0], pinned)

		testfarm.RunImageCommand(t, f, imageapi.Remove, testfarm.Web+":1", imageapi.Request{})
		prune(t, f)

		wantPullInOutage(t, f)
	})
}

// A backup omits a blocked import, but the restored catalog still lists its layers.
func TestRestoreRefetchesLayerOfBlockedImport(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		imported := testfarm.PutImage(t, old, 13580, "team/other", "1", 2048)
		testfarm.ImportInto(t, old, testfarm.LayoutOf(t, imported, testfarm.Web+":1").Tar(t), imageapi.Import{})
		pinned := testfarm.PutImage(t, old, 13580, testfarm.Web, "stable", 2048, 4096)
		pinAt(t, old, testfarm.WebStable, pinned.Digest)
		testfarm.BlockImage(t, old, testfarm.Web+":1@"+imported.Digest.String())

		var backup bytes.Buffer
		_, err := old.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)
		f := testfarm.RolloutFarm(t, 1)
		testfarm.NoError(t, pinned.AddTo(f.Hub, testfarm.Web, "stable"))
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})

		testfarm.AwaitBlobs(f, f.Nodes[0], pinned)
		wantPullInOutage(t, f)
	})
}

// The upstream's links only help in a later outage, so a preload must succeed without them.
func TestWarmToleratesUnconfirmedImportedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		imported := testfarm.PutImage(t, f, 13555, "team/other", "1", 3000, 4000, 5000)
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, imported, testfarm.Web+":1").Tar(t), imageapi.Import{})
		testfarm.PutImage(t, f, 13555, testfarm.Web, "stable", 3000, 4000, 5000, 6000)
		for _, layer := range imported.Layers {
			f.Hub.MustFault(hub.Fault{Ref: layer.Digest.String(), Do: hub.Hang})
		}

		start := time.Now()
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		testfarm.WantWithin(t, "the preload", time.Since(start), timing.StaleWait+2*time.Second)
	})
}

// A site with a slow uplink can import one version, and download only the new layers of the next. The pinned version
// must still outlive the import.
func TestWarmDoesNotDownloadImportedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := cleanupFarm(t)
		imported := testfarm.PutImage(t, f, 13557, "team/other", "1", mib)
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, imported, testfarm.Web+":1").Tar(t), imageapi.Import{})
		next := testfarm.PutImage(t, f, 13557, testfarm.Web, "stable", mib, 4096)

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		pinAt(t, f, testfarm.WebStable, next.Digest)
		testfarm.RunImageCommand(t, f, imageapi.Remove, testfarm.Web+":1", imageapi.Request{})
		prune(t, f)

		if got := f.Hub.Stats().Blobs[imported.Layers[0].Digest.String()].Bytes; got != 0 {
			t.Errorf("the upstream sent %d bytes of the imported layer; want none", got)
		}
		wantPullInOutage(t, f)
	})
}

// An upstream must prove that it has an imported layer if it reports another size, or if the import belongs to another
// repository (P6).
func TestWarmVerifiesDoubtfulImportedLayers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		for name, sizes := range map[string][]int64{testfarm.Web: {mib}, "team/other": {mib, 2 * mib}} {
			imported := testfarm.PutImage(t, f, 13558, "team/source", "1", sizes...)
			testfarm.ImportInto(t, f, testfarm.LayoutOf(t, imported, name+":1").Tar(t), imageapi.Import{})
		}
		next := testfarm.PutImage(t, f, 13558, testfarm.Web, "stable", mib, 2*mib, 4096)
		f.Hub.MustFault(hub.Fault{
			Method: http.MethodHead,
			Ref:    next.Layers[0].Digest.String(),
			Do:     hub.WrongHeader,
			At:     1,
		})

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		for i, layer := range next.Layers[:2] {
			if f.Hub.Stats().Blobs[layer.Digest.String()].Gets == 0 {
				t.Errorf("layer %d was not downloaded; want it to be verified", i)
			}
		}
	})
}

func TestWarmOfImportDoesNotContactUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		imported := testfarm.RandomImage(t, 13556, "amd64")
		testfarm.ImportInto(t, f, testfarm.LayoutOf(t, imported, testfarm.WebStable).Tar(t), imageapi.Import{})

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		if s := f.Hub.Stats(); s.TokenRequests > 0 || len(s.Blobs) > 0 {
			t.Errorf("upstream stats = %+v; want no requests", s)
		}
	})
}

func TestRollbackSkipsRemovedPin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		var builds []testfarm.Document
		for i := range 3 {
			builds = append(builds, app.PushSmallImage(13560+uint64(i), fmt.Sprint("build-", i)))
			pinAt(t, f, app.Name+":stable", builds[i].Digest)
		}

		testfarm.RunImageCommand(t, f, imageapi.Remove, app.Name+":build-1", imageapi.Request{})
		wantRollback(t, f, app, "stable", builds[0].Digest)

		testfarm.RunImageCommand(t, f, imageapi.Restore, app.Name+":build-1", imageapi.Request{})
		wantRollback(t, f, app, "stable", builds[1].Digest)
	})
}

// After a rollback, unpinning the tag and removing the faulty image would remove the tag too.
func TestRemoveAfterRollbackAdvisesRetag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		good := app.PushSmallImage(13570, "stable")
		bad := app.Name + "@" + app.PushSmallImage(13571, "stable").Digest.String()
		pinAt(t, f, app.Name+":stable", good.Digest)
		testfarm.BlockImage(t, f, bad)

		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Remove,
			imageapi.Request{Images: []string{bad}})
		want := fmt.Sprintf("p2pctl image retag %s:stable %s", app.Name, good.Digest)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("removing the blocked image = %v; want the advice %q", err, want)
		}

		testfarm.RunImageCommand(t, f, imageapi.Retag, app.Name+":stable@"+good.Digest.String(), imageapi.Request{})
		testfarm.RunImageCommand(t, f, imageapi.Remove, bad, imageapi.Request{})
		testfarm.NoError(t, app.Pull("stable"))
	})
}
