package farmtest

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func historyOf(t *testing.T, f *testfarm.Farm, name string) []imageapi.Push {
	t.Helper()
	return testfarm.RunImageCommand(t, f, imageapi.History, name, imageapi.Request{}).History
}

func TestHistoryListsReturnToLastPin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		good := app.PushSmallImage(1, "v1").Digest
		bad := app.PushSmallImage(2, "v2").Digest

		for tag, move := range map[string]func(tag string){
			"retagged": func(tag string) {
				name := fmt.Sprintf("%s:%s@%s", app.Name, tag, bad)
				testfarm.RunImageCommand(t, f, imageapi.Retag, name, imageapi.Request{})
			},
			"pushed": func(tag string) {
				testfarm.RunImageCommand(t, f, imageapi.Unpin, app.Name+":"+tag, imageapi.Request{})
				app.PushSmallImage(2, tag)
			},
		} {
			name := app.Name + ":" + tag
			pinAt(t, f, name, good)
			time.Sleep(time.Second)
			move(tag)
			time.Sleep(time.Second)
			pinAt(t, f, name, good)
			pinAt(t, f, name, good) // changes nothing

			h := historyOf(t, f, name)
			if len(h) != 3 || h[0].Digest != good || !h[0].Current || h[1].Digest != bad || h[2].Current {
				t.Errorf("history of %s = %+v; want the current pin, the other image and the first pin", tag, h)
			}
		}
	})
}

func TestHistoryReportsDeletedTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		old := app.PushSmallImage(1, "stable").Digest
		last := app.PushSmallImage(2, "stable").Digest
		app.Want(http.StatusAccepted, http.MethodDelete, "/manifests/stable", nil)

		for _, name := range []string{app.Name + ":stable", app.Name + "@" + last.String()} {
			got := historyOf(t, f, name)[0]
			if !got.TagDeleted || got.Removed || !strings.HasPrefix(got.RemovedBy, "anonymous on ") {
				t.Errorf("last entry of %s = %+v; want a tag that an anonymous client has deleted", name, got)
			}
		}
		if got := historyOf(t, f, app.Name+"@"+old.String())[0]; got.TagDeleted {
			t.Errorf("entry of the replaced version = %+v; want no deletion", got)
		}

		testfarm.RunImageCommand(t, f, imageapi.Restore, app.Name+":stable", imageapi.Request{})
		if got := historyOf(t, f, app.Name+":stable")[0]; got.TagDeleted || !got.Current {
			t.Errorf("last entry after a restore = %+v; want the current version", got)
		}
	})
}
