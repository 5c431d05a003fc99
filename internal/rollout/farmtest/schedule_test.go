package farmtest

import (
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	hostedpkg "github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

const collectInterval = time.Minute

// keepNewestTag configures a server to remove all but the newest tag, every collectInterval.
func keepNewestTag(_ int, c *node.Config) {
	all, _ := auth.ParsePattern("*")
	c.Hosted.Retention = []hostedpkg.Rule{{Match: all, Tags: "*", KeepTags: 1, KeepDigests: 1}}
	c.Hosted.CollectInterval = collectInterval
	c.Hosted.Grace = 5 * time.Second
	c.Replicas.Grace = c.Hosted.Grace
	c.Hosted.UndoPeriod = c.Hosted.Grace
}

// misspellRule is like keepNewestTag, but first adds a rule that keeps everything in team instead of team/*.
func misspellRule(i int, c *node.Config) {
	keepNewestTag(i, c)
	releases := hostedpkg.DefaultRule()
	releases.Match, _ = auth.ParsePattern("team")
	c.Hosted.Retention = append([]hostedpkg.Rule{releases}, c.Hosted.Retention...)
}

func TestScheduleSurvivesRestarts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: keepNewestTag})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		app.PushSmallImage(17010, "old")
		app.PushSmallImage(17011, "new")

		for i := range 8 { // no server runs for a whole interval
			f.Nodes[i%3].Restart()
			time.Sleep(collectInterval * 3 / 10)
			if i == 2 { // the operator has one interval to test new rules
				app.Want(http.StatusOK, http.MethodHead, "/manifests/old", nil)
			}
		}
		app.Want(http.StatusNotFound, http.MethodHead, "/manifests/old", nil)
	})
}

// If retention is suspended repeatedly, the rules never apply, but the blobs of deleted images are still collected.
func TestScheduleSurvivesSuspensions(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: misspellRule})
		n := f.Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		app.PushSmallImage(17016, "v1")
		app.PushSmallImage(17017, "v2")
		removed := app.PushSmallImage(17018, "removed")
		testfarm.RunImageCommand(t, f, imageapi.Remove, app.Name+":removed", imageapi.Request{})

		team := testfarm.HostedAt(t, n, "team")
		for range 4 { // retention is suspended unless this repository exists
			team.PushSmallImage(17019, "latest")
			time.Sleep(collectInterval * 3 / 4)
			testfarm.RunImageCommand(t, f, imageapi.Remove, team.Name+":latest", imageapi.Request{})
			time.Sleep(collectInterval / 2)
		}

		if _, err := os.Stat(testfarm.BlobFile(n, removed.Digest)); err == nil {
			t.Error("the removed image is still stored after five intervals; want it collected")
		}
		app.Want(http.StatusOK, http.MethodHead, "/manifests/v1", nil)
	})
}

// A farm that only caches images must not report a lost catalog when its servers are replaced.
func TestScheduleWritesNoUserData(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: keepNewestTag}).Nodes[0]
		time.Sleep(2 * collectInterval)
		if s, _ := testfarm.StatusAt(t, n, n.ID()); s.Members[0].WrittenCatalog != "" {
			t.Errorf("the server announces user data in catalog %s; want none", s.Members[0].WrittenCatalog)
		}
	})
}

func TestRetentionWaitsWhileServersDisagree(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: keepNewestTag})
		leader := f.Nodes[0].Leader()
		app := testfarm.HostedAt(t, leader, "team/app")
		app.PushSmallImage(17012, "old")
		app.PushSmallImage(17013, "new")

		edited := f.Others(leader)[0]
		edited.Stop()
		edited.Config.Hosted.Retention = nil
		edited.Start()
		time.Sleep(2 * collectInterval)

		for _, n := range f.Nodes {
			if _, err := n.Admin().CollectGarbage(t.Context(), true); err == nil ||
				!strings.Contains(err.Error(), "differs") || !strings.Contains(err.Error(), edited.Name()) {
				t.Errorf("dry run on %s = %v; want an error that names the server", n.Name(), err)
			}
		}
		if alarms := leader.MustStatus().Alarms; len(alarms) != 1 {
			t.Errorf("alarms = %q; want one about the rules", alarms)
		}
		app.Want(http.StatusOK, http.MethodHead, "/manifests/old", nil)

		edited.Stop() // only live servers are compared
		time.Sleep(collectInterval / 2)
		app.Want(http.StatusOK, http.MethodHead, "/manifests/old", nil)
		time.Sleep(2 * collectInterval)
		app.Want(http.StatusNotFound, http.MethodHead, "/manifests/old", nil)
	})
}

func TestRetentionAlarmReportsMisspelledRule(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		n := testfarm.Start(t, testfarm.Options{Servers: 1, Change: misspellRule}).Nodes[0]
		app := testfarm.HostedAt(t, n, "team/app")
		app.PushSmallImage(17014, "v1")
		app.PushSmallImage(17015, "v2")

		if !testfarm.HasAlarm(n, "rule 1 matches no tag") {
			t.Errorf("alarms = %q; want one about rule 1", n.MustStatus().Alarms)
		}
		_, err := n.Admin().CollectGarbage(t.Context(), false)
		wantAdminStatus(t, "prune", err, http.StatusConflict)

		time.Sleep(2 * collectInterval)
		app.Want(http.StatusOK, http.MethodHead, "/manifests/v1", nil)
	})
}
