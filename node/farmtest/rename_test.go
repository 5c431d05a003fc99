package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A renamed server resets its catalog replica. If all servers are renamed together, the catalog is lost until an
// operator restores it as described in the runbook.
func TestRenamedServersRecoverByRestore(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: testsize.Pick(1, 3), Agents: 1})
		server, agent := f.Servers()[0], f.Agents()[0]
		pinned := testfarm.PutImage(t, f, 125_000, testfarm.Web, "stable", 2048)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.PutImage(t, f, 125_001, testfarm.Web, "stable", 2048)
		testfarm.HostedAt(t, server, "app").PushImage("v1", 125_100, 300<<10)

		var oldIDs []string
		for _, n := range f.Servers() {
			oldIDs = append(oldIDs, n.ID())
			n.Stop()
		}
		for _, n := range f.Servers() {
			n.Config.Name += "-renamed"
			n.Start()
		}
		time.Sleep(time.Minute)

		got := server.Request(t.Context(), http.MethodGet, "farm.internal/app/manifests/v1").Status
		if got != http.StatusServiceUnavailable {
			t.Fatalf("GET of a pushed manifest after the rename = %d; want 503", got)
		}
		if testfarm.WarningsOf(t, f, adminapi.WarnCatalogLost) == "[]" {
			t.Error("status has no warning after the rename; want catalog_lost")
		}

		testfarm.RestoreCatalog(t, f, adminapi.Restore{})
		for _, id := range oldIDs {
			_, err := server.Admin().RemoveNode(t.Context(), id)
			testfarm.NoError(t, err)
		}

		testfarm.NoError(t, testfarm.HostedAt(t, agent, "app").Pull("v1"))
		testfarm.WantStable(t, pinned, f.Nodes...)
		testfarm.HostedAt(t, agent, "app").PushImage("v2", 125_101, 2048)
		for _, kind := range []string{adminapi.WarnCatalogLost, adminapi.WarnUnreachable} {
			if got := testfarm.WarningsOf(t, f, kind); got != "[]" {
				t.Errorf("%s warnings after the restore = %s; want none", kind, got)
			}
		}
	})
}
