package farmtest

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The node lets p2pengine replace a local build only until p2pengine has applied a deployment, even across a restart.
func TestEngineTagIsAppliedOncePerDeployment(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		engine := testfarm.AttachP2pengine(t, f, n)
		first := testfarm.WebImageRef(testfarm.PutImage(t, f, 1, testfarm.Web, "stable", 2048))
		second := testfarm.WebImageRef(testfarm.PutImage(t, f, 2, testfarm.Web, "other", 2048))

		warm := func(image oci.Image) {
			testfarm.RunImageCommand(t, f, imageapi.Warm, image.String(),
				imageapi.Request{TTLSeconds: testfarm.Hour, Engine: true})
		}
		pin := func(image oci.Image) {
			testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable+"@"+image.Digest.String(),
				imageapi.Request{})
		}
		setNoTagList := func(failed bool) { engine.Change(func(r *p2pengineapi.Report) { r.NoTagList = failed }) }
		check := func(event string, want bool) {
			t.Helper()
			time.Sleep(30 * time.Second)
			engine.Change(func(*p2pengineapi.Report) {
				got := slices.ContainsFunc(engine.Orders.Images, func(o p2pengineapi.Order) bool {
					return slices.Equal(o.Applied, []string{"stable"})
				})
				if got != want {
					t.Errorf("orders after %s = %+v; want an applied tag: %t", event, engine.Orders.Images, want)
				}
			})
		}

		warm(first)
		pin(first)
		check("a pin of a missing image", false)
		engine.Set(first, p2pengineapi.ImageState{Present: true, Error: "cannot move the tag"})
		check("a failed move", false)
		engine.Set(first, p2pengineapi.ImageState{Present: true})
		check("the move", true)

		setNoTagList(true) // from now on, no deployment completes
		engine.Set(second, p2pengineapi.ImageState{Present: true})
		warm(second)
		check("an unrelated job", true)
		testfarm.RunImageCommand(t, f, imageapi.Warm, first.String(), imageapi.Request{TTLSeconds: testfarm.Hour})
		check("a warm-up without the engines", true)
		n.Stop()
		n.Start()
		f.Settle()
		check("a restart", true)
		warm(first)
		check("a repeated deployment", false)

		setNoTagList(false)
		check("the engine has listed its tags", true)
		setNoTagList(true)
		pin(second)
		check("another pin", false)
		pin(first)
		check("a return to the earlier pin", false)
	})
}

// p2pengine does not correct every tag, so another problem with the engine must not hide a mismatch.
func TestEngineTagNoticeAccompaniesOtherProblem(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		engine := testfarm.AttachP2pengine(t, f, f.Nodes[0])
		image := testfarm.WebImageRef(testfarm.PutImage(t, f, 1, testfarm.Web, "stable", 2048))
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})

		engine.Change(func(r *p2pengineapi.Report) {
			r.MountError = "no EROFS"
			r.Tags[oci.Image{Repository: image.Repository, Tag: "stable"}] = oci.Digest{} // a local build
		})
		time.Sleep(time.Second)
		wanted := map[string]string{adminapi.WarnEngine: "no EROFS", adminapi.WarnTag: "different digest"}
		for kind, want := range wanted {
			if got := testfarm.WarningsOf(t, f, kind); !strings.Contains(got, want) {
				t.Errorf("%s warnings = %s; want one that contains %q", kind, got, want)
			}
		}
	})
}
