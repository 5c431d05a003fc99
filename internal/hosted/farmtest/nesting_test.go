package farmtest

import (
	"bytes"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// indexOf returns an index that lists the given manifests.
func indexOf(t *testing.T, children ...testfarm.Document) testfarm.Document {
	t.Helper()
	var list []oci.Descriptor
	for _, m := range children {
		list = append(list, oci.Descriptor{MediaType: m.MediaType, Digest: m.Digest, Size: int64(len(m.Raw))})
	}
	return testfarm.ManifestOf(t, oci.MediaTypeOCIIndex, map[string]any{"manifests": list})
}

func TestNestingLimitAppliesToPush(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		app := testfarm.HostedAt(t, f.Nodes[1], "team/app")
		image := app.PushSmallImage(17030, "image")
		deepest := image
		for range 8 {
			deepest = indexOf(t, deepest)
			app.Put(deepest, "deep")
		}

		for _, m := range []testfarm.Document{indexOf(t, deepest), indexOf(t, image, deepest)} {
			r := app.Do(http.MethodPut, "/manifests/deep", bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
			if r.Status != http.StatusBadRequest || !bytes.Contains(r.Body, []byte("more than 8 levels")) {
				t.Errorf("PUT of a ninth index = %d %s; want 400 with the limit", r.Status, r.Body)
			}
		}

		archive, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		if r := testfarm.ImportInto(t, f, archive, imageapi.Import{}); len(warnings) > 0 || len(r.Images) != 2 {
			t.Errorf("backup has the images %v and the warnings %q; want 2 images and no warning", r.Images, warnings)
		}
	})
}

// An import does not measure an index again that it has already checked, so it can add a deeper index than a push.
func TestNestingLimitDoesNotPreventBackup(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		index := func(children ...*images.Image) *images.Image {
			i, err := images.Index(children...)
			testfarm.NoError(t, err)
			return i
		}
		image := testfarm.RandomImage(t, 17031, "amd64")
		deepest := image
		for range 8 {
			deepest = index(deepest)
		}

		const app = "farm.internal/team/app:"
		for tag, deep := range map[string]*images.Image{"chain": index(deepest), "shared": index(image, deepest)} {
			layout := testfarm.LayoutOf(t, deep, app+tag).
				WithIndex(t, testfarm.NamedAs(deepest, app+"valid"), testfarm.NamedAs(deep, app+tag))
			testfarm.ImportInto(t, f, layout.Tar(t), imageapi.Import{})
		}

		archive, warnings := testfarm.ExportFrom(t, f, imageapi.Export{Hosted: true})
		for _, tag := range []string{"chain", "shared"} {
			if !strings.Contains(strings.Join(warnings, "\n"), "skipping "+app+tag) {
				t.Errorf("export warnings = %q; want one about %s", warnings, tag)
			}
		}

		empty := testfarm.Start(t, testfarm.Options{Servers: 1})
		if r := testfarm.ImportInto(t, empty, archive, imageapi.Import{}); len(r.Images) != 1 {
			t.Errorf("import restored %v; want only the valid image", r.Images)
		}
	})
}
