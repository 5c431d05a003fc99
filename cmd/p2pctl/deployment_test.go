package main

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

func appFor(ctx context.Context, client *adminclient.Client) *app {
	a := &app{client: client, stdout: io.Discard, stderr: io.Discard}
	a.withHostNames = a.hostNameReplacer(ctx)
	return a
}

// wantEvents checks the details of n's events about team/web, oldest first, and returns the newest event.
func wantEvents(t *testing.T, n *testfarm.Node, image *images.Image, want ...string) audit.Event {
	t.Helper()
	list, err := n.Admin().Events(t.Context(), adminapi.EventQuery{Image: web})
	testfarm.NoError(t, err)

	var got []string
	for _, e := range slices.Backward(list.Events) {
		e.End = time.Time{} // omits the duration
		got = append(got, string(e.Action)+" "+eventDetails(e))
	}
	if !slices.EqualFunc(got, want, strings.HasPrefix) {
		t.Fatalf("events on %s = %q; want %q", n.Name(), got, want)
	}

	newest := list.Events[0]
	if name := "docker.io/" + webStable + "@" + image.Digest.String(); newest.Images[0].String() != name {
		t.Errorf("images of the newest event = %v; want %s", newest.Images, name)
	}
	if newest.End.IsZero() != (newest.Result == audit.Running) {
		t.Errorf("the newest event has the result %s and the end %v", newest.Result, newest.End)
	}
	return newest
}

func TestDeploymentsAreRecordedOnceOnEveryServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Change: testfarm.AllWithRegistryTLS})
		d := &deployment{Farm: f, t: t}
		n := d.Nodes[0]
		testfarm.SetUser(t, d.Farm, n, "ci", "secret")
		testfarm.SetPermissions(t, d.Farm, "rules: [{match: docker.io/team/*, who: ci, allow: deploy}]")
		ca, err := n.Admin().FarmCA(t.Context(), 0)
		testfarm.NoError(t, err)
		ci, err := adminclient.NewForDeployer("https://"+testfarm.RegistryOverTLS(d.Nodes[1]), []byte(ca.PEM),
			adminclient.Credentials{User: "ci", Password: "secret"})
		testfarm.NoError(t, err)
		ci.Dial = d.Outside.DialContext

		first := d.publish(1, v1.Platform{})
		_, err = d.warm(t.Context(), time.Minute)
		testfarm.NoError(t, err)

		d.publish(2, v1.Platform{})
		o := warmOptions{hosts: "role=server", wait: "100%", pin: true, timeout: time.Minute}
		testfarm.NoError(t, appFor(t.Context(), ci).warm(t.Context(), []string{webStable}, o))

		o.isRollback = true
		isSet := func(string) bool { return false }
		testfarm.NoError(t, appFor(t.Context(), ci).rollBack(t.Context(), webStable, o, isSet))

		leader := n.Leader()
		d.Kill(leader)
		leader.Start()
		d.Settle()
		const success = "succeeded; pinned; 3 of 3 hosts ready"
		for _, n := range d.Nodes {
			e := wantEvents(t, n, first, "warm "+success, "warm "+success+"; hosts: role=server", "rollback "+success)
			if e.Actor.User != "ci" {
				t.Errorf("actor of the rollback = %v; want ci", e.Actor)
			}
		}
	})
}

func TestFailedDeploymentIsRecordedWithReason(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		d := newDeployment(t)
		v2 := d.publish(2, v1.Platform{})
		d.failLayer(v2, http.MethodGet, http.StatusInternalServerError)

		ctx, interrupt := context.WithCancel(t.Context())
		time.AfterFunc(audit.Lease+10*time.Second, interrupt)
		done := make(chan struct{})
		go func() {
			defer close(done)
			_, _ = d.warm(ctx, time.Hour)
		}()
		time.Sleep(audit.Lease + 5*time.Second)
		wantEvents(t, d.Nodes[0], v2, "warm running")
		<-done

		const interrupted = "warm failed; 0 of 3 hosts ready; interrupted"
		_, _ = d.warm(t.Context(), 20*time.Second)
		e := wantEvents(t, d.Nodes[0], v2, interrupted,
			"warm failed; 0 of 3 hosts ready; fewer than 95% of the hosts are ready; no tags were changed; node-")
		if !strings.Contains(e.Reason, "upstream unavailable") {
			t.Errorf("reason = %q; want the upstream's error", e.Reason)
		}

		o := warmOptions{hosts: "no-such-host", wait: "95%", timeout: time.Minute}
		if appFor(t.Context(), d.Nodes[0].Admin()).warm(t.Context(), []string{webStable}, o) == nil {
			t.Error("warm accepted an unknown host")
		}
		wantEvents(t, d.Nodes[0], v2, interrupted, "warm failed") // a usage error is not a deployment
	})
}

func TestDeploymentThatEndsWithoutQuorumIsRecordedLater(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		d := &deployment{Farm: testfarm.Start(t, testfarm.Options{Servers: 3}), t: t}
		image := d.publish(1, v1.Platform{})
		fault := d.failLayer(image, http.MethodGet, http.StatusInternalServerError)

		done := make(chan error)
		o := warmOptions{hosts: d.Nodes[0].Name(), wait: "100%", timeout: time.Hour}
		go func() { done <- appFor(t.Context(), d.Nodes[0].Admin()).warm(t.Context(), []string{webStable}, o) }()
		time.Sleep(10 * time.Second)
		d.Kill(d.Nodes[1:]...)
		time.Sleep(20 * time.Second)
		testfarm.NoError(t, d.Hub.ClearFault(fault))
		testfarm.NoError(t, <-done)

		d.Nodes[1].Start()
		d.Nodes[2].Start()
		d.Settle()
		time.Sleep(10 * time.Second)
		for _, n := range d.Nodes {
			wantEvents(t, n, image, "warm succeeded; 1 of 1 host ready")
		}
	})
}
