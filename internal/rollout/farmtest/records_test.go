package farmtest

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// wantResults checks the actions and results of the events about team/web, oldest first.
func wantResults(t *testing.T, n *testfarm.Node, want ...string) {
	t.Helper()
	list, err := n.Admin().Events(t.Context(), adminapi.EventQuery{Image: testfarm.Web})
	testfarm.NoError(t, err)

	var got []string
	for _, e := range slices.Backward(list.Events) {
		got = append(got, string(e.Action)+" "+e.Result)
	}
	if !slices.Equal(got, want) {
		t.Errorf("events on %s = %q; want %q", n.Name(), got, want)
	}
}

func reportOf(id imageapi.Deployment, result string) imageapi.Request {
	return imageapi.Request{
		Images:     []string{testfarm.WebStable},
		Deployment: id,
		Outcome:    imageapi.Outcome{Result: result},
	}
}

func TestDeploymentIsAbandonedUntilAnyServerGetsItsResult(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		testfarm.PutImage(t, f, 3930, testfarm.Web, "stable", 2048)
		id := imageapi.Deployment{Key: "key"}
		q := imageapi.Request{TTLSeconds: testfarm.Hour, Deployment: id}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)
		other := f.Nodes[1]
		wantResults(t, other, "warm running")

		f.Kill(f.Nodes[0])
		time.Sleep(audit.Lease)
		wantResults(t, other, "warm abandoned")

		for _, result := range []string{audit.Succeeded, audit.Failed, audit.Running} {
			_, err := other.Admin().RunImageCommand(t.Context(), imageapi.Report, reportOf(id, result))
			testfarm.NoError(t, err)
			wantResults(t, f.Nodes[2], "warm succeeded")
		}
	})
}

func TestDeployerCannotForgeOrHideChanges(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, address, ca := deployFarm(t)
		n := f.Nodes[0]
		ci := deployClient(t, f, address, ca, "secret")
		run := func(c imageapi.Command, q imageapi.Request) error {
			_, err := ci.RunImageCommand(t.Context(), c, q)
			return err
		}
		image := testfarm.PutImage(t, f, 3931, testfarm.Web, "stable", 2048)
		testfarm.PutImage(t, f, 3932, testfarm.Web, "other", 2048)
		id := imageapi.Deployment{Key: "key"}
		warm := imageapi.Request{Images: []string{testfarm.WebStable}, TTLSeconds: 60, Hold: true, Deployment: id}

		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, warm)
		err := run(imageapi.Report, reportOf(id, audit.Failed))
		wantAdminStatus(t, "a report on the operator's deployment", err, http.StatusNotFound)

		testfarm.NoError(t, run(imageapi.Warm, warm))
		wantAdminStatus(t, "an unknown result", run(imageapi.Report, reportOf(id, "great")), http.StatusBadRequest)
		err = run(imageapi.Report, reportOf(imageapi.Deployment{}, audit.Failed))
		wantAdminStatus(t, "a report without a key", err, http.StatusBadRequest)

		// Only the deployment's own tags are covered by its record, and only once.
		own := testfarm.WebStable + "@" + image.Digest.String()
		for _, name := range []string{testfarm.Web + ":other", own, own} {
			testfarm.NoError(t, run(imageapi.SetPin, imageapi.Request{Images: []string{name}, Deployment: id}))
		}
		testfarm.NoError(t, run(imageapi.Report, reportOf(id, audit.Failed)))

		testfarm.NoError(t, run(imageapi.Warm, requestFor(imageapi.Warm, testfarm.WebStable)))
		if run(imageapi.Warm, requestFor(imageapi.Warm, testfarm.Web+":typo")) == nil {
			t.Error("warming an unknown tag succeeded")
		}
		wantResults(t, n, "warm running", "warm degraded", "pin ", "pin ", "warm started", "warm failed")
	})
}

// Behind a load balancer, each server has seen only some of a deployment's requests.
func TestLateReportThroughAnotherServerKeepsResult(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		testfarm.PutImage(t, f, 3933, testfarm.Web, "stable", 2048)
		id := imageapi.Deployment{Key: "key"}
		q := imageapi.Request{TTLSeconds: testfarm.Hour, Deployment: id}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, q)

		_, err := f.Nodes[1].Admin().RunImageCommand(t.Context(), imageapi.Report, reportOf(id, audit.Succeeded))
		testfarm.NoError(t, err)
		time.Sleep(audit.Lease / 4)
		_, err = f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Report, reportOf(id, audit.Running))
		testfarm.NoError(t, err)
		wantResults(t, f.Nodes[0], "warm succeeded")
	})
}

func TestPinCannotHideInOldDeployment(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		image := testfarm.PutImage(t, f, 3934, testfarm.Web, "stable", 2048)
		id := imageapi.Deployment{Key: "key"}
		warm := imageapi.Request{TTLSeconds: testfarm.Hour, Hold: true, Deployment: id}
		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, warm)

		time.Sleep(time.Hour)
		name := testfarm.WebStable + "@" + image.Digest.String()
		testfarm.RunImageCommand(t, f, imageapi.SetPin, name, imageapi.Request{Deployment: id})
		wantResults(t, f.Nodes[0], "warm running", "pin ")
	})
}
