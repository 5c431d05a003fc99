package audit

import (
	"cmp"
	"time"
)

// The results of a deployment.
const (
	Running   = "running"
	Succeeded = "succeeded"
	Degraded  = "degraded" // enough hosts have the images, but a pin or an engine is not up to date
	Failed    = "failed"
	Abandoned = "abandoned" // the client stopped reporting
	Started   = "started"   // the client does not report results
)

// Lease is how long a deployment counts as running after its client's last report.
const Lease = time.Minute

// A Deployment holds the details of a Warm or Rollback event.
type Deployment struct {
	// Pin, Engine and Platforms are the options of p2pctl warm.
	Pin       bool     `json:"pin,omitempty"`
	Engine    bool     `json:"engine,omitempty"`
	Platforms []string `json:"platforms,omitempty"`
	// Ready of the Counted hosts had the images when the deployment ended.
	Ready   int `json:"ready,omitempty"`
	Counted int `json:"counted,omitempty"`
	// Switched is when the deployment pinned its tags, according to the server.
	Switched time.Time `json:"switched,omitzero"`
	// Reported is the time of the client's last report.
	Reported time.Time `json:"reported,omitzero"`
}

// Replacing returns the record to store if e is a new version of the stored deployment. Servers send their versions
// independently, so e may lack the switch or the result. The first result is final, unless it denies the switch.
func (e Event) Replacing(stored Event) Event {
	e.Deployment.Switched = cmp.Or(e.Deployment.Switched, stored.Deployment.Switched)
	if stored.Result != Running {
		e.Result = stored.Result
		e.Reason = stored.Reason
		e.End = stored.End
		e.Deployment.Ready = stored.Deployment.Ready
		e.Deployment.Counted = stored.Deployment.Counted
	}

	if e.Result == Failed && !e.Deployment.Switched.IsZero() {
		e.Result = Degraded
		e.Reason = "the tags were switched, but the client reported a failure: " + e.Reason
	}
	return e
}

// asOf returns e, or marks it as abandoned if it is a deployment whose lease has expired. Readers derive this result,
// so it does not depend on any server surviving, and a late report can still replace it.
func (e Event) asOf(now time.Time) Event {
	if e.Result == Running && now.Sub(e.Deployment.Reported) > Lease {
		e.Result = Abandoned
		e.Reason = "the client was killed or lost its connection before it reported a result"
		if !e.Deployment.Switched.IsZero() {
			e.Reason += ", but after it had switched the tags"
		}
		e.End = e.Deployment.Reported
	}
	return e
}
