package main

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	reportInterval = audit.Lease / 4
	reportTimeout  = 5 * time.Second

	tagsUnchanged = "no tags were changed"
)

// A deploymentReporter keeps the farm's record of a warm or rollback up to date.
type deploymentReporter struct {
	app      *app
	request  imageapi.Request
	stop     context.CancelFunc
	renewing sync.WaitGroup
	hasEnded bool
	// keepsTags is set while a deployment with --pin has not begun to switch its tags.
	keepsTags bool
}

// reportDeployment reports that a deployment is running until the caller calls end.
func (a *app) reportDeployment(ctx context.Context, images []string, o warmOptions) *deploymentReporter {
	id := imageapi.Deployment{Key: rand.Text(), Rollback: o.isRollback}
	d := &deploymentReporter{app: a, request: imageapi.Request{Images: images, Deployment: id}, keepsTags: o.pin}

	ctx, d.stop = context.WithCancel(ctx)
	d.renewing.Go(func() {
		for sleep.For(ctx, reportInterval) == nil {
			_ = d.send(ctx, imageapi.Outcome{Result: audit.Running}) // the lease outlasts three failures
		}
	})
	return d
}

func (d *deploymentReporter) send(ctx context.Context, outcome imageapi.Outcome) error {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()

	q := d.request
	q.Outcome = outcome
	_, err := d.app.client.RunImageCommand(ctx, imageapi.Report, q)
	if hasStatus(err, http.StatusNotFound) {
		return nil // the server predates these records, or has rejected the deployment
	}
	return err
}

func hasStatus(err error, status int) bool {
	apiErr, ok := errors.AsType[*adminapi.Error](err)
	return ok && apiErr.Status == status
}

// end reports the result, given the hosts' last progress and the command's error. Later calls do nothing. A failure to
// report does not fail the deployment.
func (d *deploymentReporter) end(ctx context.Context, r imageapi.Result, failure error) {
	if d.hasEnded {
		return
	}
	d.hasEnded = true
	d.stop()
	d.renewing.Wait()
	if hasStatus(failure, http.StatusUnauthorized) { // a report would count as another wrong password
		return
	}

	outcome := d.outcome(r, failure)
	if errors.Is(ctx.Err(), context.Canceled) && outcome.Result == audit.Failed {
		outcome.Reason = "interrupted: " + outcome.Reason
	}
	if err := d.send(context.WithoutCancel(ctx), outcome); err != nil && r.Started {
		d.app.inform("cannot record the result, so the deployment may be listed as abandoned: %v", err)
	}
}

func (d *deploymentReporter) outcome(r imageapi.Result, failure error) imageapi.Outcome {
	outcome := imageapi.Outcome{Result: audit.Succeeded, Ready: r.Ready(), Counted: len(r.Hosts)}
	if failure == nil {
		return outcome
	}

	outcome.Result = audit.Failed
	reason := failure.Error()
	if exit, ok := errors.AsType[*exitError](failure); ok && exit.code == exitDegraded {
		outcome.Result = audit.Degraded
		reason = "some hosts or engines are not up to date"
		if exit.err != nil {
			reason = exit.err.Error()
		}
	}
	if d.keepsTags && !strings.Contains(reason, tagsUnchanged) {
		reason += "; " + tagsUnchanged
	}

	isFine := func(h imageapi.Host) bool { return h.Error == "" || strings.Contains(reason, h.Error) }
	failing := slices.DeleteFunc(slices.Concat(r.Hosts, r.Failed, engineWarnings(r)), isFine)
	if groups := groupHosts(failing); len(groups) > 0 {
		reason += "; " + d.app.joinHostNames(groups[0]) + ": " + groups[0][0].Error
	}
	outcome.Reason = reason
	return outcome
}
