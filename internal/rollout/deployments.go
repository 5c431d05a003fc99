package rollout

// A deployment is one p2pctl warm or rollback. Its record is one audit event, which Warm creates, and which the client
// renews and ends with Report, because only the client knows whether it has given up. See ADR 58.

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base32"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/iolock"
)

const (
	// maxCachedDeployments limits Operator.deployments. Other records are read from the catalog.
	maxCachedDeployments = 256
	// minRenewalInterval limits how often a client's reports write to the catalog.
	minRenewalInterval = audit.Lease / 6
	// maxCoveringAge is how long a deployment's record covers its pins. The record is listed and expires by its start
	// time, so an older one would hide them.
	maxCoveringAge = time.Hour
)

var deploymentActions = []audit.Action{audit.Warm, audit.Rollback}

// A deployment is this server's latest version of a record. Without a quorum, the catalog has an older version.
type deployment struct {
	mu    iolock.Mutex // held while the event is recorded, so that its versions stay in order
	event audit.Event
}

// deploymentID derives a record's ID from the key that its client chose. The ID depends on the user, so that no user
// can report on another user's deployment.
func deploymentID(q imageapi.Request) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q", q.User, q.Deployment.Key))
	return strings.ToLower(base32.StdEncoding.EncodeToString(sum[:10]))
}

// newDeployment returns the running deployment that q requests. It does not record it yet.
func (o *Operator) newDeployment(ctx context.Context, q imageapi.Request) *deployment {
	e := audit.New(ctx, audit.Warm)
	if q.Deployment.Rollback {
		e.Action = audit.Rollback
	}
	if q.Hosts != allHosts {
		e.Hosts = q.Hosts
	}
	e.Result = audit.Running
	e.Deployment = audit.Deployment{Pin: q.Hold, Engine: q.Engine, Platforms: q.Platforms}

	for _, text := range q.Images {
		if image, _, err := o.parseName(text); err == nil { // otherwise, Warm rejects the request
			e.Images = append(e.Images, image)
		}
	}

	if q.Deployment.Key == "" {
		return &deployment{event: e}
	}
	e.ID = deploymentID(q)
	d := &deployment{event: e}
	o.deployments.Set(e.ID, d)
	return d
}

// findDeployment returns the deployment that the same user has started with q.Deployment.Key, on any server.
func (o *Operator) findDeployment(ctx context.Context, q imageapi.Request) (*deployment, error) {
	if q.Deployment.Key == "" {
		return nil, fmt.Errorf("%w request: it has no %s header", imageapi.ErrInvalid, imageapi.DeploymentHeader)
	}
	id := deploymentID(q)
	if d, isCached := o.deployments.Get(id); isCached {
		return d, nil
	}

	events, _, err := o.deps.Catalog.Events(ctx, audit.Filter{ID: id, Actions: deploymentActions, Limit: 1})
	if err != nil || len(events) == 0 {
		return nil, fmt.Errorf("look up the deployment: %w", cmp.Or(err, oci.ErrNotFound))
	}

	e := events[0]
	if e.Result == audit.Abandoned { // its client has returned
		e.Result = audit.Running
		e.Reason = ""
		e.End = time.Time{}
	}
	return o.deployments.GetOrSet(id, &deployment{event: e}), nil
}

// publishPins publishes the pins that q requests. If they complete a deployment, the leader stores its record with
// them, instead of an event for each pin.
func (o *Operator) publishPins(ctx context.Context, q imageapi.Request, pins change) (imageapi.Result, error) {
	d, err := o.findDeployment(ctx, q)
	if err != nil {
		return o.publish(ctx, pins)
	}

	d.mu.Lock()
	e := d.event
	d.mu.Unlock()
	awaitsPins := e.Result == audit.Running && e.Deployment.Pin && e.Deployment.Switched.IsZero()
	if !awaitsPins || !slices.Equal(e.Images, pins.Images) {
		return o.publish(ctx, pins)
	}

	e.Deployment.Switched = time.Now().UTC()
	e.Deployment.Reported = e.Deployment.Switched
	if time.Since(e.Time) < maxCoveringAge {
		pins.Event = e
	}
	out, err := o.publish(ctx, pins)
	if err != nil {
		return out, err
	}

	// Record it again, because the pins may have their own events, or the leader may predate events.
	d.mu.Lock()
	defer d.mu.Unlock()
	d.event.Deployment.Switched = e.Deployment.Switched
	o.recordDeployment(ctx, d)
	return out, nil
}

// noteImages records the digests that d deploys.
func (o *Operator) noteImages(ctx context.Context, d *deployment, images []oci.Image) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.event.Images = nil
	for _, image := range images {
		if !slices.Contains(d.event.Images, image) {
			d.event.Images = append(d.event.Images, image)
		}
	}
	o.recordDeployment(ctx, d)
}

// recordDeployment stores d and renews its lease; see audit.Event.Replacing. It needs no quorum. The caller must hold
// d.mu.
func (o *Operator) recordDeployment(ctx context.Context, d *deployment) {
	d.event.Deployment.Reported = time.Now().UTC()
	o.deps.Catalog.Record(ctx, d.event)
}

// noteOutcome ends or renews d. It does nothing if d has ended.
func (o *Operator) noteOutcome(ctx context.Context, d *deployment, outcome imageapi.Outcome) {
	d.mu.Lock()
	defer d.mu.Unlock()

	e := &d.event
	isRenewal := outcome.Result == audit.Running
	if e.Result != audit.Running || (isRenewal && time.Since(e.Deployment.Reported) < minRenewalInterval) {
		return
	}

	e.Result = outcome.Result
	e.Reason = outcome.Reason
	e.Deployment.Ready = outcome.Ready
	e.Deployment.Counted = outcome.Counted
	if !isRenewal {
		e.End = time.Now().UTC()
	}
	o.recordDeployment(ctx, d)
}

// outcomeOfWarm returns the outcome of a deployment whose client does not report, given the results of Warm.
func outcomeOfWarm(r imageapi.Result, err error) imageapi.Outcome {
	switch {
	case err != nil:
		return imageapi.Outcome{Result: audit.Failed, Reason: err.Error()}
	case !r.Started:
		const reason = "too few hosts can preload the images"
		return imageapi.Outcome{Result: audit.Failed, Reason: reason, Counted: len(r.Hosts)}
	}
	return imageapi.Outcome{Result: audit.Started, Reason: "the client does not report whether the hosts became ready"}
}

// Report renews or ends the deployment that Warm has started with the same q.Deployment.Key. It does not require a
// quorum. It returns oci.ErrNotFound for an unknown deployment, and ignores the reports that follow the result.
func (o *Operator) Report(ctx context.Context, q imageapi.Request) (out imageapi.Result, _ error) {
	if err := cmp.Or(o.checkServer(), checkOutcome(q.Outcome)); err != nil {
		return out, err
	}

	d, err := o.findDeployment(ctx, q)
	if err == nil {
		o.noteOutcome(ctx, d, q.Outcome)
	}
	return out, err
}

func checkOutcome(outcome imageapi.Outcome) error {
	results := []string{audit.Running, audit.Succeeded, audit.Degraded, audit.Failed}
	if !slices.Contains(results, outcome.Result) {
		return fmt.Errorf("%w result %.80q: expected one of %s",
			imageapi.ErrInvalid, outcome.Result, strings.Join(results, ", "))
	}
	if outcome.Ready < 0 || outcome.Ready > outcome.Counted {
		return fmt.Errorf("%w outcome: ready must be between 0 and counted", imageapi.ErrInvalid)
	}
	return nil
}
