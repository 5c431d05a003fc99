package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// An old archive must bring back lost images without undoing what happened since.
func TestRepairChangesOnlyContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, old.Nodes[0], "team/app")
		good := app.PushSmallImage(17020, "latest")
		faulty := app.PushSmallImage(17021, "latest")
		leaked := app.PushSmallImage(17022, "leaked")
		app.PushSmallImage(17023, "moved")
		archive, _ := testfarm.ExportFrom(t, old, imageapi.Export{Hosted: true})

		pinAt(t, old, app.Name+":latest", good.Digest)
		testfarm.RunImageCommand(t, old, imageapi.Remove, app.Name+":leaked", imageapi.Request{})
		testfarm.RunImageCommand(t, old, imageapi.Retag, app.Name+":moved@"+faulty.Digest.String(), imageapi.Request{})
		var backup bytes.Buffer
		_, err := old.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)

		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})
		repaired := map[string]bool{}
		for _, image := range testfarm.ImportInto(t, f, archive, imageapi.Import{Repair: true}).Images {
			repaired[image.Name.Digest.String()] = true
		}
		if len(repaired) != 3 || repaired[leaked.Digest.String()] {
			t.Errorf("repaired %v; want the three images that were not removed", repaired)
		}

		f.CutPower(f.Nodes[0]) // the import has already made copies
		time.Sleep(30 * time.Second)
		app = app.At(f.Nodes[1])
		for tag, want := range map[string]testfarm.Document{"latest": good, "moved": faulty} {
			if got := app.Resolved(tag); got != want.Digest.String() {
				t.Errorf("%s resolves to %s; want %s", tag, got, want.Digest)
			}
			testfarm.NoError(t, app.Pull(tag))
		}
		app.Want(http.StatusNotFound, http.MethodGet, "/manifests/"+leaked.Digest.String(), nil)
		for _, n := range f.Nodes {
			if _, err := os.Stat(testfarm.BlobFile(n, leaked.Digest)); err == nil {
				t.Errorf("%s stores the removed image; want it skipped", n.Name())
			}
		}
	})
}

func TestRepairListsImagesThatStayLost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		old := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, old.Nodes[0], "team/app")
		app.PushSmallImage(1, "exported")
		archive, _ := testfarm.ExportFrom(t, old, imageapi.Export{Hosted: true})
		later := app.PushSmallImage(2, "later")
		testfarm.BlockImage(t, old, app.Name+"@"+app.PushSmallImage(3, "blocked").Digest.String())
		var backup bytes.Buffer
		_, err := old.Nodes[0].Admin().BackUpCatalog(t.Context(), &backup)
		testfarm.NoError(t, err)

		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		testfarm.RestoreCatalog(t, f, adminapi.Restore{Backup: &backup})
		lost := testfarm.ImportInto(t, f, archive, imageapi.Import{Repair: true}).Lost
		if len(lost) != 1 || lost[0].Digest != later.Digest {
			t.Errorf("lost images after the repair = %v; want only %s", lost, later.Digest)
		}
	})
}

// An export confirms the quorum when it begins, not for each of its files.
func TestBackupSendsFewCatalogReads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const images, maxReads = 5, 4
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		for i := range images {
			app.PushSmallImage(uint64(17040+i), fmt.Sprint(i))
		}

		const reads = `p2pd_catalog_request_seconds_count{kind="read"}`
		before := f.Nodes[0].Metric(reads)
		testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		if got := f.Nodes[0].Metric(reads) - before; got < 1 || got > maxReads {
			t.Errorf("export of %d images sent %v catalog reads; want 1 to %d", images, got, maxReads)
		}
	})
}

func TestRepairFailsWithoutCatalog(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		archive := testfarm.LayoutOf(t, testfarm.RandomImage(t, 17025, "amd64"), "farm.internal/team/app:1").Tar(t)

		_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{Repair: true}, bytes.NewReader(archive))
		wantAdminStatus(t, "repair of an unknown image", err, http.StatusConflict)
	})
}

func TestRepairAcceptsArchiveOfRemovedImages(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		app.PushSmallImage(17026, "old")
		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		testfarm.RunImageCommand(t, f, imageapi.Remove, app.Name+":old", imageapi.Request{})
		app.PushSmallImage(17027, "new")

		if got := testfarm.ImportInto(t, f, archive, imageapi.Import{Repair: true}).Images; len(got) != 0 {
			t.Errorf("repaired %v; want no images", got)
		}
		app.Want(http.StatusNotFound, http.MethodHead, "/manifests/old", nil)
	})
}

func TestBackupOfEmptyFarmCanBeImported(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true, Imported: true})
		testfarm.ImportInto(t, f, archive, imageapi.Import{})
	})
}

// longName returns a repository whose tags take about 260 bytes each when they are pinned.
func longName(suffix string) string { return "docker.io/library/" + strings.Repeat("a", 165) + suffix }

// importTags imports one image under the tags 0, 1 and so on.
func importTags(t *testing.T, f *testfarm.Farm, repository string, tags int) error {
	t.Helper()
	image := testfarm.RandomImage(t, 17024, "amd64")
	var entries []v1.Descriptor
	for i := range tags {
		entries = append(entries, testfarm.NamedAs(image, fmt.Sprint(repository, ":", i)))
	}

	archive := testfarm.LayoutOf(t, image, "unused").WithIndex(t, entries...).Tar(t)
	_, err := f.Nodes[0].Admin().ImportImages(t.Context(), imageapi.Import{}, bytes.NewReader(archive))
	return err
}

// wantTooManyTags checks that importTags fails without setting a tag.
func wantTooManyTags(t *testing.T, f *testfarm.Farm, repository string, tags int) {
	t.Helper()
	if err := importTags(t, f, repository, tags); err == nil || !strings.Contains(err.Error(), "too many tags") {
		t.Errorf("import of %d tags = %v; want an error about too many tags", tags, err)
	}

	path := "/v2/" + repository + "/manifests/0"
	if got := testfarm.StatusOf(t, f.Nodes[0], http.MethodHead, path); got != http.StatusNotFound {
		t.Errorf("HEAD %s after a rejected import = %d; want 404", path, got)
	}
}

func TestImportRejectsTooManyPins(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) { wantTooManyTags(t, testfarm.RolloutFarm(t, 1), longName("1"), 8500) })
}

// A farm must reject the imports that would make its backup too large for an empty farm.
func TestBackupOfFullFarmCanBeImported(t *testing.T) {
	if !testsize.Long() {
		t.Skip("runs only in make test-long; TestImportRejectsTooManyPins covers the limit")
	}
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		testfarm.NoError(t, importTags(t, f, longName("1"), 3000))
		wantTooManyTags(t, f, longName("2"), 5500)
		testfarm.NoError(t, importTags(t, f, longName("3"), 2001)) // overshoots the limit for adding pins
		wantTooManyTags(t, f, longName("4"), 1)

		archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Imported: true})
		empty := testfarm.RolloutFarm(t, 2)
		if r := testfarm.ImportInto(t, empty, archive, imageapi.Import{}); len(r.Failed) > 0 {
			t.Errorf("import failed on %+v; want success on all hosts", r.Failed)
		}
		testfarm.NoError(t, testfarm.PullImage(t.Context(), empty.Nodes[1], longName("3"), "2000"))
	})
}

// An operator who omits the hosted prefix must not be told that the image is gone.
func TestRemoveWithoutHostedPrefixFails(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.RolloutFarm(t, 1).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		d := app.PushSmallImage(17003, "stable").Digest

		for _, name := range []string{"team/app@", "team/app:stable@"} {
			q := imageapi.Request{Images: []string{name + d.String()}}
			_, err := n.Admin().RunImageCommand(t.Context(), imageapi.Remove, q)
			wantAdminStatus(t, "image rm "+name+"DIGEST", err, http.StatusNotFound)
		}
		testfarm.NoError(t, app.Pull("stable"))
	})
}
