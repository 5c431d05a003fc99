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
		image, short, err := o.parseName(text)
		if short != "" {
			image.Digest = oci.Digest{}
		}
		if err == nil { // otherwise, Warm rejects the request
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

// noteImages records the digests that d deploys.
func (o *Operator) noteImages(ctx context.Context, d *deployment, images []oci.Image) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.event.Images = images
	o.recordDeployment(ctx, d)
}

// recordDeployment stores d and renews its lease. It needs no quorum. The caller must hold d.mu.
func (o *Operator) recordDeployment(ctx context.Context, d *deployment) {
	d.event.Deployment.Reported = time.Now().UTC()
	o.deps.Catalog.Record(ctx, d.event)
}

// noteOutcome ends or renews d. It does nothing if d has ended.
func (o *Operator) noteOutcome(ctx context.Context, d *deployment, outcome imageapi.Outcome) {
	d.mu.Lock()
	defer d.mu.Unlock()

	e := &d.event
	isOpen := e.Result == audit.Running || e.Result == audit.Abandoned
	isRenewal := outcome.Result == audit.Running
	if !isOpen || (isRenewal && time.Since(e.Deployment.Reported) < minRenewalInterval) {
		return
	}

	e.Result = outcome.Result
	e.Reason = outcome.Reason
	e.Deployment.Ready = outcome.Ready
	e.Deployment.Counted = outcome.Counted
	e.End = time.Time{}
	if !isRenewal {
		e.End = time.Now().UTC()
	}
	o.recordDeployment(ctx, d)
}

// outcomeOfWarm returns the outcome of a deployment whose client does not report, given the results of Warm.
func outcomeOfWarm(r imageapi.Result, err error) imageapi.Outcome {
	outcome := imageapi.Outcome{Result: audit.Failed, Ready: r.Ready(), Counted: len(r.Hosts)}
	switch {
	case err != nil:
		outcome.Reason = err.Error()
	case !r.Started:
		outcome.Reason = "too few hosts can preload the images"
	default:
		outcome.Result = audit.Started
		outcome.Reason = "the client does not report whether the hosts became ready"
	}
	return outcome
}

// Report renews or ends the deployment that the same user has started with q.Deployment.Key, on any server. It does not
// require a quorum. It returns oci.ErrNotFound for an unknown deployment, and ignores a report after the last one.
func (o *Operator) Report(ctx context.Context, q imageapi.Request) (out imageapi.Result, _ error) {
	if err := cmp.Or(o.checkServer(), checkOutcome(q.Outcome)); err != nil {
		return out, err
	}

	id := deploymentID(q)
	d, isCached := o.deployments.Get(id)
	if !isCached {
		events, _, err := o.deps.Catalog.Events(ctx, audit.Filter{ID: id, Actions: deploymentActions, Limit: 1})
		if err != nil || len(events) == 0 {
			return out, fmt.Errorf("look up the deployment: %w", cmp.Or(err, oci.ErrNotFound))
		}
		d = o.deployments.GetOrSet(id, &deployment{event: events[0]})
	}

	o.noteOutcome(ctx, d, q.Outcome)
	return out, nil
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
